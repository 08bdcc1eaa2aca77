/*
 * faults.h - The faults, and the actor that injects them.
 *
 * The injector repeatedly draws a kind of fault, two hosts and a duration. Each
 * fault_ function does nothing if its fault is impossible at the moment, or if
 * the fault would exceed what the server guarantees to survive.
 */

enum fault_kind {
    FAULT_KILL,
    FAULT_POWER_FAILURE,
    FAULT_PAUSE,
    FAULT_BLOCK_ROUTES,
    FAULT_REJECT_LINKS,
    FAULT_BREAK_CONNECTIONS,
    FAULT_SLOW_LEARNER,
    FAULT_ETCD,
    FAULT_FULL_DISK,
    FAULT_STALLED_DISK,
    FAULT_SYNC_ERROR,
    FAULT_GRACEFUL_RESTART,
    FAULT_DECOMMISSION,
    FAULT_ADD_NODE,
    FAULT_TAKE_BACKUP,
    FAULT_REPLACE_DISK,
    FAULT_CLONE_HOST,
    FAULT_CORRUPT_LOG,
    FAULT_KIND_COUNT
};

struct fault {
    struct host *host;  /* The host that is affected. */
    struct host *other; /* For faults that involve two; it may be the same. */
    uint64_t until;     /* For faults that last for some time. */
};

static double fault_seconds(const struct fault *fault) {
    return to_seconds(fault->until - sim.now);
}

static bool host_is_unreliable(const struct host *host) {
    return host->index == sim.unreliable_host;
}

/* Return true if the cluster could lose this node's data and still have at
 * least `survivors` complete replicas of every partition. */
static bool host_is_redundant(const struct host *host, unsigned survivors) {
    return host_is_running(host) && cluster_has_converged() &&
           server_replica_count(host) > survivors;
}

/* Return true if etcd would survive the loss of any one disk. A copy of the
 * disk of etcd's only member could also fork the view, which is a known
 * limit. */
static bool etcd_is_redundant(const struct host *host) {
    return !sim.has_sidecars || host_is_redundant(host, 2);
}

/* Interrupt a process at one of its next system calls, unless it is not running
 * or another interruption is already scheduled. */
static void host_interrupt_soon(struct host *host, enum interruption kind) {
    enum { MAX_CALLS = 60 };
    struct sim_process *process = &host->process;

    if (!host_is_running(host) || process->calls_until_interruption > 0)
        return;
    process->calls_until_interruption = (unsigned)random_between(1, MAX_CALLS);
    process->interruption = kind;
}

/* ---- Processes. */

static void fault_kill(const struct fault *fault) {
    host_interrupt_soon(fault->host, INTERRUPT_KILL);
}

/* Cut the power of one host, or of all hosts up to that one. */
static void fault_power_failure(const struct fault *fault) {
    unsigned first = fault->host->index, last = fault->host->index;

    if (!host_is_unreliable(fault->host)) {
        if (!sim.sync_always && !sim.may_lose_writes)
            return;
        if (one_in(2))
            first = 0;
    }
    for (unsigned i = first; i <= last; i++)
        host_interrupt_soon(&hosts[i], INTERRUPT_POWER_FAILURE);
}

static void fault_pause(const struct fault *fault) {
    /* Consecutive pauses could add up to more than a client's timeout. */
    if (host_actor(fault->host)->wake_at >= sim.now + SECOND / 2)
        return;
    fault->host->process.pause_duration = fault->until - sim.now;
    host_interrupt_soon(fault->host, INTERRUPT_PAUSE);
}

static void fault_graceful_restart(const struct fault *fault) {
    if (!host_is_running(fault->host))
        return;
    trace("fault: %s receives SIGTERM", fault->host->name);
    fault->host->process.is_stopping = true;
}

/* ---- The network. */

static void host_isolate(const struct host *host, uint64_t until) {
    trace("fault: %s is isolated from the other nodes and etcd for %.3f s",
          host->name, to_seconds(until - sim.now));
    network_isolate(host->index, until);
}

