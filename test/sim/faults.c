/*
 * faults.c - The faults, and runs that inject them at random.
 *
 * Each run uses its own subset of the faults, since bugs that need several of
 * one kind would hardly appear in an even mix (Groce and others, "Swarm
 * Testing", 2012). Some faults come at random times. Others are aimed at the
 * moments just after a new view, a rename or a PUT.
 */
#include "sim.h"

/* Every fault works with these. It returns false if it is not possible now, or
 * if may_damage() forbids it. */
static struct machine *victim, *other;
static int64_t until;

/* Mark all logs of a machine as damaged. Return false if that is too much. */
static bool damage_logs(struct machine *m, enum damage damage) {
    for (int partition = 0; partition < CHAINS; partition++)
        if (!may_damage(m, partition, damage))
            return false;
    for (int partition = 0; partition < CHAINS; partition++)
        m->damage[partition] = damage;
    return true;
}

/* ---- Processes. */

static bool crash(void) {
    process_kill(victim, false);
    victim->restart_at = PICK(now, until);
    return true;
}

static bool pause_process(void) {
    victim->paused_until = until;
    return true;
}

/* The handler only sets a flag, which the event loop sees on its next tick. */
static bool terminate(void) {
    if (victim->process.on_sigterm == NULL)
        return false;
    victim->process.on_sigterm(SIGTERM);
    return true;
}

/* With -sync second, a power cut leaves an old copy. */
static bool cut_power(void) {
    if (!settings.syncs_always && !damage_logs(victim, DAMAGE_OLD))
        return false;
    process_kill(victim, true);
    disk_lose_power(&victim->disk);
    victim->restart_at = PICK(now, until);
    return true;
}

static bool cut_all_power(void) {
    for (victim = machines; victim < ETCD && settings.syncs_always; victim++)
        if (victim->state != UNUSED)
            cut_power();
    return settings.syncs_always;
}

/* ---- The network. */

static void cut(struct machine *from, const struct machine *to) {
    from->cut_until[to - machines] = MAX(from->cut_until[to - machines], until);
}

/* Cut a set of machines off from the other nodes, and perhaps from etcd. */
static bool isolate(unsigned set, bool loses_etcd) {
    FOR_EACH_MACHINE (in) {
        for (struct machine *out = machines; out <= ETCD; out++) {
            bool is_outside = out == ETCD ? loses_etcd : !(set & BIT(out));

            if ((set & BIT(in)) && is_outside) {
                cut(in, out);
                cut(out, in);
            }
        }
    }
    return true;
}

static bool isolate_one(void) {
    return isolate(BIT(victim), one_in(2));
}

static bool isolate_two(void) {
    return isolate(BIT(victim) | BIT(other), one_in(2));
}

static bool stop_etcd(void) {
    return isolate(UINT32_MAX, true);
}

static bool mute_etcd(void) {
    cut(ETCD, victim);
    return true;
}

static bool cut_one_way(void) {
    cut(victim, other);
    return true;
}

static bool stall_link(void) {
    cut(victim, other);
    cut(other, victim);
    return true;
}

static bool reset_links(void) {
    network_reset_links(victim);
    return true;
}

/* ---- Disks. */

static bool hang_disk(void) {
    victim->disk.hung_until = until;
    return true;
}

static bool fill_disk(void) {
    victim->disk.room = (size_t)PICK(0, 100, 1000, 8000);
    victim->disk.full_until = until;
    return true;
}

static bool empty_disk(void) {
    if (!damage_logs(victim, DAMAGE_EMPTY))
        return false;
    process_kill(victim, one_in(2));
    victim->disk = disk_new();
    return true;
}

static bool empty_two_disks(void) {
    if (!empty_disk())
        return false;
    fault_inject("empty disk", other, NULL, until);
    return true;
}

static bool restore_disk(void) {
    if (victim->disk.backup == NULL || !damage_logs(victim, DAMAGE_OLD))
        return false;
    victim->disk = (struct disk){.files = victim->disk.backup};
    return crash();
}

static bool corrupt_log(void) {
    int partition = random_below(CHAINS);

    if (!may_damage(victim, partition, DAMAGE_OLD) ||
        !disk_corrupt(&victim->disk, partition, (size_t)random_time(2000)))
        return false;
    victim->damage[partition] = DAMAGE_OLD;
    return true;
}

/* ---- Membership. */

static bool join(void) {
    return (int)strlen(newest.members) <= settings.node_count &&
           operator_add_node() != NULL;
}

static bool decommission(void) {
    return operator_decommission(victim->name);
}

static bool die_for_good(void) {
    if (strchr(newest.members, victim->name) == NULL || !empty_disk())
        return false;
    victim->state = DEAD;
    decommission();
    return true;
}

/* Start an empty node under the name of one that goes on running. */
static bool replace(void) {
    if (victim->server->view() == NULL)
        return false;
    for (int partition = 0; partition < CHAINS; partition++)
        if (!may_damage(victim, partition, DAMAGE_EMPTY))
            return false;
    struct machine *replacement = operator_start_empty(victim->name);
    if (replacement == NULL)
        return false;
    victim->is_zombie = true;
    damage_logs(replacement, DAMAGE_EMPTY);
    return one_in(2) || isolate(BIT(victim), true);
}

