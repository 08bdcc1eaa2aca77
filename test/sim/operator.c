/*
 * operator.c - An operator who does what the README says, and no more.
 *
 * The operator restarts, adds, replaces and decommissions nodes. This file also
 * keeps the faults within the store's assumption: at any time, every chain has
 * an intact replica, and at most one node has an old copy of a partition. Any
 * number of the others may be empty. A corrupt log counts as an old copy.
 */
#include "sim.h"

/* Return the machine that is meant to run the node `name`, or NULL. */
struct machine *machine_named(char name) {
    FOR_EACH_MACHINE (m)
        if (m->state != UNUSED && m->name == name && !m->is_zombie &&
            !m->is_stray)
            return m;
    return NULL;
}

/* Return NULL if no node is running. */
struct machine *random_running_machine(void) {
    struct machine *chosen = NULL;
    int running_count = 0;

    FOR_EACH_MACHINE (m)
        if (m->state == RUNNING && one_in(++running_count))
            chosen = m;
    return chosen;
}

/* ---- Damage. invariants.c notes when it has been repaired. */

static bool is_intact(const struct machine *m, int partition) {
    return m != NULL && m->damage[partition] == DAMAGE_NONE;
}

static bool may_damage(const struct machine *m, int partition,
                       enum damage damage) {
    FOR_EACH_MACHINE (other) {
        bool is_old = other->state != UNUSED && other != m &&
                      other->damage[partition] == DAMAGE_OLD;
        if (is_old && damage == DAMAGE_OLD)
            return false;
    }
    for (const char *n = newest.chains[partition].replicas; *n != '\0'; n++)
        if (*n != m->name && is_intact(machine_named(*n), partition))
            return !m->is_zombie;
    return false;
}

/* Mark all logs of a machine as damaged, or return false if that is too
 * much. */
bool operator_damage(struct machine *m, enum damage damage) {
    for (int partition = 0; partition < CHAINS; partition++)
        if (!may_damage(m, partition, damage))
            return false;
    for (int partition = 0; partition < CHAINS; partition++)
        m->damage[partition] = damage;
    return true;
}

/* We allow damage by looking at etcd's view, but a proposal may be on its way.
 * Say that A proposes to evict C, and we then empty A and B. No store could
 * survive that. So if a proposal would leave a chain no intact replica, and one
 * of them has not been heard from since its damage, etcd loses the proposal. */
bool operator_foresaw(const struct view_summary *proposal) {
    for (int partition = 0; partition < CHAINS; partition++) {
        const char *replicas = proposal->chains[partition].replicas;
        bool has_intact = false, has_silent = false;

        if (strlen(replicas) >= strlen(newest.chains[partition].replicas))
            continue;
        for (const char *name = replicas; *name != '\0'; name++) {
            const struct machine *m = machine_named(*name);

            if (is_intact(m, partition))
                has_intact = true;
            else if (m->state != RUNNING || m->server->view() == NULL)
                has_silent = true;
        }
        if (!has_intact && has_silent)
            return false;
    }
    return true;
}

/* Stop a node and empty its directory, or return false if that is too much. */
bool operator_empty_disk(struct machine *m) {
    if (!operator_damage(m, DAMAGE_EMPTY))
        return false;
    process_kill(m, one_in(2));
    m->disk = disk_new();
    return true;
}

/* Corrupt a log as disk_corrupt() does, or return false if that is too much. */
bool operator_corrupt(struct machine *m, int partition, size_t depth) {
    if (!may_damage(m, partition, DAMAGE_OLD) ||
        disk_is_corrupt(m->disk, partition))
        return false;
    if (!disk_corrupt(m->disk, partition, depth))
        return false;
    m->damage[partition] = DAMAGE_OLD;
    return true;
}

/* ---- Nodes that come and go. */

/* Start a node with an empty directory. Return NULL if no machine is free. */
struct machine *operator_start_empty(char name) {
    FOR_EACH_MACHINE (m) {
        if (m->state != UNUSED)
            continue;
        m->name = name;
        m->is_zombie = m->is_stray = false;
        m->disk = disk_new();
        m->clock_per_mille = PICK(955, 1000, 1050);
        memset(m->damage, 0, sizeof m->damage);
        process_start(m);
        return m;
    }
    return NULL;
}

struct machine *operator_add_node(void) {
    for (char name = 'a'; name < 'a' + MACHINES; name++)
        if (machine_named(name) == NULL)
            return operator_start_empty(name);
    return NULL;
}

/* Start an empty node under the name of one that is still running. */
bool operator_replace(struct machine *m) {
    if (m->state != RUNNING || m->server->view() == NULL)
        return false;
    for (int partition = 0; partition < CHAINS; partition++)
        if (!may_damage(m, partition, DAMAGE_EMPTY))
            return false;
    struct machine *replacement = operator_start_empty(m->name);
    if (replacement == NULL)
        return false;
    m->is_zombie = true;
    return operator_damage(replacement, DAMAGE_EMPTY);
}

