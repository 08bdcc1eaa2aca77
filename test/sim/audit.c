/*
 * audit.c - Find what a client could see in a story, after one more fault.
 *
 * To show a client a bug often takes a fault that exposes the bug, and then a
 * second fault and a read before any repair has mended the damage. Few random
 * stories have all that. So after the command "audit on", we look into the
 * nodes, and imagine the rest. No check depends on how a server gets it right.
 */
#include "sim.h"

/* For so long, a record that an operation has read may still arrive in a STORE.
 * See GRACE_PERIOD. We allow for times that are rounded to seconds. */
constexpr int64_t LATE_STORE_TIME = 185 * SECOND;

bool is_auditing;

/* ---- Reads that could come next. Here, a node is an index of `etcd_view`. */

/* The version of a key that a node has now, and after a power cut. */
enum { AS_IT_IS, AFTER_POWER_CUT, STATES };

static struct stamp version_at(int node, int key, int state) {
    const struct machine *m = etcd_view.machines[node];
    bool has_index = m->state == RUNNING && m->server->epoch() != 0 &&
                     !m->disk.has_lost_journal;

    if (state == AS_IT_IS && has_index)
        return m->server->holding(key_names[key]).version;
    return version_parse(disk_find(etcd_view.ids[node], key)->version);
}

/* Return the PUT with a version, or null for a tombstone or for no record. */
static struct operation *put_with(int key, struct stamp version) {
    const struct write *w = write_find(key, version);

    return w != nullptr ? w->put : nullptr;
}

/* Return true if a node would offer its record of a key to the others. It would
 * first drop a partition that it knows to have moved away. */
static bool keeps_partition(int node, int key) {
    const struct machine *m = etcd_view.machines[node];

    return m->server->holding(key_names[key]).is_replica;
}

/* Fail if a read could end with a version, and would then be wrong. */
static void check_read(int key, struct stamp version, int state) {
    struct sets sets = view_sets(&etcd_view, partition_of_key(key));
    struct operation *put = put_with(key, version);
    const char *when = state == AS_IT_IS ? "now" : "after a power cut";
    unsigned nodes = 0;

    for (int node = 0; etcd_view.names[node] != '\0'; node++)
        if (!is_older(version, version_at(node, key, state)))
            nodes |= 1u << etcd_view.slots[node];
    nodes &= sets.old_set | sets.new_set;
    if (!is_quorum(nodes, sets) || history_allows_read(key, put))
        return;
    if (put == nullptr)
        fail("%s, a read that hears%s would find no %s", when, names_of(nodes),
             key_names[key]);
    fail("%s, a read that hears%s would return %s=%s", when, names_of(nodes),
         key_names[key], put->value);
}

/* Try each version of a key that some replica has. */
static void check_key(int key, int state) {
    struct sets sets = view_sets(&etcd_view, partition_of_key(key));

    FOR_EACH_REPLICA(node, sets.old_set | sets.new_set) {
        struct stamp version = version_at(node, key, state);

        if (version.time == 0 || keeps_partition(node, key))
            check_read(key, version, state);
    }
}

void audit_check(void) {
    for (int key = 0; key < KEYS && is_auditing; key++)
        for (int state = 0; state < STATES && writes[key] != nullptr; state++)
            check_key(key, state);
}

/* ---- The promises of a replica. */

void audit_on_promise(const char *name, struct stamp version) {
    const struct machine *m = this_machine;
    const struct stored *stored = disk_stored(&m->disk, key_number(name[0]));

    if (is_auditing && is_older(version_parse(stored->version), version))
        fail("%c sends a HAVE of a record of %s that a power cut would destroy",
             m->name, name);
}

void audit_on_step_back(const char *name) {
    if (is_auditing)
        fail("%c replaces its record of %s by an older one", this_machine->name,
             name);
}

/* ---- Forgetting. */

/* When a tombstone last replaced a value on some node. */
static struct replacement {
    struct stamp tombstone;
    int64_t time;
} replacements[KEYS];

void audit_on_delete(const char *name, struct stamp tombstone) {
    replacements[key_number(name[0])] = (struct replacement){tombstone, now};
}

/* Check that no older value can come back to a node that drops a tombstone. */
void audit_on_forgetting(const char *name, struct stamp tombstone,
                         bool has_copied_value) {
    const struct machine *m = this_machine;
    int key = key_number(name[0]);
    int64_t age = now - replacements[key].time;

    if (!is_auditing)
        return;
    for (int node = 0; etcd_view.names[node] != '\0'; node++) {
        struct stamp version = version_at(node, key, AFTER_POWER_CUT);
        const struct operation *put = put_with(key, version);
        bool has_vote =
            (etcd_view.lost[node] >> partition_of_key(key) & 1) == 0;

        if (put != nullptr && is_older(version, tombstone) && has_vote &&
            keeps_partition(node, key) && !etcd_view.is_leaving[node])
            fail("%c drops the tombstone, but %c could bring %s=%s back",
                 m->name, etcd_view.names[node], name, put->value);
    }
    if (has_copied_value)
        fail("%c drops the tombstone, but its new file has a value of %s",
             m->name, name);

    /* The node's clock may have been set forward in that time. */
    if (is_same_stamp(replacements[key].tombstone, tombstone) &&
        age + m->skew < LATE_STORE_TIME)
        fail("%c drops the tombstone, but a replica had a value of %s only "
             "%.0f s ago, and a STORE of that may still come",
             m->name, name, seconds(age));
}

/* ---- Full disks. */

/* A coordinator that does not know of a full disk lets a write fail halfway. */
void audit_on_have(bool says_full, bool is_full, bool lacks_record) {
    char name = this_machine->name;

    if (!is_auditing || says_full)
        return;
    if (is_full)
        fail("the disk of %c is full, but its HAVE does not say so", name);
    if (lacks_record)
        fail("%c has not kept a newer record, and its HAVE does not say that "
             "it had no room",
             name);
}
