/*
 * etcd.h - Two targets that play the part of etcd.
 *
 * For the target "etcd", the input holds HTTP responses. For the target "view",
 * it holds views, which we wrap in responses, because a fuzzer makes little
 * progress through base64. In both cases the items are separated by form feeds,
 * and the first byte of the input chooses how the node is started.
 */

#define SEPARATOR       '\f'
#define PARTITION_COUNT 4
#define FIRST_VIEW      10

#define CALL_TICKS_MAX (2 * ETCD_POLL_MS / TICK_MS)

/* The peer's directory id and incarnation. The number is lower than the node's
 * incarnation, so the node waits for the peer to open the data link. */
#define PEER_ID 1

enum start_mode { START_EXTERNAL, START_JOIN, START_FOUNDER, START_MODES };

static void start_cluster_node(enum start_mode mode) {
    static const char *const node_flags[] = {
        [START_EXTERNAL] = "-etcd http://127.0.0.9:2379",
        [START_JOIN] = "-join http://127.0.0.9:8000",
        [START_FOUNDER] = "-initialCluster node1=http://127.0.0.1:2380"};

    start_node(node_flags[mode]);
}

/* Wait for the node's next call, and respond to it. */
static void etcd_respond(struct slice response) {
    for (int i = 0; i < CALL_TICKS_MAX && etcd->conn == NULL; i++)
        run_ticks(1);
    if (etcd->conn == NULL)
        return;
    int fd = etcd->conn->fd;
    deliver(fd, response);
    deliver_end(fd);
    run_ticks(1);
}

#define OK_HEADERS    "HTTP/1.0 200 OK\r\n\r\n"
#define URLS_RESPONSE OK_HEADERS "http://127.0.0.9:2379,http://[::1]:2379\n"
#define RESULT_BEGIN                                                          \
    OK_HEADERS "{\"header\":{\"revision\":\"2\"},\"responses\":[{\"response_" \
               "range\":{"

static void etcd_format_response(struct buf *out, struct slice view_text) {
    buf_add_text(out, RESULT_BEGIN "\"kvs\":[{\"value\":\"");
    base64_encode(out, view_text);
    buf_add_text(out, "\"}],\"count\":\"1\"}}]}");
}

static void etcd_respond_with_view(struct slice view_text) {
    struct buf response = {0};

    if (flags.join != NULL && etcd->seeds.count == 0)
        etcd_respond(slice_of(URLS_RESPONSE));
    etcd_format_response(&response, view_text);
    etcd_respond(buf_slice(&response));
}

/* In the four partitions, this node is the leader, a follower, the only replica
 * and a learner. */
#define SAMPLE_SETS "10 0 1\n10 1 0\n10 0\n10 1\n"

/* Return a view in which this node has slot 0. A peer has slot 1, unless
 * `peer_status` is NULL. Both nodes run etcd, unless etcd is external. */
static struct slice sample_view(unsigned number, unsigned generation,
                                const char *peer_status,
                                const char *replica_sets) {
    struct buf text = {0};
    bool runs_etcd = generation != GENERATION_EXTERNAL;

    buf_printf(&text, "estoraje %d %" PRIx64 " %" PRIx64 " 2 3 2 %d 0 %u %u\n",
               DISK_FORMAT, cluster.id, cluster.lineage, PARTITION_COUNT,
               generation, number);
    buf_printf(&text,
               "node 0 %" PRIx64 " %" PRIx64
               " node1 127.0.0.1 8000 9000 a Ready 2379 %d\n",
               self.directory_id, self.incarnation, runs_etcd);
    if (peer_status != NULL)
        buf_printf(&text,
                   "node 1 %x %x peer 127.0.0.2 8000 9000 b %s 2379 %d\n",
                   PEER_ID, PEER_ID, peer_status, runs_etcd);
    buf_add_text(&text, replica_sets);
    return buf_slice(&text);
}

/* Send requests that use the node's view in various ways. */
static void exercise_view(void) {
    for (size_t i = 0; i < ARRAY_LENGTH(page_table); i++) {
        char target[32];

        snprintf(target, sizeof target, "/%s", page_table[i].path);
        send_request("GET", target);
    }
    send_request("GET", "/_nodes/key");
    send_request("PUT", "/key");
    send_request("GET", "/?list");
    send_request("DELETE", "/_nodes/delete/peer");
    run_ticks(2);
}

/* A well-formed view can tell a node to exit, so that is not a failure. */
static void etcd_play(struct slice input, void (*play_item)(struct slice)) {
    struct slice item;

    if (input.len == 0)
        return;
    machine.may_exit = true;
    start_cluster_node(input.data[0] % START_MODES);
    input = slice_skip(input, 1);
    while (slice_next(&input, SEPARATOR, &item)) {
        play_item(item);
        exercise_view();
    }
    run_ticks(BOOT_GRACE_MS / TICK_MS);
}

static void etcd_play_responses(struct slice input) {
    etcd_play(input, etcd_respond);
}

static void etcd_play_views(struct slice input) {
    etcd_play(input, etcd_respond_with_view);
}

static void etcd_fuzz(struct slice input) {
    run_process(etcd_play_responses, input);
}

/* The second process starts from the view that the first one has saved. */
static void view_fuzz(struct slice input) {
    run_process(etcd_play_views, input);
    run_process(etcd_play_views, input);
}

/* ---- Seeds. */

/* Append the story of a cluster: the node joins, the two members get a new
 * etcd, and the peer leaves. `add` encodes each view. */
static void add_sample_views(struct buf *seed,
                             void (*add)(struct buf *, struct slice)) {
    const struct slice views[] = {
        sample_view(10, GENERATION_EXTERNAL, "Ready", SAMPLE_SETS),
        sample_view(11, 11, "Ready", SAMPLE_SETS),
        sample_view(12, 11, "Ready", SAMPLE_SETS),
        sample_view(13, 11, "Leaving", SAMPLE_SETS),
        sample_view(14, 14, NULL, "14 0\n14 0\n10 0\n14 0\n")};

    for (size_t i = 0; i < ARRAY_LENGTH(views); i++) {
        add(seed, views[i]);
        *buf_extend(seed, 1) = SEPARATOR;
        add_seed(seed);
    }
}

static struct buf seed_with_mode(enum start_mode mode) {
    struct buf seed = {0};

    *buf_extend(&seed, 1) = (uint8_t)mode;
    return seed;
}

static void view_add_seeds(struct slice unused) {
    (void)unused;
    start_cluster_node(START_JOIN);
    for (enum start_mode mode = 0; mode < START_MODES; mode++) {
        struct buf seed = seed_with_mode(mode);

        add_sample_views(&seed, buf_add_slice);
    }
}

static void etcd_add_seeds(struct slice unused) {
    (void)unused;
    start_cluster_node(START_JOIN);
    for (enum start_mode mode = 0; mode < START_MODES; mode++) {
        struct buf seed = seed_with_mode(mode);

        if (mode == START_JOIN)
            buf_add_text(&seed, URLS_RESPONSE "\f");
        buf_add_text(&seed, "HTTP/1.0 503 Service Unavailable\r\n\r\n"
                            "{\"message\":\"etcdserver: no leader\"}\f");
        buf_add_text(&seed, RESULT_BEGIN "}}]}\f");
        add_seed(&seed);
        add_sample_views(&seed, etcd_format_response);
    }
}
