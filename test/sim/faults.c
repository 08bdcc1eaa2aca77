/*
 * faults.c - Random faults.
 *
 * Each run uses its own subset of the faults, since bugs that need several of
 * one kind would hardly appear in an even mix (Groce and others, "Swarm
 * Testing", 2012). Some faults come at random times. Others are aimed at the
 * moments just after a new view, a rename or a PUT.
 *
 * A fault gets a victim, and a time when it ends. It returns false if it is not
 * possible or not allowed now.
 */
#include "sim.h"

static int aim_percent;
static int64_t next_aim_at = NEVER;
static bool etcd_is_damaged;

/* ---- Processes. */

static bool crash(struct machine *m, int64_t until) {
    process_kill(m, false);
    m->restart_at = PICK(now, until);
    return true;
}

static bool pause_process(struct machine *m, int64_t until) {
    m->paused_until = until;
    return true;
}

static bool terminate(struct machine *m, int64_t until) {
    (void)until;
    process_terminate(m);
    return true;
}

/* With -sync second, a power cut leaves an old copy. */
static bool cut_power(struct machine *m, int64_t until) {
    if (!settings.syncs_always && !operator_damage(m, DAMAGE_OLD))
        return false;
    process_kill(m, true);
    disk_lose_power(m->disk);
    m->restart_at = PICK(now, until);
    return true;
}

static bool cut_all_power(struct machine *victim, int64_t until) {
    (void)victim;
    if (!settings.syncs_always)
        return false;
    FOR_EACH_MACHINE (m)
        if (m->state != UNUSED)
            cut_power(m, until);
    return true;
}

/* ---- The network. */

static bool cut_one_way(struct machine *m, int64_t until) {
    struct machine *other = random_running_machine();

    if (other == m)
        return false;
    trace("nothing gets from %c to %c", m->name, other->name);
    network_cut(m, other, until);
    return true;
}

static bool stall_link(struct machine *m, int64_t until) {
    struct machine *other = random_running_machine();

    if (other == m)
        return false;
    trace("nothing gets through between %c and %c", m->name, other->name);
    network_stall(m, other, until);
    return true;
}

static bool reset_links(struct machine *m, int64_t until) {
    (void)until;
    network_reset_links(m);
    return true;
}

/* Cut a set of machines off from the other nodes, and perhaps from etcd. */
void isolate(unsigned set, bool loses_etcd, int64_t until) {
    FOR_EACH_MACHINE (m) {
        if (!(set & BIT(m)))
            continue;
        FOR_EACH_MACHINE (other)
            if (!(set & BIT(other)))
                network_stall(m, other, until);
        if (loses_etcd)
            network_stall(m, ETCD, until);
    }
}

static bool isolate_one(struct machine *m, int64_t until) {
    isolate(BIT(m), one_in(2), until);
    return true;
}

static bool isolate_two(struct machine *m, int64_t until) {
    struct machine *other = random_running_machine();

    if (other == m)
        return false;
    trace("%c and %c reach only each other", m->name, other->name);
    isolate(BIT(m) | BIT(other), one_in(2), until);
    return true;
}

static bool mute_etcd(struct machine *m, int64_t until) {
    network_cut(ETCD, m, until);
    return true;
}

static bool stop_etcd(struct machine *m, int64_t until) {
    (void)m;
    isolate(ALL_MACHINES, true, until);
    return true;
}

/* ---- Disks. */

static bool hang_disk(struct machine *m, int64_t until) {
    disk_hang(m->disk, until);
    return true;
}

static bool fill_disk(struct machine *m, int64_t until) {
    disk_fill(m->disk, (size_t)PICK(0, 100, 1000, 8000), until);
    return true;
}

static bool empty_disk(struct machine *m, int64_t until) {
    (void)until;
    return operator_empty_disk(m);
}

