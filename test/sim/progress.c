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

/* The last row and column are etcd's. The diagonal is for a machine itself. */
static int64_t troubled_until[MACHINES + 1][MACHINES + 1];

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
    int64_t *known = &troubled_until[a - machines][b - machines];

    *known = MAX(*known, until);
    troubled_until[b - machines][a - machines] = *known;
}

static void note_node(const struct machine *m) {
    bool takes_part = m->state == RUNNING && m->server->epoch() != 0 &&
                      !m->disk.has_lost_journal;

    if (!takes_part)
        progress_on_trouble(m, m, now);
    progress_on_trouble(m, m, m->paused_until);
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
}

void progress_on_view(void) {
    assert(view_count < COUNT(views));
    views[view_count++] = (struct past_view){etcd_view, now};
}

/* ---- Sets of nodes. They have a bit for each slot, as those of a view do. */

static bool is_well(const struct machine *a, const struct machine *b,
                    int64_t since) {
    return troubled_until[a - machines][b - machines] <= since;
}

/* Return the nodes that have been well since a time, and so have their links
 * to a machine. */
static unsigned well_nodes(const struct view *v, const struct machine *m,
                           int64_t since) {
    unsigned set = 0;

    for (int i = 0; v->names[i] != '\0'; i++) {
        const struct machine *other = v->machines[i];

        if (is_well(other, other, since) && is_well(m, other, since))
            set |= 1u << v->slots[i];
    }
    return set;
}

/* Return true if some nodes have been well among themselves since a time, and
 * have the view that etcd has. */
static bool work_together(unsigned set, int64_t since) {
    for (int i = 0; etcd_view.names[i] != '\0'; i++) {
        const struct machine *m = etcd_view.machines[i];

        if ((set >> etcd_view.slots[i] & 1) == 0)
            continue;
        if ((set & ~well_nodes(&etcd_view, m, since)) != 0 ||
            m->server->epoch() != etcd_view.epoch)
            return false;
    }
    return true;
}

static bool is_quorum(const struct view *v, unsigned set, int partition) {
    unsigned voters = set;

    for (int i = 0; v->names[i] != '\0'; i++)
        if ((v->lost[i] >> partition & 1) != 0)
            voters &= ~(1u << v->slots[i]);
    return is_majority(__builtin_popcount(voters & v->old_set[partition]),
                       v->old_set[partition]) &&
           is_majority(__builtin_popcount(set & v->new_set[partition]),
                       v->new_set[partition]);
}

/* ---- The demands. */

/* Return true if a request that has just ended had to succeed. That is so if
 * its node has reached a quorum throughout, in each view of that time. */
bool progress_demands_success(const struct operation *op,
                              const struct machine *m) {
    int64_t since = op->began_at - RECOVERY_TIME;

    requested_at = now;
    progress_note_faults();
    if (!is_well(m, m, since) || m->server->epoch() != etcd_view.epoch)
        return false;
    for (int i = view_count - 1; i >= 0; i--) {
        const struct view *v = &views[i].view;
        unsigned reached = well_nodes(v, m, since);

        if (strlen(v->names) < 2 || strchr(v->names, m->name) == nullptr ||
            !is_quorum(v, reached, partition_of_key(op->key)))
            return false;
        if (views[i].began_at <= since)
            break;
    }
    return true;
}

/* A move needs etcd, a quorum of each partition, and its newcomers. */
static bool move_is_overdue(void) {
    int64_t since = now - MOVE_TIME;
    unsigned well = well_nodes(&etcd_view, ETCD, since);

    if (!etcd_view.is_moving || views[view_count - 1].began_at > since)
        return false;
    for (int i = 0; etcd_view.names[i] != '\0'; i++)
        if (etcd_view.is_newcomer[i] && (well >> etcd_view.slots[i] & 1) == 0)
            return false;
    for (int p = 0; p < LOGS; p++)
        if (!is_quorum(&etcd_view, well, p))
            return false;
    return work_together(well, since);
}

/* A tombstone may stay while anything at all happens. */
static bool cluster_has_rested(void) {
    int64_t since = now - FORGETTING_TIME;
    unsigned members = 0;

    for (int i = 0; etcd_view.names[i] != '\0'; i++) {
        if (etcd_view.machines[i]->disk.copy_hung_until > since)
            return false;
        members |= 1u << etcd_view.slots[i];
    }
    return requested_at <= since && views[view_count - 1].began_at <= since &&
           !etcd_view.is_moving && work_together(members, since);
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
