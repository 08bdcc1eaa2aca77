/*
 * lifecycle.h - Starting, stepping and restarting the nodes.
 *
 * This file also plays the parts of the service manager, which restarts a
 * process that has died, and of the operator, who repairs a corrupt log and
 * stops a node that has missed its removal.
 */

#define INITIAL_NODE_COUNT 3

/* The ways in which a node can find etcd. */
#define FLAGS_EXTERNAL "-etcd http://h5:2379"
#define FLAGS_FOUND \
    "-initialCluster h0=http://h0:2380,h1=http://h1:2380,h2=http://h2:2380"
#define FLAGS_ALL  FLAGS_FOUND ",h3=http://h3:2380,h4=http://h4:2380"
#define FLAGS_JOIN "-join http://cluster:8000"
_Static_assert(ETCD_MACHINE == 5, "the flags above name every machine");

static void host_set_arguments(struct host *host, const char *etcd_flags) {
    unsigned argc = 0;

    snprintf(host->command_line, sizeof host->command_line,
             "estoraje -name %s -host %s %s -partitions %u -sync %s",
             host->name, host->name, etcd_flags, sim.partition_count,
             sim.sync_always ? "always" : "second");
    for (char *word = strtok(host->command_line, " "); word != NULL;
         word = strtok(NULL, " "))
        host->argv[argc++] = word;
    host->argv[argc] = NULL;
}

/* Give a host the flags with which a new node joins the running cluster. The
 * first node in -initialCluster could found a second cluster instead. */
static void host_prepare_to_join(struct host *host) {
    bool may_use_list = host->index != 0 && one_in(3);

    if (sim.has_sidecars)
        host_set_arguments(host, may_use_list ? FLAGS_ALL : FLAGS_JOIN);
}

/* Return true if a founder other than this host runs a sidecar. */
static bool other_founder_runs_etcd(const struct host *host) {
    for (unsigned i = 0; i < INITIAL_NODE_COUNT; i++) {
        if (i != host->index && machine_runs_etcd(i))
            return true;
    }
    return false;
}

/* React to a call of exit(), and fail the run unless a fault explains it.
 * Return true if the node should be restarted. */
static bool host_handle_exit(struct host *host) {
    trace("%s exits with code %d", host->name, host->exit_code);
    if (server_exited_as_non_member(host))
        return false;
    if (sim.has_corrupted_log && server_exited_on_corruption(host)) {
        host->must_salvage = true;
        return true;
    }
    bool is_clean_stop = host->exit_code == 0 && host->process.is_stopping;
    if (!is_clean_stop && !server_exited_on_write_error(host))
        run_fail("%s exited unexpectedly with code %d: %s", host->name,
                 host->exit_code, host->last_log_line);
    return true;
}

/* Free the memory and the file descriptors of a process that has ended. */
static void host_release_resources(struct host *host, enum step_result cause) {
    while (host->process.allocations != NULL)
        sys_free(host->process.allocations + 1);
    for (unsigned i = 0; i < handle_end; i++) {
        struct handle *handle = &handles[i];

        if (handle->kind == HANDLE_FREE || handle->machine != host->index)
            continue;
        if (cause == STEP_LOST_POWER)
            handle_abandon(handle);
        else
            handle_close(handle);
    }
}

/* Lose unsynced data, and keep the host off the network until it has booted. */
static void host_lose_power(struct host *host, uint64_t booted_at) {
    trace("fault: %s loses power", host->name);
    sim_disk_lose_power(&host->disk);
    host->disk_full_until = 0;
    for (unsigned machine = 0; machine < MACHINE_COUNT; machine++)
        network_block(host->index, machine, booted_at);
}

static void host_replace_disk(struct host *host,
                              const struct sim_disk *source) {
    bool is_backup = source == &host->backup;

    trace("fault: the disk of %s is replaced with %s", host->name,
          is_backup ? "its backup" : "an empty one");
    sim_disk_copy(&host->disk, source);

    /* The backup may hold a node id that has since been removed. */
    if (is_backup)
        host->may_be_removed = true;

    /* A founder can keep its flags only if they still lead to etcd, and do
     * not make it found another cluster. */
    if (host->index == 0 || !other_founder_runs_etcd(host))
        host_prepare_to_join(host);
}

/* End the process on a host, and restart it after `downtime`. */
static void host_end_process_for(struct host *host, enum step_result cause,
                                 uint64_t downtime) {
    bool should_restart = true;

    if (cause == STEP_EXITED)
        should_restart = host_handle_exit(host);
    if (cause == STEP_KILLED)
        trace("fault: %s is killed", host->name);
    if (sim.phase != PHASE_FAULTS && host->has_corrupt_log)
        host->must_salvage = true;

    host_release_resources(host, cause);
    if (cause == STEP_LOST_POWER)
        host_lose_power(host, sim.now + downtime / 2);
    if (host->process.replacement_disk != NULL)
        host_replace_disk(host, host->process.replacement_disk);
    host->process = (struct sim_process){0};
    host_actor(host)->wake_at = should_restart ? sim.now + downtime : NEVER;
}

/* End the process on a host, and restart it after a random time. */
static void host_end_process(struct host *host, enum step_result cause) {
    uint64_t max_downtime = one_in(3) ? 30 * MS : 2 * SECOND;

    host_end_process_for(host, cause, random_between(MS, max_downtime));
}