static bool empty_two_disks(struct machine *m, int64_t until) {
    struct machine *other = random_running_machine();

    if (other == m || !empty_disk(m, until))
        return false;
    if (empty_disk(other, until))
        trace("%c loses its disk too", other->name);
    return true;
}

static bool restore_disk(struct machine *m, int64_t until) {
    if (!disk_has_backup(m->disk) || !operator_damage(m, DAMAGE_OLD))
        return false;
    crash(m, until);
    disk_restore(m->disk);
    return true;
}

static bool corrupt_log(struct machine *m, int64_t until) {
    (void)until;
    return operator_corrupt(m, random_below(CHAINS), (size_t)random_time(2000));
}

/* ---- Membership. */

static bool join(struct machine *m, int64_t until) {
    (void)m, (void)until;
    return (int)strlen(newest.members) <= settings.node_count &&
           operator_add_node() != NULL;
}

static bool decommission(struct machine *m, int64_t until) {
    (void)until;
    return operator_decommission(m->name);
}

static bool die_for_good(struct machine *m, int64_t until) {
    if (strchr(newest.members, m->name) == NULL || !empty_disk(m, until))
        return false;
    m->state = DEAD;
    operator_decommission(m->name);
    return true;
}

static bool replace(struct machine *m, int64_t until) {
    if (!operator_replace(m))
        return false;
    if (one_in(2))
        isolate(BIT(m), true, until);
    return true;
}

/* ---- Choosing faults. */

static struct fault {
    const char *name;
    bool (*inject)(struct machine *victim, int64_t until);
    enum { LOCAL, NETWORK, DAMAGE, MEMBERSHIP } kind;
    bool is_enabled;
} faults[] = {
    {"faults: crash", crash, LOCAL, false},
    {"faults: pause", pause_process, LOCAL, false},
    {"faults: SIGTERM", terminate, LOCAL, false},
    {"faults: power cut", cut_power, LOCAL, false},
    {"faults: power cut on all nodes", cut_all_power, LOCAL, false},
    {"faults: hung disk", hang_disk, LOCAL, false},
    {"faults: full disk", fill_disk, LOCAL, false},
    {"faults: link cut one way", cut_one_way, NETWORK, false},
    {"faults: link stalled", stall_link, NETWORK, false},
    {"faults: links reset", reset_links, NETWORK, false},
    {"faults: node isolated", isolate_one, NETWORK, false},
    {"faults: two nodes isolated", isolate_two, NETWORK, false},
    {"faults: no replies from etcd", mute_etcd, NETWORK, false},
    {"faults: etcd down", stop_etcd, NETWORK, false},
    {"faults: empty disk", empty_disk, DAMAGE, false},
    {"faults: two empty disks", empty_two_disks, DAMAGE, false},
    {"faults: old disk", restore_disk, DAMAGE, false},
    {"faults: corrupt log", corrupt_log, DAMAGE, false},
    {"operator: join", join, MEMBERSHIP, false},
    {"operator: decommission", decommission, MEMBERSHIP, false},
    {"faults: node dead for good", die_for_good, MEMBERSHIP, false},
    {"operator: running node replaced", replace, MEMBERSHIP, false},
};

static bool is_allowed(const struct fault *fault) {
    if (settings.is_standalone)
        return fault->kind == LOCAL;
    if (etcd_is_damaged && (fault->kind == DAMAGE || fault->kind == MEMBERSHIP))
        return false;
    return fault->is_enabled;
}

static void inject_fault(void) {
    for (int attempt = 0; attempt < 20 && now < settings.faults_until;
         attempt++) {
        const struct fault *fault = &faults[random_below(COUNT(faults))];
        struct machine *m = random_running_machine();
        int64_t until = now + random_time(6 * SECOND) + PICK(0, 1200 * MS);

        until = MIN(until, settings.faults_until);
        if (m == NULL || !is_allowed(fault) || !fault->inject(m, until))
            continue;
        count(fault->name);
        trace("FAULT at %c, until %.3f at most:%s", m->name,
              (double)until / SECOND, strchr(fault->name, ':') + 1);
        return;
    }
}

