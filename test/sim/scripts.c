/*
 * scripts.c - Faults that chance would rarely combine, or that promise more.
 *
 * Each begins with a healthy cluster, on a fast network with fast disks, and
 * has no other faults. Unlike a story, a script has random clients and timing.
 */
#include "sim.h"

/* Wait until `name` is a replica of all chains, or of none. */
static void await_replica(char name, bool is_wanted) {
    int64_t deadline = now + 15 * SECOND;

    for (int partition = 0; partition < CHAINS; partition++) {
        const char *replicas = newest.chains[partition].replicas;

        while ((strchr(replicas, name) != NULL) != is_wanted) {
            if (now >= deadline)
                fail("%c is not %s: %s", name,
                     is_wanted ? "promoted" : "evicted", view_text(&newest));
            wait_until(deadline);
        }
    }
}

/* Stop a node until the script sets `restart_at`. */
static void keep_down(struct machine *m) {
    trace("FAULT: %c dies", m->name);
    process_kill(m, one_in(2));
    m->restart_at = NEVER;
}

/* Return a running machine whose clients will have to expect errors. */
static struct machine *choose_victim(void) {
    struct machine *m;

    do
        m = random_running_machine(NULL);
    while (m->is_affected);
    m->is_affected = true;
    return m;
}

/* One fault that lasts causes only a pause, and its end not even that. */
static void lasting_fault(void) {
    static const char *const names[] = {
        "crash",         "power cut", "empty disk",       "pause",
        "node isolated", "hung disk", "link cut one way", "link stalled"};
    const char *name = names[random_below(COUNT(names))];
    struct machine *m = choose_victim();
    struct machine *other = strstr(name, "link") ? choose_victim() : NULL;
    uint32_t number_before = newest.number;

    pause_until = now + PAUSE_MAX;
    fault_inject(name, m, other, now + 6 * SECOND);
    m->restart_at = now + 6 * SECOND;

    /* Only a sync notices a hung disk, so the pause may begin late. */
    m->disk.begins_pause = m->disk.hung_until > now;
    sleep_for(4500 * MS);
    uint32_t number = newest.number;
    int64_t looked_at = now;
    sleep_for(1400 * MS);
    if (pause_until < looked_at && newest.number != number &&
        newest.number > number_before + 1)
        fail("the view keeps changing: %s", view_text(&newest));
}

/* A planned change causes no error, and neither does an etcd that is down. */
static void planned_change(void) {
    pause_until = now;
    switch (random_below(4)) {
    case 0:
        operator_add_node()->is_affected = true;
        break;
    case 1:
        if (!operator_decommission(choose_victim()->name))
            fail("the decommission is refused");
        break;
    case 2:
        fault_inject("SIGTERM", choose_victim(), NULL, now);
        break;
    default:
        fault_inject("etcd down", machines, NULL, now + 5 * SECOND);
        sleep_for(4 * SECOND);
    }
    sleep_for(SECOND);
}

/* B is down for maintenance, so the chains are A C. Then A dies for good, and B
 * returns. B must take the place of A without any help. */
static void death_during_maintenance(void) {
    struct machine *a = choose_victim(), *b = choose_victim();

    keep_down(b);
    await_replica(b->name, false);
    sleep_for(2 * SECOND + random_time(SECOND));
    keep_down(a);
    b->restart_at = now + random_time(3 * SECOND);
    await_replica(b->name, true);
    await_replica(a->name, false);
    pause_until = now + 2 * SECOND;
    sleep_for(3 * SECOND);
    a->restart_at = now;
}

/* C and D join A and B. etcd accepts the promotion of C, but A and B are cut
 * off together and never hear of it. C then goes on with D, and the operator
 * may even replace B. The two old processes keep granting each other leases, so
 * only the lease of their learner C can stop them serving. */
static void unheard_promotion(void) {
    struct machine *a = choose_victim(), *b = choose_victim();
    const struct chain_summary *chain = &newest.chains[random_below(CHAINS)];

    operator_add_node();
    operator_add_node();
    while (strlen(chain->replicas) < 3)
        wait_until(NEVER);
    fault_inject("two nodes isolated", a, b, now + 5 * SECOND);
    ETCD->cut_until[a - machines] = now + 5 * SECOND;
    ETCD->cut_until[b - machines] = now + 5 * SECOND;
    if (one_in(2))
        fault_inject("running node replaced", b, NULL, now);
    sleep_for(5 * SECOND);
}