/* Isolate a host, or block only its route to one other host. */
static void fault_block_routes(const struct fault *fault) {
    if (one_in(2)) {
        host_isolate(fault->host, fault->until);
    } else if (fault->host != fault->other) {
        trace("fault: %s and %s cannot reach each other for %.3f s",
              fault->host->name, fault->other->name, fault_seconds(fault));
        network_block(fault->host->index, fault->other->index, fault->until);
    }
}

/* Reset all links of a host and refuse new ones, although its node runs. */
static void fault_reject_links(const struct fault *fault) {
    trace("fault: a firewall on %s rejects its links for %.3f s",
          fault->host->name, fault_seconds(fault));
    rejects_until[fault->host->index] = fault->until;
    for (unsigned i = 0; i < MAX_HANDLES; i++) {
        struct handle *handle = &handles[i];

        if (handle->kind == HANDLE_SOCKET && handle->peer != NULL &&
            handle_is_rejected(handle))
            handle_reset(handle);
    }
}

/* Pick some file descriptors at random. Reset those that are connections, or
 * make them drop all data without an error. */
static void fault_break_connections(const struct fault *fault) {
    enum { ATTEMPTS = 20 };

    (void)fault;
    for (unsigned i = 0; i < ATTEMPTS; i++) {
        struct handle *handle = &handles[random_index(MAX_HANDLES)];
        struct handle *peer = handle->peer;
        bool should_reset = one_in(2);

        if (handle->kind != HANDLE_SOCKET || peer == NULL || peer == handle)
            continue;
        const char *from = machine_name(handle->machine);
        const char *to = machine_name(peer->machine);
        if (should_reset) {
            trace("fault: a connection between %s and %s is reset", from, to);
            handle_reset(handle);
            handle_reset(peer);
        } else if (handle_is_between_hosts(handle) &&
                   handle->machine != peer->machine) {
            trace("fault: a connection between %s and %s starts to drop data",
                  from, to);
            handle->is_black_hole = true;
            peer->is_black_hole = true;
        }
    }
}

/* ---- Disks. */

static void fault_full_disk(const struct fault *fault) {
    if (!host_is_running(fault->host))
        return;
    trace("fault: the disk of %s is full for %.3f s", fault->host->name,
          fault_seconds(fault));
    fault->host->disk_full_until = fault->until;
    fault->host->freed_bytes = 0;
}

static void fault_stalled_disk(const struct fault *fault) {
    if (host_is_running(fault->host))
        trace("fault: the disk of %s stalls for %.3f s", fault->host->name,
              fault_seconds(fault));
    fault->host->disk_stalled_until = fault->until;
}

static void fault_sync_error(const struct fault *fault) {
    trace("fault: the next fsync() on %s will fail", fault->host->name);
    fault->host->next_sync_fails = true;
}

/* Copy the disk, so that fault_replace_disk() can restore it later. */
static void fault_take_backup(const struct fault *fault) {
    struct host *host = fault->host;

    if (!sim_disk_is_empty(&host->backup) || sim_disk_is_empty(&host->disk))
        return;
    if (!etcd_is_redundant(host))
        return;
    trace("the operator backs up the disk of %s", host->name);
    sim_disk_copy(&host->backup, &host->disk);
}

static bool any_node_is_proposing_view(void) {
    for (unsigned i = 0; i < HOST_COUNT; i++) {
        if (host_is_running(&hosts[i]) && server_is_proposing_view(&hosts[i]))
            return true;
    }
    return false;
}

/* Kill a node, and restart it with its backup or with an empty disk. Sometimes
 * kill all nodes at the same moment, so that none of them evicts it first. */
