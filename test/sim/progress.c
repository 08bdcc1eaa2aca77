/*
 * progress.c - Decide what a cluster must get done in a story.
 *
 * A server that never responds is linearizable too. So we keep track of the
 * faults, and demand a result wherever those are no excuse: a request must
 * succeed, a move must end, and a tombstone must go. A node or a link that has
 * had a fault is "troubled".
 */
#include "sim.h"

/* A node needs five seconds to give a silent link up, and must then dial. */
constexpr int64_t RECOVERY_TIME = 8 * SECOND;

constexpr int64_t MOVE_TIME = 30 * SECOND;
constexpr int64_t FORGETTING_TIME = 10 * MINUTE; /* As the guide promises. */

/* A link still works with so much delay, and with clocks so far apart. */
constexpr int64_t DELAY_MAX = 100 * MS;
constexpr int64_t SKEW_MAX = 50 * SECOND;

/* A request can sit a fault out that ends within the first of these times. The
 * links are back within the second, and so they are after a new view. */
constexpr int64_t BRIEF_TIME = 400 * MS;
constexpr int64_t BRIEF_RECOVERY_TIME = 2 * SECOND;

/* The last row and column are etcd's. The diagonal is for a machine itself. */
static struct trouble {
    int64_t since, until; /* Of the last faults, which came close together. */
    int64_t long_until;   /* The end of the last ones that were not brief. */
} troubles[MACHINES + 1][MACHINES + 1];

static int64_t noted_at; /* A fault that we find may have begun then. */

/* The views so far. A story has far fewer. */
static struct past_view {
    struct view view;
    int64_t began_at;
} views[64];
static int view_count;

static int64_t requested_at; /* When a client last had a request under way. */

/* ---- Keeping track. */

void progress_on_trouble(const struct machine *a, const struct machine *b,
                         int64_t until) {
    struct trouble *t = &troubles[a - machines][b - machines];

    if (until <= t->until)
        return;
    if (noted_at > t->until + BRIEF_RECOVERY_TIME)
        t->since = noted_at;
    t->until = until;
    if (until - t->since > BRIEF_TIME)
        t->long_until = until;
    troubles[b - machines][a - machines] = *t;
}

static void note_node(const struct machine *m) {
    bool takes_part = m->state == RUNNING && m->server->epoch() != 0 &&
                      !m->disk.has_lost_journal;

    if (!takes_part)
        progress_on_trouble(m, m, now);

    /* Its peers will not learn that their connections are gone. */
    if (m->is_off)
        progress_on_trouble(m, m, now + 2 * BRIEF_TIME);
    progress_on_trouble(m, m, m->paused_until);
    progress_on_trouble(m, m, m->busy_until);
    progress_on_trouble(m, m, m->disk.hung_until);
    progress_on_trouble(m, m, m->disk.checkpoint_hung_until);
}

static void note_link(const struct machine *from, const struct machine *to) {
    int64_t delay = from->extra_delay[to - machines];
    bool is_cut = from->cut_until[to - machines] > now;
    bool is_skewed = to != ETCD && llabs(from->skew - to->skew) > SKEW_MAX;

    if (is_cut || is_skewed || delay > DELAY_MAX)
        progress_on_trouble(from, to, now + delay);
}

/* Note the faults that there are now. Call this before one may end. */
void progress_note_faults(void) {
    FOR_EACH_MACHINE(m) {
        note_node(m);
        note_link(m, ETCD);
        FOR_EACH_MACHINE(other)
            note_link(m, other);
    }
    progress_on_trouble(ETCD, ETCD, ETCD->paused_until);
    noted_at = now;
}

void progress_on_view(void) {
    assert(view_count < COUNT(views));
    views[view_count++] = (struct past_view){etcd_view, now};
}

/* ---- Sets of nodes. They have a bit for each slot, as those of a view do. */

/* Which faults some work must get over. */
struct patience {
    int64_t since;       /* Any that have ended by then. */
    int64_t brief_since; /* Brief ones that have ended by then. */
    bool with_full_disks;
};

static bool is_well(const struct machine *a, const struct machine *b,
                    struct patience p) {
    const struct trouble *t = &troubles[a - machines][b - machines];

    return t->long_until <= p.since && t->until <= MAX(p.since, p.brief_since);
}

/* Return the nodes that have been well, with their links to a machine. */
static unsigned well_nodes(const struct view *v, const struct machine *m,
                           struct patience p) {
    unsigned set = 0;

    for (int i = 0; v->names[i] != '\0'; i++) {
        const struct machine *other = v->machines[i];
        bool has_room = p.with_full_disks || other->disk.full_until <= p.since;

        if (has_room && is_well(other, other, p) && is_well(m, other, p))
            set |= 1u << v->slots[i];
    }
    return set;
}

