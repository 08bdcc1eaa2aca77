/*
 * server_state.h - Saving and restoring the server's global variables.
 *
 * The simulation runs several nodes in one process, and the unit tests and the
 * fuzzer run one after another. Include this file after estoraje.c.
 */

/* Every variable that belongs to one node. `make check-size` fails if one is
 * missing from both lists. */
/* clang-format off */
#define SERVER_VARIABLES(X) \
    X(flags) \
    X(secret) \
    X(sync_always) \
    X(is_clustered) \
    X(is_founder) \
    X(random_fd) \
    X(now) \
    X(runtime) \
    X(self) \
    X(cluster) \
    X(identity) \
    X(current_view) \
    X(my_slot) \
    X(member_since) \
    X(has_been_ready) \
    X(ring) \
    X(peers) \
    X(next_rejection_warning_at) \
    X(untracked_leases_until) \
    X(partitions) \
    X(leases) \
    X(logs) \
    X(partition_timers) \
    X(watches) \
    X(partition_count) \
    X(last_message_id) \
    X(last_file_id) \
    X(disk) \
    X(directory_fd) \
    X(closing_file_count) \
    X(is_compaction_failing) \
    X(promote_after) \
    X(conns) \
    X(compaction) \
    X(planner) \
    X(proposal) \
    X(etcd) \
    X(sidecar) \
    X(workers) \
    X(requests) \
    X(loop) \
    X(log_cursor) \
    X(read_buffer) \
    X(write_buffer) \
    X(http_date)

/* These can be shared, because the protocol's behavior does not depend on what
 * another node has left in them. */
#define SHARED_VARIABLES(X) \
    X(is_stop_requested) \
    X(receive_buffer) \
    X(response_counts)
/* clang-format on */

/* A copy of one node's variables. */
struct node {
#define DECLARE(name) __typeof__(name) name;
    SERVER_VARIABLES(DECLARE)
};

static inline void server_state_save(struct node *saved) {
#define SAVE(name) memcpy(&saved->name, &name, sizeof name);
    SERVER_VARIABLES(SAVE)
}

static inline void server_state_load(const struct node *saved) {
#define LOAD(name) memcpy(&name, &saved->name, sizeof name);
    SERVER_VARIABLES(LOAD)
}

/* Give the variables the values that they have when a process starts. */
static inline void server_state_clear(void) {
#define CLEAR(name) memset(&name, 0, sizeof name);
    SERVER_VARIABLES(CLEAR)
}

/* Prepare for a unit test, which does not call node_start(). */
static inline void server_state_reset(void) {
    static struct peer no_peers[NODES_MAX + 1];
    static struct view no_proposal;
    static struct etcd_client no_etcd;

    server_state_clear();
    peers = memset(no_peers, 0, sizeof no_peers);
    proposal = memset(&no_proposal, 0, sizeof no_proposal);
    etcd = memset(&no_etcd, 0, sizeof no_etcd);
}

/* Make `partition` the node's only one, and return its log, which is empty and
 * has no file. */
static inline struct log *
server_state_set_partition(struct partition *partition) {
    static struct log log;

    log_init(&log, 0, "log");
    partition->log = &log.state;
    partitions = partition;
    partition_count = 1;
    logs = &log;
    return &log;
}

/* Empty the queue of a link, and return the outcome in the RESULT that was on
 * it, or OUTCOME_COUNT if there was none. */
static inline enum outcome server_state_sent_outcome(struct conn *link) {
    const size_t args_offset = MESSAGE_HEADER_SIZE - 8 * MESSAGE_ARGS;
    uint64_t outcome = OUTCOME_COUNT;

    if (link->out.len > 0)
        outcome = get64(link->out.data + args_offset);
    buf_free(&link->out);
    return (enum outcome)outcome;
}
