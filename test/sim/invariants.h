/*
 * invariants.h - Checks that look inside the nodes.
 */

/* ---- Safety. */

static bool invariants_are_enabled;

/* Called just before a compacted copy replaces a log. The copy must remember
 * when each large value was replaced, since clients may still be reading it. */
static void check_compacted_log(const struct host *host) {
    const struct log *log = &node->compacting->log, *copy = &node->copy;

    if (!invariants_are_enabled)
        return;
    for (size_t i = 0; i < log->upload_count; i++)
        for (size_t k = 0; k < copy->upload_count; k++)
            if (log->uploads[i].id == copy->uploads[k].id &&
                log->uploads[i].last > copy->uploads[k].last &&
                log->uploads[i].pieces == log->uploads[i].end)
                run_fail("compaction on %s forgot when a large value was "
                         "replaced",
                         host->name);
}

/* A node that has just become a replica must have every committed record. */
static void check_invariants(struct host *host) {
    const struct node *n = host->process.node;

    if (!invariants_are_enabled)
        return;
    if (n == NULL || n->view == NULL || n->me == NODES_MAX ||
        sim.may_lose_writes) {
        memset(host->was_non_replica, 0, sizeof host->was_non_replica);
        return;
    }
    for (unsigned p = 0; p < n->partitions; p++) {
        const struct part *part = &n->parts[p];
        bool is_replica = share_has(part->share, n->me);
        bool is_promoted = is_replica && host->was_non_replica[p];

        for (unsigned i = 0; is_promoted && i < HOST_COUNT; i++) {
            const struct node *other = hosts[i].process.node;

            if (other != NULL && other->view != NULL && part->log.loaded &&
                other->parts[p].share->epoch <= part->share->epoch &&
                other->parts[p].log.settled > part->log.last)
                run_fail("%s became a replica without all committed records",
                         host->name);
        }
        host->was_non_replica[p] = !is_replica;
    }
}

/* ---- Convergence. Each function returns the reason why its part of the
 * cluster has not converged, or NULL if it has. */

static const char *partition_divergence(const struct node *n, unsigned id) {
    const struct share *replicas = &n->view->shares[id];
    const struct part *partition = &n->parts[id];
    const struct log *log = &partition->log;

    /* The ring is empty if every node was asked to leave. */
    if (n->copies > 0 &&
        (replicas->count != n->copies ||
         memcmp(replicas->holders, n->ring + id * n->copies, n->copies) != 0))
        return "a partition is not on the nodes that the ring assigns to it";
    if (share_has(replicas, n->me) && partition->state < OPEN)
        return "a partition is not active";
    if (sim.phase != PHASE_HEALING)
        return NULL;

    if (share_rank(replicas, n->me) == 0 && log->settled < log->last)
        return "a write is not committed";
    for (size_t i = 0; i < log->upload_count; i++) {
        if (log->uploads[i].key == 0)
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
    if (n->view == NULL || n->me == NODES_MAX)
        return "a node has not joined";
    if (n->view->members[n->me].status != READY && n->copies > 0)
        return "a node is still joining or leaving";

    for (unsigned slot = 0; slot < NODES_MAX; slot++) {
        bool is_peer = slot != n->me && n->view->members[slot].id != 0;

        if (is_peer && n->now > n->peers[slot].heard + 2 * BEAT_MS)
            return "a node is missing heartbeats";
    }
    for (unsigned id = 0; id < n->partitions; id++) {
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
        if (view->members[slot].id != 0)
            member_count++;
    }
    if (member_count != running_count)
        return "the view contains a node that no longer exists";
    return sim.phase == PHASE_HEALING ? traffic_divergence() : NULL;
}

static bool cluster_has_converged(void) {
    return cluster_divergence() == NULL;
}