static void *aimed_fault(void *unused) {
    sleep_for(random_time(2 * (settings.network_delay + settings.sync_delay)));
    inject_fault();
    return unused;
}

/* Perhaps inject a fault in a moment. We leave gaps, or nothing would work. */
void faults_aim(void) {
    if (now < next_aim_at || random_below(100) >= aim_percent)
        return;
    next_aim_at = now + random_time(4 * SECOND);
    fiber_spawn(OUTSIDE, aimed_fault, NULL);
}

/* ---- An etcd that goes back. */

/* Return 0 if a node has saved no view, or one in which it is alone. Such a
 * node is meant to found a cluster if it finds etcd empty. */
static uint32_t saved_view_number(const struct machine *m) {
    if (disk_saved_view(m->disk) == NULL)
        return 0;
    struct view_summary view = m->server->summarize(disk_saved_view(m->disk));
    return strlen(view.members) > 1 ? view.number : 0;
}

/* Find the oldest view that any node has saved. Return a machine that has saved
 * the newest one, or NULL if the cure would be impossible. */
static struct machine *find_saved_views(uint32_t *oldest) {
    struct machine *keeper = NULL;

    *oldest = newest.number;
    FOR_EACH_MACHINE (m) {
        if (m->state != RUNNING && m->state != DOWN)
            continue;
        *oldest = MIN(*oldest, saved_view_number(m));
        if (saved_view_number(m) == newest.number && !m->is_zombie)
            keeper = m;
    }
    return *oldest > 0 ? keeper : NULL;
}

/* Empty etcd, or restore a snapshot that is older than any node's view. Until
 * the cure, an empty node starts again and again, and makes views of its own,
 * whose numbers can overtake the real ones. */
static void damage_etcd(void) {
    uint32_t oldest;
    struct machine *keeper = find_saved_views(&oldest);

    if (keeper == NULL)
        return;
    const void *cure = disk_saved_view(keeper->disk);
    uint32_t age = (uint32_t)PICK(1, 1 + random_below((int)oldest), oldest);
    count(age == oldest ? "faults: etcd emptied" : "faults: etcd restored");
    trace("FAULT: etcd goes back to view %u", oldest - age);
    etcd_go_back(oldest - age);
    etcd_is_damaged = true;

    struct machine *stray =
        operator_start_empty((char)('a' + random_below(MACHINES)));
    if (stray != NULL)
        stray->is_stray = true;
    for (int i = random_below(12); i >= 0 && now < settings.faults_until; i--) {
        sleep_for(random_time(1500 * MS));
        if (one_in(4))
            inject_fault();
        if (stray != NULL) {
            process_kill(stray, false);
            process_start(stray);
        }
    }
    trace("the operator puts the view of %c into etcd", keeper->name);
    etcd_put(cure);
    etcd_is_damaged = false;
    if (stray != NULL) {
        process_kill(stray, false);
        stray->state = UNUSED;
    }
}

/* Inject faults until their time is over. */
void faults_run(void) {
    int64_t gap = PICK(1000, 2000, 4000) * MS;
    int enabled_percent = (int)PICK(15, 30, 60);
    bool damages_etcd = one_in(4) && !settings.is_standalone;

    for (int i = 0; i < COUNT(faults); i++)
        faults[i].is_enabled = random_below(100) < enabled_percent;
    aim_percent = (int)PICK(0, 3, 10, 30);
    if (!one_in(8))
        sleep_for(1500 * MS); /* Most clusters may form in peace. */
    next_aim_at = now;
    while (now < settings.faults_until) {
        if (damages_etcd && one_in(4))
            damage_etcd();
        else
            inject_fault();
        sleep_for(MIN(random_below((int)gap), settings.faults_until - now));
    }
}