/* ---- Choosing faults. */

/* A standalone node gets only the LOCAL faults. While etcd has gone back, no
 * node may lose its DATA or its membership; see etcd_go_back(). */
static const struct fault {
    const char *name;
    bool (*inject)(void);
    enum { LOCAL, NETWORK, DATA } kind;
    bool has_other;
} faults[] = {
    {"crash", crash, LOCAL, false},
    {"pause", pause_process, LOCAL, false},
    {"SIGTERM", terminate, LOCAL, false},
    {"power cut", cut_power, LOCAL, false},
    {"power cut on all nodes", cut_all_power, LOCAL, false},
    {"hung disk", hang_disk, LOCAL, false},
    {"full disk", fill_disk, LOCAL, false},
    {"node isolated", isolate_one, NETWORK, false},
    {"two nodes isolated", isolate_two, NETWORK, true},
    {"etcd down", stop_etcd, NETWORK, false},
    {"no replies from etcd", mute_etcd, NETWORK, false},
    {"link cut one way", cut_one_way, NETWORK, true},
    {"link stalled", stall_link, NETWORK, true},
    {"links reset", reset_links, NETWORK, false},
    {"empty disk", empty_disk, DATA, false},
    {"two empty disks", empty_two_disks, DATA, true},
    {"old disk", restore_disk, DATA, false},
    {"corrupt log", corrupt_log, DATA, false},
    {"another node joins", join, DATA, false},
    {"decommission", decommission, DATA, false},
    {"node dead for good", die_for_good, DATA, false},
    {"running node replaced", replace, DATA, false},
};

static bool is_enabled[COUNT(faults)];
static int aim_percent;
static int64_t next_aim_at = NEVER;

/* Inject the fault with a name such as "crash". Return false if it refuses. */
bool fault_inject(const char *name, struct machine *first,
                  struct machine *second, int64_t end) {
    const struct fault *fault = faults;

    while (strcmp(fault->name, name) != 0)
        fault++;
    victim = first;
    other = second;
    until = end;
    if ((fault->has_other && other == NULL) || !fault->inject())
        return false;
    count("faults", fault->name);
    if (fault->has_other)
        trace("FAULT at %c and %c, until %.3f at most: %s", first->name,
              second->name, seconds(end), name);
    else
        trace("FAULT at %c, until %.3f at most: %s", first->name, seconds(end),
              name);
    return true;
}

static bool is_allowed(const struct fault *fault) {
    if (settings.is_standalone)
        return fault->kind == LOCAL;
    if (etcd_has_gone_back && fault->kind == DATA)
        return false;
    return is_enabled[fault - faults];
}

void fault_inject_any(void) {
    for (int tries = 0; tries < 20 && now < settings.faults_until; tries++) {
        const struct fault *fault = &faults[random_below(COUNT(faults))];
        struct machine *m = random_running_machine(NULL);
        int64_t end = now + random_time(6 * SECOND) + PICK(0, 1200 * MS);

        if (m == NULL || !is_allowed(fault))
            continue;
        if (fault_inject(fault->name, m, random_running_machine(m),
                         MIN(end, settings.faults_until)))
            return;
    }
}

static void *aimed_fault(void *unused) {
    sleep_for(random_time(2 * (settings.network_delay + settings.sync_delay)));
    fault_inject_any();
    return unused;
}

/* Perhaps inject a fault in a moment. We leave gaps, or nothing would work. */
void faults_aim(void) {
    if (now < next_aim_at || random_below(100) >= aim_percent)
        return;
    next_aim_at = now + random_time(4 * SECOND);
    fiber_spawn(OUTSIDE, aimed_fault, NULL);
}

/* Start a cluster, and inject faults until their time is over. */
void faults_run(void) {
    int64_t gap = PICK(1000, 2000, 4000) * MS;
    int enabled_percent = (int)PICK(15, 30, 60);

    settings.node_count = (int)PICK(1, 2, 3, 3, 3, 3, 3, 4, 4, 5);
    settings.network_delay = PICK(300, 3000, 20000, 60000);
    settings.sync_delay = PICK(1, 20, 150) * MS;
    settings.link_speed = (int)PICK(0, 0, 30000, 200000);
    settings.disk_speed = (int)PICK(0, 0, 15000, 100000);
    settings.hiccup_percent = (int)PICK(0, 10, 30, 100);
    settings.faults_until = PICK(8, 12, 20) * SECOND;
    settings.is_standalone = settings.node_count == 1;
    if (settings.is_standalone)
        settings.think_time /= 4;
    for (int i = 0; i < COUNT(faults); i++)
        is_enabled[i] = random_below(100) < enabled_percent;
    aim_percent = (int)PICK(0, 3, 10, 30);
    bool damages_etcd = one_in(4) && !settings.is_standalone;

    cluster_start();
    if (!one_in(8))
        sleep_for(1500 * MS); /* Most clusters may form in peace. */
    next_aim_at = now;
    while (now < settings.faults_until) {
        if (damages_etcd && one_in(4))
            etcd_go_back();
        else
            fault_inject_any();
        sleep_for(MIN(random_below((int)gap), settings.faults_until - now));
    }
}
