/*
 * quorums.c - Check that each result rests on the quorums that the proof needs.
 *
 * An operation that ends too early is usually right by luck, since the replicas
 * that it has not heard agree with the others. So we note each HAVE that an
 * operation gets before it ends, and ask whether its node could know that the
 * result is right. We do not look at what the node has made of those replies.
 */
#include "sim.h"

struct write *writes[KEYS];

/* A HAVE that a node has got. */
struct hearing {
    struct hearing *earlier;
    int64_t time;
    struct have have;
};

static struct hearing *hearings[MACHINES][KEYS];

bool is_majority(int count, unsigned set) {
    return 2 * count > __builtin_popcount(set);
}

bool is_quorum(unsigned nodes, struct sets sets) {
    unsigned voters = nodes & sets.old_set & ~sets.lost;

    return is_majority(__builtin_popcount(voters), sets.old_set) &&
           is_majority(__builtin_popcount(nodes & sets.new_set), sets.new_set);
}

/* The order of versions is the server's own, which a student may choose. */
bool is_older(struct stamp a, struct stamp b) {
    return machines->server->is_older(a, b);
}

/* A story goes on until a client sees a fault, unless it asks for an audit. */
static bool is_checking(void) {
    return !tuning.is_story || is_auditing;
}

/* ---- Versions. */

/* Return the write that has made a version, or null. */
const struct write *write_find(int key, struct stamp version) {
    const struct write *w = writes[key];

    while (w != nullptr && !is_same_stamp(w->version, version))
        w = w->earlier;
    return w;
}

/* Check that a new version has one place among the earlier ones of its key. */
static void check_order(int key, struct stamp new) {
    for (const struct write *w = writes[key]; w != nullptr; w = w->earlier) {
        bool is_before = is_older(w->version, new);

        if (is_same_stamp(w->version, new))
            report(key, nullptr, "two writes of %s have the same version",
                   key_names[key]);
        if (is_before == is_older(new, w->version))
            report(key, nullptr, "of two versions of %s, %s is the older",
                   key_names[key], is_before ? "each" : "neither");
        if (!is_before || !tuning.is_story)
            continue;
        for (const struct write *v = writes[key]; v != nullptr; v = v->earlier)
            if (is_older(new, v->version) && is_older(v->version, w->version))
                fail("three versions of %s are each older than the next",
                     key_names[key]);
    }
}

/* Take note of a write's version. `type` is in the first line of its record. */
void quorums_on_write(const char *name, struct stamp version, const char *type,
                      uint64_t began_at) {
    int key = key_number(name[0]);
    struct write *w = malloc(sizeof *w);

    if (is_checking())
        check_order(key, version);
    if (is_checking() && version.time < began_at)
        report(key, nullptr, "a write of %s has a time from before it began",
               name);
    *w = (struct write){writes[key], version, put_of_type(type)};
    writes[key] = w;
}

/* ---- Replies. */

void quorums_on_have(const char *key, struct have have) {
    struct hearing **last =
        &hearings[this_machine - machines][key_number(key[0])];
    struct hearing *h = malloc(sizeof *h);

    *h = (struct hearing){*last, now, have};
    *last = h;
}

/* Return true if a machine has ever heard that the directory with an id holds a
 * version of a key. */
bool quorums_has_heard(const struct machine *m, unsigned long long id, int key,
                       struct stamp version) {
    for (const struct hearing *h = hearings[m - machines][key]; h != nullptr;
         h = h->earlier)
        if (h->have.id == id && !is_older(h->have.version, version))
            return true;
    return false;
}

enum relation { OLDER, NOT_NEWER, NOT_OLDER };

static bool is_related(struct stamp a, enum relation relation, struct stamp b) {
    switch (relation) {
    case OLDER: return is_older(a, b);
    case NOT_NEWER: return !is_older(b, a);
    default: return !is_older(a, b);
    }
}

/* Return true if, in one epoch and since a time, a quorum has named versions in
 * some relation to a given one. In a set of two, fewer replies may do. */