static void fault_replace_disk(const struct fault *fault) {
    struct host *host = fault->host;

    if (!host_is_unreliable(host) || !host_is_redundant(host, 1) ||
        !etcd_is_redundant(host))
        return;

    /* A view that is on its way could leave too few other replicas. */
    if (!server_has_latest_view(host) || any_node_is_proposing_view())
        return;

    /* Killing all nodes is safe only if two complete replicas remain. */
    bool kill_all = server_replica_count(host) > 2 && one_in(2);

    host_interrupt_soon(host, INTERRUPT_KILL);
    if (!sim_disk_is_empty(&host->backup) && one_in(2)) {
        host->process.replacement_disk = &host->backup;
    } else {
        /* The node will get a new id, which makes its backup obsolete. */
        host->process.replacement_disk = &empty_disk;
        sim_disk_copy(&host->backup, &empty_disk);
        sim.is_rebuilding_host = true;
    }
    for (unsigned i = 0; kill_all && i < HOST_COUNT; i++) {
        if (host_is_running(&hosts[i]))
            host_end_process(&hosts[i], STEP_KILLED);
    }
}

/* Flip one bit in a record of a log. */
static void fault_corrupt_log(const struct fault *fault) {
    struct host *host = fault->host;

    if (!host_is_unreliable(host) || sim.may_lose_writes || sim.has_cloned_host)
        return;
    if (host->has_corrupt_log || !host_is_redundant(host, 2))
        return;
    unsigned partition_id = random_index(server_partition_count(host));
    struct log_file log = server_log_file(host, partition_id);
    if (log.inode == NULL || log.inode->size <= log.header_size)
        return;

    size_t offset = random_between(log.header_size, log.inode->size - 1);
    trace("fault: a bit flips in %s on %s", log.name, host->name);
    log.inode->cached[offset] ^= 1;
    log.inode->durable[offset] ^= 1;
    host->has_corrupt_log = true;
    sim.has_corrupted_log = true;
}

/* ---- Membership. */

/* Send a DELETE request to a node, and ignore the response. Return false if the
 * node is not listening. */
static bool operator_delete(const struct host *host, const char *path) {
    char request[100];
    int fd = workload_connect(host);

    if (fd < 0)
        return false;
    trace("the operator sends DELETE %s to %s", path, host->name);
    snprintf(request, sizeof request, "DELETE %s HTTP/1.1\r\nHost: h\r\n\r\n",
             path);
    struct handle *handle = handle_from_fd(fd);
    handle->reader = NULL;
    packet_send(handle->peer, PACKET_DATA, request, strlen(request));
    return true;
}

/* Ask the other node to decommission this one, if at least `survivors` other
 * nodes are running. */
static void operator_decommission(const struct fault *fault,
                                  unsigned survivors) {
    unsigned running_count = 0;
    char path[32];

    for (unsigned i = 0; i < HOST_COUNT; i++) {
        if (host_is_running(&hosts[i]))
            running_count++;
    }
    if (running_count <= survivors || sim.has_cloned_host ||
        !host_is_running(fault->host))
        return;
    snprintf(path, sizeof path, "/_nodes/delete/%s", fault->host->name);
    bool was_sent = operator_delete(fault->other, path);
    if (was_sent)
        fault->host->may_be_removed = true;
}

static void fault_decommission(const struct fault *fault) {
    operator_decommission(fault, INITIAL_NODE_COUNT);
}

static void fault_add_node(const struct fault *fault) {
    struct host *host = fault->host;

    if (!host_is_unused(host))
        return;
    trace("the operator adds the node %s", host->name);
    sim_disk_copy(&host->disk, &empty_disk);
    sim_disk_copy(&host->backup, &empty_disk);
    host_prepare_to_join(host);
    host_actor(host)->wake_at = sim.now;
}

/* Slow down the link to a host whose node is about to start, and will then have
 * to catch up. In half of the cases the disks are nearly full, so that the
 * leaders compact their logs without waiting for it. */
