/*
 * scripts.h - Running the cluster for a while, and faults that follow a script.
 *
 * Some guarantees hold only if nothing else goes wrong at the same time. The
 * faults that test them therefore strike a healthy cluster, before the random
 * faults begin. A run has at most one such script.
 */

#define CONVERGENCE_TIMEOUT  (30 * SECOND)
#define CONVERGENCE_INTERVAL (20 * MS) /* How often convergence is tested. */

static void run_for(uint64_t duration) {
    uint64_t until = sim.now + duration;

    while (sim.now < until && !run_has_failed())
        scheduler_step(scheduler_next_actor());
}

static void run_until_converged(void) {
    uint64_t deadline = sim.now + CONVERGENCE_TIMEOUT;

    while (sim.now < deadline && !run_has_failed()) {
        struct actor *next = scheduler_next_actor();
        bool is_test_due = next->wake_at / CONVERGENCE_INTERVAL >
                           sim.now / CONVERGENCE_INTERVAL;

        if (is_test_due && cluster_has_converged())
            return;
        scheduler_step(next);
        if (is_test_due)
            operator_stop_stranded_nodes();
    }
    if (!run_has_failed() && !cluster_has_converged())
        run_fail("the cluster did not converge: %s", cluster_divergence());
}

/* ---- A power cut. All nodes lose power at once while running with -sync
 * second, and take different times to boot. They may lose the latest writes,
 * but not a committed record that any replica has synced. */

/* After booting, a node needs some time to join and to contact the others. */
#define MAX_BOOT_TIME (BOOT_GRACE_MS * MS - 2 * SECOND)

static void script_power_cut(void) {
    run_for(random_between(SECOND / 2, 2 * SECOND));
    run_until_converged();
    if (run_has_failed())
        return;
    invariants_expect_synced_records();
    for (unsigned i = 0; i < INITIAL_NODE_COUNT; i++) {
        uint64_t max_downtime = one_in(2) ? MAX_BOOT_TIME : 100 * MS;
        uint64_t downtime = random_between(max_downtime / 2, max_downtime);

        host_end_process_for(&hosts[i], STEP_LOST_POWER, downtime);
    }
    run_until_converged();
}

/* ---- Repeated pauses. One node pauses again and again, often too briefly to
 * be considered unreachable. After a few pauses, the other nodes must evict it
 * and keep it out. */

#define TOLERATED_PAUSES  6
#define CHECKED_PAUSES    2
#define MIN_PAUSE         ((STALL_MS + 100) * MS)
#define MAX_PAUSE         ((PEER_TIMEOUT_MS + 200) * MS)
#define TIME_AFTER_PAUSE  (300 * MS)
#define KEPT_OUT_INTERVAL (50 * MS) /* How often the views are checked. */

static void check_is_kept_out(const struct host *host) {
    for (unsigned i = 0; i < INITIAL_NODE_COUNT; i++) {
        if (i != host->index && server_sees_replica_on(&hosts[i], host))
            run_fail("%s is a replica in the view of %s, although it has "
                     "paused more than %d times",
                     host->name, hosts[i].name, TOLERATED_PAUSES);
    }
}

static void script_repeated_pauses(void) {
    struct host *host = &hosts[random_index(INITIAL_NODE_COUNT)];
    uint64_t duration = random_between(MIN_PAUSE, MAX_PAUSE);

    for (unsigned i = 0; i < TOLERATED_PAUSES + CHECKED_PAUSES; i++) {
        uint64_t next_pause_at = sim.now + duration + TIME_AFTER_PAUSE;

        trace("fault: %s is paused for %.3f s", host->name,
              to_seconds(duration));
        host->process.busy_until = sim.now + duration;
        while (sim.now < next_pause_at && !run_has_failed()) {
            if (i >= TOLERATED_PAUSES && invariants_are_enabled)
                check_is_kept_out(host);
            run_for(KEPT_OUT_INTERVAL);
        }
    }
    /* Probation lasts long, so usually end it by restarting the node. */
    if (!one_in(4))
        host_interrupt_soon(host, INTERRUPT_KILL);
}

/* ---- A lost etcd. Two of the three members lose their etcd directories. They
 * must not start again with empty ones, so etcd stays down until the operator
 * forces one node to replace it. */

static void script_lost_etcd(void) {
    unsigned survivor = random_index(INITIAL_NODE_COUNT);

    for (unsigned i = 0; i < INITIAL_NODE_COUNT; i++) {
        if (i != survivor)
            host_lose_etcd_directory(&hosts[i]);
    }
    run_for(ETCD_OUTAGE_MS * MS + 2 * SECOND);
    operator_delete(&hosts[random_index(INITIAL_NODE_COUNT)], "/_etcd?force");
    run_until_converged();
}