static bool quorum_has_named(const struct hearing *h, int64_t since,
                             enum relation relation, struct stamp version) {
    unsigned nodes = 0;

    for (unsigned epoch = 0; h != nullptr && h->time >= since; h = h->earlier) {
        struct sets sets = h->have.sets;
        bool has_small_set = __builtin_popcount(sets.old_set) < 3 ||
                             __builtin_popcount(sets.new_set) < 3;

        if (h->have.epoch != epoch)
            nodes = 0;
        epoch = h->have.epoch;
        if (!is_related(h->have.version, relation, version))
            continue;
        nodes |= 1u << h->have.slot;
        if (is_quorum(nodes, sets) || (has_small_set && tuning.is_story))
            return true;
    }
    return false;
}

/* Return what keeps a request from ending with a version, or null. These are
 * the steps 3 and 1 of the proof in chapter 2. */
static const char *find_flaw(const struct operation *op,
                             const struct machine *m, struct stamp version) {
    const struct hearing *h = hearings[m - machines][op->key];
    bool is_new = is_write(op) && version.time != 0;

    if (!quorum_has_named(h, op->began_at, is_new ? OLDER : NOT_NEWER, version))
        return is_new ? "its version is above theirs"
                      : "they have nothing newer";
    if (version.time != 0 && !quorum_has_named(h, 0, NOT_OLDER, version))
        return "they hold its record";
    return nullptr;
}

/* A 404 does not say which record it has found, so we try them all. */
static const char *find_flaw_of_absence(const struct operation *op,
                                        const struct machine *m) {
    const char *flaw = find_flaw(op, m, (struct stamp){});

    for (const struct write *w = writes[op->key]; w != nullptr; w = w->earlier)
        if (flaw != nullptr && (w->put == nullptr || w->put->ttl > 0) &&
            find_flaw(op, m, w->version) == nullptr)
            return nullptr;
    return flaw != nullptr ? "the key is absent" : nullptr;
}

/* Check the request that has got the current response from a machine. */
void quorums_check_result(const struct operation *op, const struct machine *m) {
    const char *etag = response_after("\nETag: \"");
    const struct hearing *last = hearings[m - machines][op->key];
    const char *flaw = nullptr;
    bool has_epochs = false;

    if (!is_checking())
        return;
    if (op->status == 404)
        flaw = find_flaw_of_absence(op, m);
    else if (op->status == 200 || op->found != nullptr)
        flaw = find_flaw(op, m, version_parse(etag));
    if (flaw == nullptr)
        return;
    for (const struct hearing *h = last; h != nullptr; h = h->earlier)
        if (h->have.epoch != last->have.epoch)
            has_epochs = true;
    fail_op(op, "has got %d, but %c has not heard from a quorum%s that %s",
            op->status, op->node, has_epochs ? " of one epoch" : "", flaw);
}

/* ---- Moves. */

/* Return the holders of a write that the end of a move would strand, or 0. Any
 * old majority may be the only holders. One of those must have handed the write
 * over, unless each new majority has one of them anyway. */
unsigned quorums_find_stranded(struct sets sets, unsigned done) {
    for (unsigned set = 0; set < 1u << MACHINES; set++) {
        unsigned holders = set & ~sets.lost;
        int missing_count = __builtin_popcount(sets.new_set & ~holders);

        if ((set & ~sets.old_set) != 0 ||
            !is_majority(__builtin_popcount(set), sets.old_set))
            continue;
        if ((holders & done) == 0 && is_majority(missing_count, sets.new_set))
            return set;
    }
    return 0;
}

/* Check a partition of a move that is about to end. */
void quorums_on_end_of_move(struct sets sets, unsigned done) {
    unsigned holders = is_checking() ? quorums_find_stranded(sets, done) : 0;

    if (holders != 0)
        fail("%c ends the move, but a write on%s may not be handed over",
             this_machine->name, names_of(holders));
}