static void fault_slow_learner(const struct fault *fault) {
    struct host *host = fault->host;
    struct slow_link *link = &slow_links[host->index];

    if (host_is_running(host))
        return;
    fault_add_node(fault);
    link->until = fault->until + 2 * SECOND;
    link->time_per_byte = random_between(20, 400);
    trace("fault: %s receives only %" PRIu64 " bytes per second for %.3f s",
          host->name, SECOND / link->time_per_byte,
          to_seconds(link->until - sim.now));
    if (one_in(2))
        return;
    trace("fault: all disks are nearly full for that time");
    for (unsigned i = 0; i < HOST_COUNT; i++)
        hosts[i].disk_nearly_full_until = link->until;
}

/* Start a node from a copy of the other host's disk, while the original is
 * still running. One of the two must exit. */
static void fault_clone_host(const struct fault *fault) {
    struct host *clone = fault->host, *original = fault->other;

    if (!host_is_unused(clone) || !host_is_unreliable(original) ||
        !host_is_redundant(original, 1) || !etcd_is_redundant(original))
        return;
    trace("fault: %s starts with a copy of the disk of %s", clone->name,
          original->name);
    sim_disk_copy(&clone->disk, &original->disk);
    host_prepare_to_join(clone);
    sim.has_cloned_host = true;
    host_actor(clone)->wake_at = sim.now;

    /* The original's removal may already have been requested. */
    clone->may_be_removed = true;
}

/* ---- etcd. */

static void fault_etcd_outage(const struct fault *fault) {
    trace("fault: etcd is unreachable for %.3f s", fault_seconds(fault));
    network_isolate(ETCD_MACHINE, fault->until);
}

static void fault_kill_sidecar(const struct fault *fault) {
    trace("fault: the sidecar of %s is killed", fault->host->name);
    sidecar_stop(fault->host);
}

/* Delete the directory of a running sidecar, which then exits. */
static void host_lose_etcd_directory(struct host *host) {
    const char *name = host->process.sidecar.directory;

    trace("fault: %s loses the directory %s", host->name, name);
    *sim_disk_entry(&host->disk, name) = NO_INODE;
    sim_disk_sync_directory(&host->disk);
    sidecar_stop(host);
}

static void fault_lose_etcd_directory(const struct fault *fault) {
    if (etcd_is_redundant(fault->host))
        host_lose_etcd_directory(fault->host);
}

/* Decommission a member of etcd. If only two nodes remain, etcd shrinks to one
 * member, and it grows again when a node is added. */
static void fault_move_etcd(const struct fault *fault) {
    operator_decommission(fault, INITIAL_NODE_COUNT - 1);
}

/* Inject one of the faults above. A host without a sidecar gets a new node, if
 * it has none, so that etcd has somewhere to move. */
static void fault_etcd(const struct fault *fault) {
    if (!sim.has_sidecars)
        fault_etcd_outage(fault);
    else if (!machine_runs_etcd(fault->host->index))
        fault_add_node(fault);
    else if (one_in(3))
        fault_kill_sidecar(fault);
    else if (one_in(2))
        fault_lose_etcd_directory(fault);
    else
        fault_move_etcd(fault);
}

/* ---- The injector. */

static void (*const fault_functions[FAULT_KIND_COUNT])(const struct fault *) = {
    [FAULT_KILL] = fault_kill,
    [FAULT_POWER_FAILURE] = fault_power_failure,
    [FAULT_PAUSE] = fault_pause,
    [FAULT_BLOCK_ROUTES] = fault_block_routes,
    [FAULT_REJECT_LINKS] = fault_reject_links,
    [FAULT_BREAK_CONNECTIONS] = fault_break_connections,
    [FAULT_SLOW_LEARNER] = fault_slow_learner,
    [FAULT_ETCD] = fault_etcd,
    [FAULT_FULL_DISK] = fault_full_disk,
    [FAULT_STALLED_DISK] = fault_stalled_disk,
    [FAULT_SYNC_ERROR] = fault_sync_error,
    [FAULT_GRACEFUL_RESTART] = fault_graceful_restart,
    [FAULT_DECOMMISSION] = fault_decommission,
    [FAULT_ADD_NODE] = fault_add_node,
    [FAULT_TAKE_BACKUP] = fault_take_backup,
    [FAULT_REPLACE_DISK] = fault_replace_disk,
    [FAULT_CLONE_HOST] = fault_clone_host,
    [FAULT_CORRUPT_LOG] = fault_corrupt_log};