/* Return true if some nodes have been well among themselves, and have the view
 * that etcd has. */
static bool work_together(unsigned set, struct patience p) {
    for (int i = 0; etcd_view.names[i] != '\0'; i++) {
        const struct machine *m = etcd_view.machines[i];

        if ((set >> etcd_view.slots[i] & 1) == 0)
            continue;
        if ((set & ~well_nodes(&etcd_view, m, p)) != 0 ||
            m->server->epoch() != etcd_view.epoch)
            return false;
    }
    return true;
}

/* ---- The demands. */

/* Return true if a request has had enough nodes in a view. A write needs a
 * quorum, except for moments, and a delete does not mind full disks.
 *
 * A right read may stop asking once a quorum has answered. So it need not get
 * over both a brief fault, which loses a QUERY, and the loss of a node. */
static bool has_had_enough(const struct operation *op, const struct machine *m,
                           const struct past_view *past) {
    const struct view *v = &past->view;
    struct sets sets = view_sets(v, partition_of_key(op->key));
    struct patience p = {op->began_at - RECOVERY_TIME, NEVER,
                         op->method == DELETE};
    unsigned replicas = sets.old_set | sets.new_set;

    /* Full disks do not stop a read while all three replicas are up. */
    struct patience despite_full_disks = {p.since, p.brief_since, true};
    bool has_all = (replicas & ~well_nodes(v, m, despite_full_disks)) == 0;
    if (!is_write(op) && has_all && !v->is_moving &&
        __builtin_popcount(replicas) == 3)
        p = despite_full_disks;

    unsigned nodes = well_nodes(v, m, p);
    if (!is_well(m, m, p) || !is_quorum(nodes, sets))
        return false;
    if (is_write(op) || (replicas & ~nodes) == 0)
        return true;
    p.brief_since = op->began_at - BRIEF_RECOVERY_TIME;
    return past->began_at <= p.brief_since && is_well(m, m, p) &&
           is_quorum(well_nodes(v, m, p), sets);
}

/* Return true if a request has to succeed, as far as we know by now. That is so
 * if its node has reached enough others, in each view of that time. */
bool progress_demands_success(const struct operation *op,
                              const struct machine *m) {
    int64_t listened_at = m->process.listened_at;
    bool has_run =
        m->state == RUNNING && listened_at != 0 && listened_at < op->began_at;

    requested_at = now;
    progress_note_faults();
    if (!has_run || m->server->epoch() != etcd_view.epoch)
        return false;
    for (int i = view_count - 1; i >= 0; i--) {
        const char *names = views[i].view.names;

        if (strlen(names) < 2 || strchr(names, m->name) == nullptr ||
            !has_had_enough(op, m, &views[i]))
            return false;
        if (views[i].began_at <= op->began_at - RECOVERY_TIME)
            break;
    }
    return true;
}

/* A move needs etcd, a quorum of each partition, and its newcomers. */
static bool move_is_overdue(void) {
    struct patience p = {.since = now - MOVE_TIME};
    unsigned well = well_nodes(&etcd_view, ETCD, p);

    if (!etcd_view.is_moving || views[view_count - 1].began_at > p.since ||
        !is_well(ETCD, ETCD, p))
        return false;
    for (int i = 0; etcd_view.names[i] != '\0'; i++)
        if (etcd_view.is_newcomer[i] && (well >> etcd_view.slots[i] & 1) == 0)
            return false;
    for (int partition = 0; partition < LOGS; partition++)
        if (!is_quorum(well, view_sets(&etcd_view, partition)))
            return false;
    return work_together(well, p);
}

/* A tombstone may stay while anything at all happens. */
static bool cluster_has_rested(void) {
    struct patience p = {.since = now - FORGETTING_TIME};
    unsigned members = 0;

    for (int i = 0; etcd_view.names[i] != '\0'; i++) {
        if (etcd_view.machines[i]->disk.copy_hung_until > p.since)
            return false;
        members |= 1u << etcd_view.slots[i];
    }
    return requested_at <= p.since &&
           views[view_count - 1].began_at <= p.since && !etcd_view.is_moving &&
           work_together(members, p);
}

/* Fail if the cluster has had long enough for its work in the background. */
void progress_check(void) {
    progress_note_faults();
    if (view_count == 0)
        return;
    if (move_is_overdue())
        fail("the move does not end, although etcd, a quorum and all "
             "newcomers have been up for 30 s");
    if (!cluster_has_rested())
        return;
    for (int i = 0; etcd_view.names[i] != '\0'; i++) {
        const struct server *server = etcd_view.machines[i]->server;

        for (int key = 0; key < KEYS; key++)
            if (server->holding(key_names[key]).is_tombstone)
                fail("%c still has the tombstone of %s, after ten minutes "
                     "without a fault or a request",
                     etcd_view.names[i], key_names[key]);
    }
}