/* Trace the node's state in the partition of the traced key, if it changed. */
static void host_trace_state(struct host *host) {
    char key[16], state[sizeof host->traced_state];

    if (!is_tracing || traced_key == ALL_KEYS || !host_is_running(host))
        return;
    snprintf(key, sizeof key, "k%u", traced_key);
    bool has_view = server_describe_partition(host, key, state, sizeof state);
    if (!has_view || strcmp(state, host->traced_state) == 0)
        return;
    trace("    %s: %s", host->name, state);
    strcpy(host->traced_state, state);
}

/* Decide when the next background job finishes, and wake the node for it. */
static void host_schedule_job(struct host *host) {
    struct sim_process *process = &host->process;

    if (process->job_done_at == 0 && server_has_queued_job(host)) {
        uint64_t starts_at = later_of(sim_time(), host->disk_stalled_until);

        process->job_done_at = starts_at + random_between(50, 5 * MS);
    }
    if (process->job_done_at != 0 && process->job_done_at < sim.actor->wake_at)
        sim.actor->wake_at = process->job_done_at;
}

/* Call a function that runs the server's code in a host's process. */
static enum step_result host_call(struct host *host,
                                  void (*function)(struct host *)) {
    current_host = host;
    step_result = STEP_COMPLETED;
    if (host_is_running(host))
        server_state_load(host->process.node);
    else
        server_state_clear();
    if (setjmp(step_start) == 0)
        function(host);
    if (host_is_running(host))
        server_state_save(host->process.node);
    current_host = NULL;
    return step_result;
}

/* Repair the logs with -salvage. If the disk is full or fails, the operator
 * tries again later. */
static void host_salvage(struct host *host) {
    char name[DISK_NAME_SIZE];

    /* The operator has deleted what an earlier repair saved. */
    for (unsigned id = 0; id < RING_PARTITIONS_MAX; id++) {
        snprintf(name, sizeof name, "%03u.bad", id);
        *sim_disk_entry(&host->disk, name) = NO_INODE;
    }
    host_call(host, server_salvage);
    host_release_resources(host, STEP_EXITED);
    sim.actor->wake_at = sim_time() + random_between(MS, 100 * MS);

    /* The disk may have been replaced with an empty one in the meantime. */
    if (host->exit_code == 0 || server_exited_without_data(host)) {
        host->must_salvage = false;
        host->has_corrupt_log = false;
    } else if (!server_exited_on_write_error(host)) {
        run_fail("-salvage failed on %s: %s", host->name, host->last_log_line);
    }
}

/* Return true if the view of one running node includes another. */
static bool host_knows(const struct host *host, const struct host *other) {
    const struct view *view = host->process.node->current_view;
    uint64_t directory_id = other->process.node->self.directory_id;

    for (unsigned slot = 0; view != NULL && slot < NODES_MAX; slot++) {
        if (view->members[slot].directory_id == directory_id)
            return true;
    }
    return false;
}

/* Return true if the cluster has removed a node that cannot find that out,
 * because all the nodes that it knows have left too, along with their etcd. */
static bool host_is_stranded(const struct host *host) {
    bool is_removed = false;

    if (!sim.has_sidecars || !host->may_be_removed || !host_is_running(host) ||
        !host_knows(host, host))
        return false;
    for (unsigned i = 0; i < HOST_COUNT; i++) {
        const struct host *other = &hosts[i];

        if (other == host || (!host_is_running(other) && host_is_unused(other)))
            continue;
        if (!host_is_running(other) || host_knows(host, other))
            return false;
        if (server_has_latest_view(other) && !host_knows(other, host))
            is_removed = true;
    }
    return is_removed;
}

/* The operator stops such nodes for good. They hold nothing that is needed. */
static void operator_stop_stranded_nodes(void) {
    for (unsigned i = 0; i < HOST_COUNT; i++) {
        struct host *host = &hosts[i];

        if (!host_is_stranded(host))
            continue;
        trace("the operator stops %s, which has missed its removal",
              host->name);
        host_end_process(host, STEP_KILLED);
        host_actor(host)->wake_at = NEVER;
    }
}

/* The step function of a host's actor. */
static void host_step(unsigned index) {
    struct host *host = &hosts[index];

    sim.actor->wake_at = host->process.busy_until;
    if (sim.now < host->process.busy_until)
        return;
    if (host->must_salvage) {
        host_salvage(host);
        return;
    }

    enum step_result result = host_call(host, server_step);
    if (result == STEP_COMPLETED)
        sim.actor->wake_at = sim_time() + random_between(5, 50);
    host_trace_state(host);
    host_record_syncs(host);
    if (result != STEP_COMPLETED && result != STEP_BLOCKED) {
        host_end_process(host, result);
        return;
    }
    is_inspecting = true;
    host_call(host, check_invariants);
    is_inspecting = false;

    host->process.busy_until = sim_time();
    host_schedule_job(host);
}

/* Create the hosts with empty disks. */
static void hosts_init(void) {
    for (unsigned i = 0; i < HOST_COUNT; i++) {
        struct host *host = &hosts[i];

        memset(host, 0, offsetof(struct host, disk));
        sim_disk_copy(&host->disk, &empty_disk);
        sim_disk_copy(&host->backup, &empty_disk);
        host->index = i;
        host->clock_offset = i * 1000 * SECOND;
        snprintf(host->name, sizeof host->name, "h%u", i);
        host_set_arguments(host,
                           sim.has_sidecars ? FLAGS_FOUND : FLAGS_EXTERNAL);

        sim.actors[i] = (struct actor){
            .wake_at = NEVER, .step = host_step, .index = i, .machine = i};
    }
}
