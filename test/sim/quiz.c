/*
 * quiz.c - Ask a node about versions and views that we have invented.
 *
 * Some states take a dozen coincidences to reach, such as a move in which two
 * nodes have each lost another log. The functions that judge those states have
 * no side effects, so the story's command "quiz" simply calls them. It accepts
 * any answer that is safe, and that holds nothing up without a cause.
 */
#include "sim.h"

constexpr int VIEWS = 3000;
constexpr int REPLICAS = 3;

static uint64_t dice;

static unsigned roll(unsigned limit) {
    return random_next(&dice) % limit;
}

/* ---- Versions. */

/* The differences between these overflow or vanish in one type or another. */
static const uint64_t steps[] = {0,          1,          1ULL << 31, 1ULL << 32,
                                 3ULL << 31, 1ULL << 62, 1ULL << 63, ~0ULL};
constexpr int TIME_STEPS = 5; /* No clock needs the others. */

static void check_pair(struct stamp a, struct stamp b) {
    bool is_before = is_older(a, b);
    const char *flaw = nullptr;

    if (is_same_stamp(a, b) && is_before)
        flaw = "a version is older than itself";
    if (!is_same_stamp(a, b) && is_before == is_older(b, a))
        flaw = is_before ? "each is the older" : "neither is the older";
    if (a.time < b.time && !is_before)
        flaw = "the earlier one is not the older";
    if (flaw != nullptr)
        fail("of the versions %llx-%llx and %llx-%llx (time-nonce), %s",
             (unsigned long long)a.time, (unsigned long long)a.nonce,
             (unsigned long long)b.time, (unsigned long long)b.nonce, flaw);
}

void quiz_on_versions(void) {
    struct stamp versions[TIME_STEPS * COUNT(steps)];

    for (int i = 0; i < COUNT(versions); i++)
        versions[i] = (struct stamp){FIRST_CLOCK + steps[i / COUNT(steps)],
                                     steps[i % COUNT(steps)]};
    for (int a = 0; a < COUNT(versions); a++)
        for (int b = 0; b < COUNT(versions); b++)
            check_pair(versions[a], versions[b]);
}

/* ---- Views. The node in slot 0 is called a, and so on. */

static unsigned random_subset(unsigned set) {
    return random_next(&dice) & set;
}

/* Return about three quarters of a set. */
static unsigned most_of(unsigned set) {
    return set & ~random_subset(random_subset(set));
}

static unsigned random_node(unsigned set) {
    unsigned node;

    do
        node = 1u << roll(MACHINES);
    while ((node & set) == 0);
    return node;
}

/* Add nodes from a set to some replicas, until there are enough. */
static unsigned fill_up(unsigned replicas, unsigned set) {
    while (__builtin_popcount(replicas) < REPLICAS)
        replicas |= random_node(set);
    return replicas;
}

/* Invent a view in which each set has three nodes. */
static struct quiz quiz_invent(void) {
    unsigned members = (1u << (REPLICAS + roll(4))) - 1;
    unsigned old_nodes = fill_up(roll(2) ? members : 0, members);
    unsigned staying =
        fill_up(roll(2) ? members : ~old_nodes & members, members);
    struct quiz q = {members, old_nodes, staying, .self = random_node(members)};
    bool has_sets_apart = old_nodes != members || staying != members;

    q.reachable = q.self | random_subset(members);
    q.done = most_of(members);
    q.stale_done = random_subset(members & ~q.done);
    for (int p = 0; p < LOGS; p++) {
        struct sets *s = &q.sets[p];
        unsigned kept = staying;

        s->old_set = fill_up(0, old_nodes);
        if (has_sets_apart)
            kept = most_of(staying);
        s->new_set = fill_up(s->old_set & kept, staying);
        s->lost = roll(2) ? 0 : random_subset(random_subset(members));
    }
    q.partition = (int)roll(LOGS);
    q.set = roll(2) ? random_subset(members) : most_of(members);
    return q;
}

/* Return a text like "{a b}". The last eight of them are valid. */
static const char *set_text(unsigned set) {
    static char texts[8][2 * MACHINES + sizeof "{}"];
    static int turn;
    char *text = texts[turn++ % COUNT(texts)], *end = stpcpy(text, "{");

    for (int slot = 0; slot < MACHINES; slot++)
        if ((set >> slot & 1) != 0)
            end += sprintf(end, "%s%c", end > text + 1 ? " " : "", 'a' + slot);
    strcpy(end, "}");
    return text;
}

/* Print a view, and fail for an answer about it. */
static void fail_quiz(const struct quiz *q, const char *call, bool answer) {
    print_line("  Suppose that %s stay, %s have handed over in this epoch, and "
               "%s in the last.",
               set_text(q->staying), set_text(q->done),
               set_text(q->stale_done));
    for (int p = 0; p < LOGS; p++)
        print_line("    partition %d: old set %s, new set %s, lost by %s", p,
                   set_text(q->sets[p].old_set), set_text(q->sets[p].new_set),
                   set_text(q->sets[p].lost));
    if (q->restored != 0)
        print_line("  That is v. In `view`, %s has lost partition %d too.",
                   set_text(q->restored), q->partition);
    fail("%s is %s", call, answer ? "true" : "false");
}

/* With three nodes in each set, only one answer is both safe and helpful. */
static void check_quorum(const struct server *server, const struct quiz *q) {
    bool answer = server->answer(q, IS_QUORUM);
    char call[64];

    sprintf(call, "is_quorum(%s, %d)", set_text(q->set), q->partition);
    if (answer != is_quorum(q->set, q->sets[q->partition]))
        fail_quiz(q, call, answer);
}

/* After accept-loss, a node asks about a view in which it restores votes. */
static void check_old_majority(const struct server *server, struct quiz q) {
    struct sets sets = q.sets[q.partition];
    int count = __builtin_popcount(q.set & sets.old_set & ~sets.lost);
    char call[64];

    if (roll(4) == 0)
        q.restored = random_node(sets.old_set) & ~sets.lost;

    bool answer = server->answer(&q, IS_OLD_MAJORITY);
    sprintf(call, "is_old_majority(v, %s, %d)", set_text(q.set), q.partition);
    if (answer != is_majority(count, sets.old_set))
        fail_quiz(&q, call, answer);
}

/* A move may wait for more nodes than it needs, as long as they are up. The
 * stories check that. */
static void check_end_of_move(const struct server *server,
                              const struct quiz *q) {
    bool is_moving = q->old_nodes != q->members || q->staying != q->members;
    bool is_safe = true;

    for (int p = 0; p < LOGS; p++) {
        if (q->sets[p].lost != 0)
            is_moving = true;
        if (quorums_find_stranded(q->sets[p], q->done) != 0)
            is_safe = false;
    }
    if (is_moving && !is_safe && server->answer(q, MOVE_CAN_END))
        fail_quiz(q, "move_can_end(v)", true);
}

void quiz_on_views(const struct server *server) {
    for (int i = 0; i < VIEWS; i++) {
        struct quiz q = quiz_invent();

        check_old_majority(server, q);
        check_quorum(server, &q);
        check_end_of_move(server, &q);
    }
}