/* ---- Small disks. A client fills them with records that are hardly larger than
 * their tombstones, and deletes keys in the order of a listing. No delete may be
 * rejected, and writes must resume. */

#define FILLER_KEY_LENGTH 100

static char script_response[SMALL_DISK_BYTES];

/* Send a request without a body to a random founder, and run the cluster until
 * the response has ended. Return its status. */
static int script_request(const char *method, const char *target) {
    const struct host *host = &hosts[random_index(INITIAL_NODE_COUNT)];
    char request[2 * FILLER_KEY_LENGTH];
    size_t length = 0;

    sim.actor = &sim.actors[FAULT_ACTOR];
    int fd = workload_connect(host);
    if (fd < 0)
        return 0;
    int size = snprintf(request, sizeof request, "%s /%s HTTP/1.0\r\n\r\n",
                        method, target);
    packet_send(handle_from_fd(fd)->peer, PACKET_DATA, request, (size_t)size);

    /* The script polls, so no actor needs to be woken by the response. */
    struct actor nobody = {0};
    handle_from_fd(fd)->reader = &nobody;
    for (ssize_t received = -1; received != 0 && !run_has_failed();) {
        run_for(MS);
        received = sys_recv(fd, script_response + length,
                            sizeof script_response - length - 1);
        if (received > 0)
            length += (size_t)received;
    }
    script_response[length] = '\0';
    sim.actor = &sim.actors[FAULT_ACTOR];
    sys_close(fd);
    return length > 0 ? atoi(script_response + strlen("HTTP/1.1 ")) : 0;
}

/* Delete the next `count` keys of a listing, and return the remaining lines. */
static char *script_delete_lines(char *lines, unsigned count) {
    for (; count > 0 && !run_has_failed(); count--) {
        lines[FILLER_KEY_LENGTH] = '\0';
        int status = script_request("DELETE", lines);
        if (status != 204)
            run_fail("a delete on a small disk got status %d", status);
        lines += FILLER_KEY_LENGTH + 1;
    }
    return lines;
}

static void script_small_disks(void) {
    static char lines[SMALL_DISK_BYTES];
    char key[FILLER_KEY_LENGTH + 1];
    unsigned count = 0;
    int status;

    do
        snprintf(key, sizeof key, "f%0*u", FILLER_KEY_LENGTH - 1, count++);
    while ((status = script_request("PUT", key)) == 201);
    count--;
    if (status != 507 || script_request("GET", "?list&prefix=f") != 200) {
        run_fail("filling the disks ended with status %d", status);
        return;
    }
    strcpy(lines, text_after(script_response, "\r\n\r\n"));
    if (strlen(lines) != count * (FILLER_KEY_LENGTH + 1)) {
        run_fail("a listing does not have all of its %u keys", count);
        return;
    }

    char *rest = script_delete_lines(lines, count / 2);
    uint64_t deadline = sim.now + CONVERGENCE_TIMEOUT;
    while (script_request("PUT", key) != 201 && !run_has_failed())
        if (sim.now > deadline)
            run_fail("deleting half of the keys has freed no space");

    /* The last few keys of the listing stay for the rest of the run. */
    script_delete_lines(rest, count - count / 2 - count / 10);
}

/* ---- Choosing and running a script. */

/* Choose the script of a run, once its other parameters have been drawn. */
static void script_init(void) {
    if (sim.may_lose_writes && one_in(2))
        sim.script = SCRIPT_POWER_CUT;
    else if (one_in(40))
        sim.script = SCRIPT_REPEATED_PAUSES;
    else if (sim.has_sidecars && one_in(30))
        sim.script = SCRIPT_LOST_ETCD;
    else if (one_in(50))
        sim.script = SCRIPT_SMALL_DISKS;

    /* A firewall is a fault too. It can keep a node that has booted from
     * reaching its leader for several seconds. */
    if (sim.script != SCRIPT_NONE)
        sim.firewalled_host = HOST_COUNT;
}

/* Run the script, if there is one. The cluster must have converged. */
static void script_run(void) {
    if (run_has_failed())
        return;
    switch (sim.script) {
    case SCRIPT_NONE:
        break;
    case SCRIPT_POWER_CUT:
        script_power_cut();
        break;
    case SCRIPT_REPEATED_PAUSES:
        script_repeated_pauses();
        break;
    case SCRIPT_LOST_ETCD:
        script_lost_etcd();
        break;
    case SCRIPT_SMALL_DISKS:
        script_small_disks();
        break;
    }
    sim.script = SCRIPT_NONE;
}