/* The step function of the injector's actor. */
static void faults_step(unsigned unused) {
    const struct host *unreliable = &hosts[sim.unreliable_host];
    struct fault fault;

    (void)unused;
    fault.host = &hosts[random_index(HOST_COUNT)];
    fault.other = &hosts[random_index(HOST_COUNT)];
    uint64_t max_duration = one_in(3) ? 4 * SECOND : SECOND / 2;
    fault.until = sim.now + random_between(0, max_duration);
    enum fault_kind kind = random_index(FAULT_KIND_COUNT);
    if (sim.has_sidecars && one_in(8))
        kind = FAULT_ETCD;
    sim.actor->wake_at = sim.now + random_between(MS, SECOND / 2);

    /* Besides each fault, some wall clock jumps forward or backward. */
    fault.other->wall_clock_error = random_between(0, sim.max_wall_clock_error);

    /* After the loss of a disk, the cluster is not required to survive another
     * fault until it has replaced the lost replicas. */
    if (sim.is_rebuilding_host) {
        if (unreliable->process.replacement_disk != NULL ||
            !cluster_has_converged())
            return;
        sim.is_rebuilding_host = false;
    }
    fault_functions[kind](&fault);
}

/* Called when etcd has accepted a new view. Bugs are most likely to show during
 * a reconfiguration, so the next fault often follows at once. Occasionally the
 * proposer is isolated before it can learn that its proposal succeeded. */
static void faults_on_view_change(unsigned proposer) {
    struct actor *injector = &sim.actors[FAULT_ACTOR];

    /* A new cluster that is slow to converge is left alone. Each isolation can
     * cause another generation of etcd, and each one takes longer. */
    bool is_slow_start =
        injector->wake_at == NEVER && sim.now > START_TIME + 5 * SECOND;

    if (sim.script != SCRIPT_NONE || is_slow_start)
        return;
    if (injector->wake_at != NEVER && one_in(2))
        injector->wake_at = sim_time() + random_between(0, 20 * MS);
    if (one_in(50))
        host_isolate(&hosts[proposer], sim_time() + 3 * SECOND);
}

/* Create the injector, which is idle until faults_start(). */
static void faults_init(void) {
    sim.actors[FAULT_ACTOR] = (struct actor){
        .wake_at = NEVER, .step = faults_step, .machine = CLIENT_MACHINE};
}

static void faults_start(void) {
    sim.actors[FAULT_ACTOR].wake_at = sim.now;
}

/* End all faults, and start every node that is down. */
static void faults_stop(void) {
    trace("all faults end");
    sim.phase = PHASE_HEALING;
    sim.actors[FAULT_ACTOR].wake_at = NEVER;
    network_heal();

    /* A restarted node learns of a seal only from a node that it can connect
     * to, so a firewall in front of the seal's only holder freezes the view. */
    if (sim.has_sidecars)
        sim.firewalled_host = HOST_COUNT;

    for (unsigned i = 0; i < HOST_COUNT; i++) {
        struct host *host = &hosts[i];

        /* A corrupt log may need -salvage before the cluster can recover. */
        if (host->has_corrupt_log && !host_is_unused(host))
            host_end_process(host, STEP_KILLED);
        host->disk_full_until = 0;
        host->disk_nearly_full_until = 0;
        host->disk_stalled_until = 0;
        host->next_sync_fails = false;
        host->process.calls_until_interruption = 0;
        if (!host_is_running(host) && !host_is_unused(host))
            host_actor(host)->wake_at = sim.now;
    }
}