/* Ask any node to decommission `name`. Return true if it has accepted. */
bool operator_decommission(char name) {
    struct machine *m = random_running_machine();
    char request[128], *response;

    if (m == NULL)
        return false;
    sprintf(request, "DELETE /_nodes/delete/%c HTTP/1.1" COMMON_HEADERS "\r\n",
            name);
    int status = http_call(m, request, 500 * MS, &response);
    trace("the operator asks %c to decommission %c: %d", m->name, name, status);
    return status == 202;
}

/* A corrupt log is removed. Return false if the node has no reason to
 * complain. */
static bool remove_corrupt_log(struct machine *m, const char *words) {
    const char *suffix = strstr(words, ".log");

    /* A restart removes a copy, and finds out if it had become the log. */
    if (strstr(words, ".copy is corrupt") != NULL)
        return true;
    if (suffix == NULL || !disk_is_corrupt(m->disk, suffix[-1] - '0'))
        return false;
    count("server: exits for a corrupt log");
    disk_remove_log(m->disk, suffix[-1] - '0');
    return true;
}

/* Read the last line of a process that has exited, and deal with it. */
void operator_on_exit(struct machine *m, int status) {
    const char *words = m->process.last_words;

    process_kill(m, false);
    if (status == 0 && m->process.is_decommissioned) {
        count("server: exits after a decommission");
        m->state = UNUSED;
    } else if (status == 0) {
        count("server: exits after SIGTERM");
    } else if (strstr(words, "space") || strstr(words, "room")) {
        count("server: exits for a full disk");
        m->restart_at = MAX(disk_full_until(m->disk), now);
    } else if (etcd_was_emptied && strstr(words, "another cluster than")) {
        count("server: exits for a second cluster in etcd");
    } else if (m->is_zombie && strstr(words, "taken over")) {
        count("server: exits after being replaced");
    } else if (!strstr(words, "is corrupt") || !remove_corrupt_log(m, words)) {
        fail("%c has exited: %s", m->name, words);
    }
}

/* This fiber restarts the nodes that are down, and takes backups. */
void *operator_restart_nodes(void *unused) {
    for (;; sleep_for(random_time(200 * MS))) {
        FOR_EACH_MACHINE (m) {
            if (m->state == DOWN && now >= m->restart_at)
                process_start(m);
            if (m->state == RUNNING && one_in(100))
                disk_back_up(m->disk);
        }
    }
    return unused;
}

/* ---- Convergence. */

/* Return true if a node says that it is ready, and that all is in its place. */
static bool reports_all_well(struct machine *m) {
    char expected[64], *response;

    sprintf(expected, "\"view\":%u,\"moving\":0,", newest.number);
    http_call(m, "GET /_cluster_status HTTP/1.1" COMMON_HEADERS "\r\n", SECOND,
              &response);
    if (!settings.is_standalone && strstr(response, expected) == NULL)
        return false;
    if (strstr(response, "Down") || strstr(response, "Joining"))
        return false;
    return http_call(m, "GET /_ready HTTP/1.1" COMMON_HEADERS "\r\n", SECOND,
                     &response) == 200;
}

static bool has_converged(void) {
    uint32_t number = newest.number;

    for (int partition = 0; partition < CHAINS; partition++)
        if (newest.chains[partition].learner != '\0')
            return false;
    FOR_EACH_MACHINE (m) {
        bool is_member = strchr(newest.members, m->name) != NULL;
        if (m->state == DOWN || (m->state == DEAD && is_member))
            return false;
    }
    if (newest.leaving[0] != '\0')
        return false;
    FOR_EACH_MACHINE (m)
        if (m->state == RUNNING && !reports_all_well(m))
            return false;
    return newest.number == number;
}

/* A dead node is decommissioned. If that is refused or does not finish, because
 * a chain needs the node, the operator starts an empty node with its name. */
static void clear_away(struct machine *m, bool has_waited) {
    if (strchr(newest.members, m->name) == NULL)
        return;
    if (has_waited) {
        count("operator: dead nodes started again");
        process_start(m);
    } else if (strchr(newest.leaving, m->name) == NULL) {
        operator_decommission(m->name);
    }
}

void operator_await_convergence(void) {
    int64_t began_at = now;

    FOR_EACH_MACHINE (m)
        if (m->is_zombie)
            process_kill(m, false);
    while (!has_converged()) {
        if (now > began_at + 60 * SECOND)
            fail("the cluster does not converge: %s", view_text(&newest));
        FOR_EACH_MACHINE (m)
            if (m->state == DEAD)
                clear_away(m, now > began_at + 3 * SECOND);
        sleep_for(400 * MS);
    }
    trace("the cluster has converged");
}