/* Two of three disks are lost. While empty nodes catch up, the node that has
 * the only copy is away for long enough to be evicted. */
static void refill_from_last_copy(void) {
    struct machine *last = choose_victim();

    FOR_EACH_MACHINE (m)
        if (m->state == RUNNING && m != last)
            fault_inject("empty disk", m, NULL, now);
    settings.window = 200;
    settings.network_delay = 30 * MS;
    sleep_for(SECOND + random_below(1500 * MS));
    fault_inject("node isolated", last, NULL, now + 3 * SECOND);
    sleep_for(3 * SECOND);
    settings.window = 4000;
}

/* A head's last record is a marker, which no client ever reads. It gets
 * corrupt, and a link reconnects, so the successor names that record in its
 * FETCH. The head must notice the corruption, and not blame the successor. */
static void corrupt_marker(void) {
    struct machine *m = choose_victim();

    settings.think_time = 20 * SECOND; /* Writes would bury the marker. */
    sleep_for(SECOND);
    operator_decommission(m->name);
    await_replica(m->name, false);
    sleep_for(200 * MS);
    struct machine *head = machine_named(newest.chains[0].replicas[0]);
    trace("FAULT: the last record of %c is corrupt", head->name);
    disk_corrupt(&head->disk, 0, 1);
    head->damage[0] = DAMAGE_OLD;
    network_reset_links(head);
    sleep_for(SECOND);
}

/* An operator asks C, which is paused, to decommission D. D is then removed
 * through another node, and E gets its slot. When C resumes, E must stay. */
static void late_decommission(void) {
    struct machine *c = choose_victim(), *d = choose_victim();
    struct socket *s = socket_dial(c, false);
    int64_t deadline = now + 9 * SECOND;
    char request[64];

    sleep_for(100 * MS);
    fault_inject("pause", c, NULL, deadline);
    sleep_for(2 * SECOND);
    sprintf(request, "DELETE /_nodes/delete/%c HTTP/1.0\r\n\r\n", d->name);
    socket_write(s, request, strlen(request));
    while (strchr(newest.leaving, d->name) == NULL && now < deadline)
        operator_decommission(d->name);
    sleep_for(SECOND);
    keep_down(d);
    d->state = UNUSED;
    while (strchr(newest.members, d->name) != NULL && now < deadline)
        wait_until(deadline);
    operator_start_empty('e');
    sleep_for(MAX(deadline - now, 0) + 2 * SECOND);
    if (!strchr(newest.members, 'e') || strchr(newest.leaving, 'e'))
        fail("the wrong node is decommissioned: %s", view_text(&newest));
}

/* The link between B and C stalls while etcd is down. A still has its leases,
 * so it sees no sign of a failure. If it is the head, its write can never be
 * committed, but the client must get a response after about a minute. */
static void stall_without_sign(void) {
    struct machine *a = choose_victim();
    struct machine *b = choose_victim(), *c = choose_victim();
    int64_t until = now + 70 * SECOND;

    settings.think_time = 60 * SECOND; /* Few writes may stay undecided. */
    fault_inject("etcd down", machines, NULL, until);
    fault_inject("link stalled", b, c, until);
    if (http_call(a, "PUT /k", "Content-Length: 1\r\n\r\nv", until - now) == 0)
        fail("a write in a chain that is stuck does not end");
    sleep_for(until - now);
}

static const struct script {
    const char *name;
    void (*run)(void);
    int node_count;
} scripts[] = {
    {"one lasting fault", lasting_fault, 3},
    {"one lasting fault", lasting_fault, 5},
    {"one planned change", planned_change, 3},
    {"one planned change", planned_change, 4},
    {"a death during maintenance", death_during_maintenance, 3},
    {"an unheard promotion", unheard_promotion, 2},
    {"a refill from the last copy", refill_from_last_copy, 3},
    {"a corrupt marker", corrupt_marker, 3},
    {"a late decommission", late_decommission, 4},
    {"a stall without a sign", stall_without_sign, 3},
};

void script_run(void) {
    const struct script *script = &scripts[random_below(COUNT(scripts))];

    count("scripts", script->name);
    settings.node_count = script->node_count;
    settings.network_delay = PICK(300, 3000, 15000);
    settings.sync_delay = PICK(1, 20) * MS;
    cluster_start();
    operator_await_convergence();
    sleep_for(1500 * MS + random_below(SECOND));
    script->run();
}
