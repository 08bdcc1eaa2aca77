/*
 * invariants.c - The few checks that look inside the nodes.
 *
 * Clients notice a broken rule only if further faults follow at the right
 * moments. These checks notice it at once, between two iterations of a node's
 * event loop. We also note here when a damaged replica is complete again.
 */
#include "sim.h"

bool checks_only_clients;

/* For each partition, the latest epoch that has been active on any node, and
 * the highest position that has been committed. */
static uint32_t active_epochs[CHAINS];
static uint64_t committed[CHAINS];

static bool can_be_inspected(const struct machine *m) {
    return m->state == RUNNING && m->process.is_between_iterations &&
           !m->is_stray && m->server->view() != NULL;
}

/* No node can serve in an epoch once a later one is active. */
static void check_not_stale(struct machine *m, int partition) {
    struct machine *caller = this_machine;

    if (m->server->replica(partition).epoch >= active_epochs[partition])
        return;
    this_machine = m; /* The node looks at its own clock. */
    if (m->server->may_serve(partition))
        fail("%c can serve partition %d, although epoch %u is active", m->name,
             partition, active_epochs[partition]);
    this_machine = caller;
}

/* Every replica in etcd's view has as much as is committed, unless the
 * operator has damaged it. */
static void check_complete(const struct machine *m, int partition) {
    bool is_replica = strchr(newest.chains[partition].replicas, m->name);
    bool is_intact = m->damage[partition] == DAMAGE_NONE && !m->is_zombie;

    if (is_replica && is_intact &&
        m->server->replica(partition).end < committed[partition])
        fail("replica %c lacks committed records of partition %d", m->name,
             partition);
}

/* No node of the real cluster adopts a forked view. */
static void check_view(struct machine *m) {
    const uint32_t *checksum = m->server->view(); /* It is the first field. */

    if (*checksum == m->process.checked_view || settings.is_standalone)
        return;
    m->process.checked_view = *checksum;
    struct view_summary view = m->server->summarize(m->server->view());
    if (!etcd_has_held(&view))
        fail("%c has adopted the forked %s", m->name, view_text(&view));
}

/* A node has all that is committed once its epoch is active. A node outside a
 * chain needs nothing, since it can only come back by catching up. */
static void note_repair(struct machine *m, int partition,
                        const struct replica_state *state) {
    if (m->damage[partition] == DAMAGE_NONE || m->is_zombie)
        return;
    if (state->is_involved && state->committed == 0)
        return;
    if (!disk_is_corrupt(m->disk, partition))
        m->damage[partition] = DAMAGE_NONE;
}

static void check_partition(int partition) {
    struct replica_state state = this_machine->server->replica(partition);
    bool is_news = state.committed > committed[partition];

    note_repair(this_machine, partition, &state);
    if (checks_only_clients)
        return;
    if (is_news) {
        committed[partition] = state.committed;
        active_epochs[partition] = MAX(active_epochs[partition], state.epoch);
    }
    FOR_EACH_MACHINE (m) {
        if ((m == this_machine || is_news) && can_be_inspected(m)) {
            check_not_stale(m, partition);
            check_complete(m, partition);
        }
    }
}

/* Check the node that is about to wait in its event loop. */
void invariants_check(void) {
    if (!can_be_inspected(this_machine))
        return;
    if (!checks_only_clients)
        check_view(this_machine);
    for (int partition = 0; partition < CHAINS; partition++)
        check_partition(partition);
}
