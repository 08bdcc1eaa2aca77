/*
 * invariants.h - Checks that look inside the nodes.
 */

/* ---- Safety. */

static bool invariants_are_enabled;

/* Called just before a compacted copy replaces a log. The copy must remember
 * when each large value was replaced, since clients may still be reading it. */
static void check_compacted_log(const struct host *host) {
    const struct log *log = &node->compaction.partition->log,
                     *copy = &node->compaction.copy;

    if (!invariants_are_enabled)
        return;
    for (size_t i = 0; i < log->upload_count; i++)
        for (size_t k = 0; k < copy->upload_count; k++)
            if (log->uploads[i].id == copy->uploads[k].id &&
                log->uploads[i].last_used_version >
                    copy->uploads[k].last_used_version &&
                log->uploads[i].chunk_count == log->uploads[i].chunk_end)
                run_fail("compaction on %s forgot when a large value was "
                         "replaced",
                         host->name);
}

/* A node that has just become a replica must have every committed record. */
static void check_invariants(struct host *host) {
    const struct node *n = host->process.node;

    if (!invariants_are_enabled)
        return;
    if (n == NULL || n->view == NULL || n->my_slot == NO_SLOT ||
        sim.may_lose_writes) {
        memset(host->was_non_replica, 0, sizeof host->was_non_replica);
        return;
    }
    for (unsigned p = 0; p < n->partition_count; p++) {
        const struct partition *part = &n->partitions[p];
        bool is_replica = replica_set_contains(part->replicas, n->my_slot);
        bool is_promoted = is_replica && host->was_non_replica[p];

        for (unsigned i = 0; is_promoted && i < HOST_COUNT; i++) {
            const struct node *other = hosts[i].process.node;

            if (other != NULL && other->view != NULL && part->log.is_indexed &&
                other->partitions[p].replicas->epoch <= part->replicas->epoch &&
                other->partitions[p].log.commit_version >
                    part->log.last_version)
                run_fail("%s became a replica without all committed records",
                         host->name);
        }
        host->was_non_replica[p] = !is_replica;
    }
}

/* ---- Convergence. Each function returns the reason why its part of the
 * cluster has not converged, or NULL if it has. */

static const char *partition_divergence(const struct node *n, unsigned id) {
    const struct replica_set *replicas = &n->view->replica_sets[id];
    const struct partition *partition = &n->partitions[id];
    const struct log *log = &partition->log;

    /* The ring is empty if every node was asked to leave. */
    if (n->ring.replica_count > 0 &&
        (replicas->count != n->ring.replica_count ||
         memcmp(replicas->slots, n->ring.slots + id * n->ring.replica_count,
                n->ring.replica_count) != 0))
        return "a partition is not on the nodes that the ring assigns to it";
    if (replica_set_contains(replicas, n->my_slot) &&
        partition->state != PARTITION_ACTIVE)
        return "a partition is not active";
    if (sim.phase != PHASE_HEALING)
        return NULL;

    if (replica_set_rank(replicas, n->my_slot) == 0 &&
        log->commit_version < log->last_version)
        return "a write is not committed";
    for (size_t i = 0; i < log->upload_count; i++) {
        if (log->uploads[i].owner_hash == 0)
            return "unreferenced chunks have not been removed";
    }
    return NULL;
}

static const char *host_divergence(const struct host *host) {
    const struct sim_process *process = &host->process;
    const struct node *n = process->node;

    if (n == NULL)
        return "a node is not running";
    if (process->is_stopping || process->has_sync_fault ||
        process->calls_until_interruption > 0)
        return "a node is about to fail";
    if (host_actor(host)->wake_at > sim.now + 100 * MS)
        return "a node is paused";
    if (n->view == NULL || n->my_slot == NO_SLOT)
        return "a node has not joined";
    if (n->view->members[n->my_slot].status != MEMBER_READY &&
        n->ring.replica_count > 0)
        return "a node is still joining or leaving";

    for (unsigned slot = 0; slot < NODES_MAX; slot++) {
        bool is_peer =
            slot != n->my_slot && n->view->members[slot].directory_id != 0;

        if (is_peer && n->now > n->peers[slot].last_heard_at + 2 * HEARTBEAT_MS)
            return "a node is missing heartbeats";
    }
    for (unsigned id = 0; id < n->partition_count; id++) {
        const char *reason = partition_divergence(n, id);

        if (reason != NULL)
            return reason;
    }
    return NULL;
}

static const char *traffic_divergence(void) {
    for (unsigned i = 0; i < CLIENT_COUNT; i++) {
        if (workload.clients[i].fd >= 0)
            return "a client is waiting for a response";
    }
    for (unsigned i = 0; i < MAX_HANDLES; i++) {
        const struct handle *handle = &handles[i];

        if (handle->kind == HANDLE_SOCKET && handle->head != NULL &&
            handle_is_between_hosts(handle) && !handle->is_black_hole)
            return "a message between nodes is in flight";
    }
    return NULL;
}

/* A cluster has converged when all members are healthy and share one view, and
 * every partition is active on its assigned nodes. In PHASE_HEALING, all
 * requests and writes must also have finished. */
static const char *cluster_divergence(void) {
    const struct view *view = NULL;
    unsigned running_count = 0, member_count = 0;

    for (unsigned i = 0; i < HOST_COUNT; i++) {
        const struct host *host = &hosts[i];

        if (!host_is_running(host) && host_is_unused(host))
            continue;
        const char *reason = host_divergence(host);
        if (reason != NULL)
            return reason;
        if (view != NULL && view->number != host->process.node->view->number)
            return "the nodes have different views";
        view = host->process.node->view;
        running_count++;
    }
    if (view == NULL)
        return "every node has exited";
    for (unsigned slot = 0; slot < NODES_MAX; slot++) {
        if (view->members[slot].directory_id != 0)
            member_count++;
    }
    if (member_count != running_count)
        return "the view contains a node that no longer exists";
    return sim.phase == PHASE_HEALING ? traffic_divergence() : NULL;
}

static bool cluster_has_converged(void) {
    return cluster_divergence() == NULL;
}
