/*
 * invariants.c - The few checks that look inside the nodes.
 *
 * Clients notice a broken rule only if further faults follow at the right
 * moments. These checks notice it at once, between two iterations of a node's
 * event loop. We also note here when a damaged replica is complete again.
 */
#include "sim.h"

/* For each partition, the latest epoch that has been active on any node, and
 * the highest position that has been committed. */
static uint32_t active_epochs[CHAINS];
static uint64_t committed[CHAINS];

static bool can_be_inspected(const struct machine *m) {
    return m->state == RUNNING && m->process.is_between_iterations &&
           !m->is_stray && m->server->view() != NULL;
}

/* No node can serve in an epoch once a later one is active. And every replica
 * in etcd's view has all that is committed, unless a fault has damaged it. */
static void check_replica(struct machine *m, int partition,
                          struct replica_state state) {
    struct machine *caller = this_machine;
    bool is_intact = m->damage[partition] == DAMAGE_NONE && !m->is_zombie;

    this_machine = m; /* The node looks at its own clock. */
    if (state.epoch < active_epochs[partition] &&
        m->server->may_serve(partition))
        fail("%c can serve partition %d, although epoch %u is active", m->name,
             partition, active_epochs[partition]);
    this_machine = caller;

    if (is_intact && state.end < committed[partition] &&
        strchr(newest.chains[partition].replicas, m->name) != NULL)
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
    if (!disk_is_corrupt(&m->disk, partition))
        m->damage[partition] = DAMAGE_NONE;
}

/* A new commit may put any other node in the wrong. But until a chain has its
 * first floor, it commits only markers, and may lose them (founding rule). */
static void check_partition(int partition) {
    struct replica_state state = this_machine->server->replica(partition);
    bool has_floor = newest.chains[partition].floor > 0;

    note_repair(this_machine, partition, &state);
    check_replica(this_machine, partition, state);
    if (!has_floor || state.committed <= committed[partition])
        return;
    committed[partition] = state.committed;
    active_epochs[partition] = MAX(active_epochs[partition], state.epoch);
    FOR_EACH_MACHINE (m)
        if (can_be_inspected(m))
            check_replica(m, partition, m->server->replica(partition));
}

/* Check the node that is about to wait in its event loop. */
void invariants_check(void) {
    if (!can_be_inspected(this_machine))
        return;
    check_view(this_machine);
    for (int partition = 0; partition < CHAINS; partition++)
        check_partition(partition);
}
