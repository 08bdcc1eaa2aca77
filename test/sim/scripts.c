/*
 * scripts.c - Stories that chance would rarely tell, or that promise more.
 *
 * Each begins with a healthy cluster, on a fast network with fast disks, and
 * has no other faults.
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
            etcd_await_change(deadline);
        }
    }
}

static void keep_down(struct machine *m, int64_t until) {
    process_kill(m, one_in(2));
    m->restart_at = until;
}

/* Return a running machine whose clients will have to expect errors. */
static struct machine *choose_victim(void) {
    struct machine *m;

    do
        m = random_running_machine();
    while (m->is_affected);
    m->is_affected = true;
    return m;
}

/* One fault that lasts causes only a pause, and its end not even that. */
static void lasting_fault(void) {
    struct machine *m = choose_victim();
    int64_t until = now + 6 * SECOND;
    uint32_t number_before = newest.number;

    pause_until = now + 3 * SECOND;
    switch (random_below(6)) {
    case 0:
        trace("FAULT: %c crashes", m->name);
        if (one_in(2))
            operator_empty_disk(m);
        keep_down(m, until);
        break;
    case 1:
        trace("FAULT: %c pauses", m->name);
        m->paused_until = until;
        break;
    case 2:
        trace("FAULT: %c is isolated", m->name);
        isolate(BIT(m), one_in(2), until);
        break;
    case 3:
        trace("FAULT: the disk of %c hangs", m->name);
        disk_hang(m->disk, until);
        pause_until +=
            settings.think_time + SECOND; /* A write must find out. */
        break;
    default: {
        struct machine *other = choose_victim();
        trace("FAULT: the link from %c to %c breaks", m->name, other->name);
        network_cut(m, other, until);
        network_cut(other, m, PICK(0, until));
    }
    }
    sleep_for(until - now - 1500 * MS);
    uint32_t number = newest.number;
    sleep_for(1400 * MS);

    /* A hung disk is noticed only after a write, so its view may be late. */
    if (newest.number != number && newest.number > number_before + 1)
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
        process_terminate(choose_victim());
        break;
    default:
        trace("FAULT: etcd is down");
        isolate(ALL_MACHINES, true, now + 5 * SECOND);
        sleep_for(4 * SECOND);
    }
    sleep_for(SECOND);
}

/* B is down for maintenance, so the chains are A C. Then A dies for good, and B
 * returns. B must take the place of A without any help. */
static void death_during_maintenance(void) {
    struct machine *a = choose_victim(), *b = choose_victim();

    keep_down(b, NEVER);
    await_replica(b->name, false);
    sleep_for(2 * SECOND + random_time(SECOND));
    trace("FAULT: %c dies", a->name);
    keep_down(a, NEVER);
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
        etcd_await_change(NEVER);
    trace("FAULT: %c and %c reach only each other", a->name, b->name);
    isolate(BIT(a) | BIT(b), true, now + 5 * SECOND);
    if (one_in(2))
        operator_replace(b);
    sleep_for(5 * SECOND);
}

/* Two of three disks are lost. While empty nodes catch up, the node that has
 * the only copy is away for long enough to be evicted. */
static void refill_from_last_copy(void) {
    struct machine *last = choose_victim();

    FOR_EACH_MACHINE (m)
        if (m->state == RUNNING && m != last)
            operator_empty_disk(m);
    settings.window = 200;
    settings.network_delay = 30 * MS;
    sleep_for(SECOND + random_below(1500 * MS));
    trace("FAULT: %c is isolated", last->name);
    isolate(BIT(last), true, now + 3 * SECOND);
    sleep_for(3 * SECOND);
    settings.window = 4000;
}

/* A head's last record is a marker, which no client ever reads. It gets
 * corrupt, and a link reconnects, so the successor names that record in its
 * FETCH. The head must notice the corruption, rather than blame the
 * successor. */
static void corrupt_marker(void) {
    struct machine *m = choose_victim();

    settings.think_time = 20 * SECOND; /* Writes would bury the marker. */
    sleep_for(SECOND);
    operator_decommission(m->name);
    await_replica(m->name, false);
    sleep_for(200 * MS);
    struct machine *head = machine_named(newest.chains[0].replicas[0]);
    trace("FAULT: the last record of %c is corrupt", head->name);
    operator_corrupt(head, 0, 1);
    network_reset_links(head);
    sleep_for(SECOND);
}

/* All nodes start with empty directories, as if their disks were not mounted.
 * They must not claim that keys are absent, and all is well when the disks are
 * back. This is the one story in which no replica is intact for a while. */
static void unmounted_disks(void) {
    struct disk *disks[MACHINES];

    trace("FAULT: all nodes start with empty directories");
    FOR_EACH_MACHINE (m) {
        disks[m - machines] = m->disk;
        m->disk = disk_new();
        process_kill(m, false);
        for (int partition = 0; partition < CHAINS; partition++)
            m->damage[partition] = DAMAGE_EMPTY;
    }
    sleep_for(3 * SECOND);
    trace("all nodes get their disks back");
    FOR_EACH_MACHINE (m) {
        process_kill(m, false);
        m->disk = disks[m - machines];
    }
}

static const struct script scripts[] = {
    {"scripts: one lasting fault", lasting_fault, 3},
    {"scripts: one lasting fault", lasting_fault, 5},
    {"scripts: one planned change", planned_change, 3},
    {"scripts: one planned change", planned_change, 4},
    {"scripts: a death during maintenance", death_during_maintenance, 3},
    {"scripts: an unheard promotion", unheard_promotion, 2},
    {"scripts: a refill from the last copy", refill_from_last_copy, 3},
    {"scripts: a corrupt marker", corrupt_marker, 3},
    {"scripts: unmounted disks", unmounted_disks, 3},
};

const struct script *script_choose(void) {
    return &scripts[random_below(COUNT(scripts))];
}

void script_run(const struct script *script) {
    count(script->name);
    operator_await_convergence();
    sleep_for(1500 * MS + random_below(SECOND));
    script->run();
}
