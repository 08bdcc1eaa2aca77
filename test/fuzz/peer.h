/*
 * peer.h - Another member of the cluster sends the input on its data link.
 *
 * The node has the roles that SAMPLE_SETS describes. Its clients have sent
 * requests, some of which it forwards to that peer.
 */

#define FIRST_VERSION  (((uint64_t)FIRST_VIEW << COUNTER_BITS) + 1)
#define MESSAGE_ID_MAX 12 /* In a seed, no REQUEST has a higher id. */

enum { LED_BY_NODE, LED_BY_PEER, COPIED_TO_PEER, COPIED_TO_NODE };

static void peer_start_node(void) {
    start_cluster_node(START_EXTERNAL);
    run_ticks(1);
    etcd_respond_with_view(
        sample_view(FIRST_VIEW, GENERATION_EXTERNAL, "Ready", SAMPLE_SETS));
    if (my_slot == NO_SLOT)
        fuzz_fail("the node has not adopted the sample view");
}

/* Send a request for some key in a partition. */
static void peer_send_request(const char *method, unsigned partition_id) {
    for (unsigned i = 0;; i++) {
        char path[16];

        snprintf(path, sizeof path, "/%u", i);
        struct hash hash = key_hash(slice_of(path + 1));
        if (ring_partition(hash.primary, PARTITION_COUNT) == partition_id) {
            send_request(method, path);
            return;
        }
    }
}

/* Return the length of the first message, as its header gives it. */
static size_t peer_message_len(struct slice input) {
    if (input.len < MESSAGE_HEADER_SIZE)
        return input.len;
    return MESSAGE_HEADER_SIZE + (size_t)get32(input.data);
}

/* Start the node, let its clients send requests, and return the peer's link. */
static int peer_prepare_node(void) {
    peer_start_node();
    int link = accept_connection(CONN_LINK_INBOUND);

    peer_send_request("PUT", LED_BY_NODE);
    peer_send_request("PUT", LED_BY_PEER);
    peer_send_request("GET", LED_BY_PEER);
    peer_send_request("GET", COPIED_TO_NODE);
    send_request("GET", "/?list&limit=2");
    return link;
}

/* Deliver one message per tick. */
static void peer_deliver(int link, struct slice input) {
    while (input.len > 0 && find_connection(link) != NULL) {
        deliver(link, take(&input, peer_message_len(input)));
        run_ticks(1);
    }
}

static void peer_send_input(struct slice input) {
    int link = peer_prepare_node();

    /* A peer can send a view in which this node has been removed. And peers are
     * trusted, so a well-formed message that violates the protocol may fail an
     * assertion. */
    machine.may_exit = true;
    machine.may_fail_assertion = true;
    peer_deliver(link, input);
    deliver_end(link);
    exercise_view();
}

static void peer_fuzz(struct slice input) {
    run_process(peer_send_input, input);
}

/* ---- Seeds. Each one is a short conversation with a peer that behaves. */

static uint64_t seed_time; /* The node's clock when an input begins. */

/* Append a message. `id` is its stream's id, request id or view number. */
static void peer_add(struct buf *seed, enum message_type type,
                     unsigned partition_id, uint64_t id,
                     const uint64_t args[MESSAGE_ARGS], struct slice body) {
    uint8_t *header = buf_extend(seed, MESSAGE_HEADER_SIZE);

    put_bytes(header, body.len, 4);
    header[4] = (uint8_t)type;
    header[5] = PEER_PROTOCOL;
    put_bytes(header + 6, partition_id, 2);
    put64(header + 8, id);
    for (int i = 0; i < MESSAGE_ARGS; i++)
        put64(header + 16 + 8 * i, args[i]);
    buf_add_slice(seed, body);
}

#define ARGS(...) ((const uint64_t[MESSAGE_ARGS]){__VA_ARGS__})

/* The id of each partition's stream. We choose it where we send the FETCH, and
 * peer_learn_stream_ids() finds the others. */
static uint64_t stream_ids[PARTITION_COUNT] = {
    [LED_BY_NODE] = 1, [COPIED_TO_PEER] = 2};

/* Append a replication message that is about one version. */
static void peer_add_version(struct buf *seed, enum message_type type,
                             unsigned partition_id, uint64_t version) {
    uint64_t first_argument = type == MESSAGE_FETCH ? FIRST_VIEW : version;

    peer_add(seed, type, partition_id, stream_ids[partition_id],
             ARGS(first_argument, version), empty_slice);
}

/* Return the messages that open the link and grant a lease. */
static struct buf peer_greeting(void) {
    struct buf seed = {0};

    peer_add(&seed, MESSAGE_HELLO, 0, FIRST_VIEW,
             ARGS(PEER_ID, self.incarnation, cluster_token()), empty_slice);
    peer_add(&seed, MESSAGE_HEARTBEAT_REPLY, 0, 0,
             ARGS(seed_time, FIRST_VIEW, true), empty_slice);
    return seed;
}

/* Append the messages that activate the epochs. */
static void peer_add_activation(struct buf *seed) {
    peer_add_version(seed, MESSAGE_FETCH, LED_BY_NODE, 0);
    peer_add_version(seed, MESSAGE_ACK, LED_BY_NODE, 0);
    peer_add_version(seed, MESSAGE_RESYNC, LED_BY_PEER, 0);
    peer_add_version(seed, MESSAGE_COMMIT, LED_BY_PEER, 0);
}

static struct buf peer_begin_seed(void) {
    struct buf seed = peer_greeting();

    peer_add_activation(&seed);
    return seed;
}

/* Play the beginning of every seed to a node, and note the ids of its FETCHes.
 * Fail if the seeds have stopped speaking the protocol. */
static void peer_learn_stream_ids(void) {
    int link = peer_prepare_node();
    struct buf activation = {0};

    seed_time = machine.now_ms;
    struct buf greeting = peer_greeting();
    peer_deliver(link, buf_slice(&greeting));
    stream_ids[LED_BY_PEER] = partitions[LED_BY_PEER].follower.stream.id;
    stream_ids[COPIED_TO_NODE] = partitions[COPIED_TO_NODE].follower.stream.id;

    peer_add_activation(&activation);
    peer_deliver(link, buf_slice(&activation));
    if (!partition_can_serve(&partitions[LED_BY_NODE]) ||
        !partition_can_serve(&partitions[LED_BY_PEER]))
        fuzz_fail("the seeds do not activate the partitions");
}

static void peer_add_append(struct buf *seed, struct record *record) {
    struct buf body = {0};

    record_encode(&body, record);
    peer_add(seed, MESSAGE_APPEND, LED_BY_PEER, stream_ids[LED_BY_PEER],
             ARGS(0), buf_slice(&body));
    peer_add_version(seed, MESSAGE_COMMIT, LED_BY_PEER, record->version);
}

/* Forward a write and a read of the record's key. */
static void peer_add_write(struct buf *seed, struct record *record) {
    struct hash hash = index_hash(LED_BY_NODE, record->key);
    struct buf body = {0};

    buf_add_text(&body, "\n\"1\"\n5\n"); /* If-Match, If-None-Match and TTL. */
    record_encode(&body, record);
    peer_add(seed, MESSAGE_WATCH, LED_BY_NODE, 1000,
             ARGS(hash.primary, hash.extra), empty_slice);
    peer_add(seed, MESSAGE_REQUEST, LED_BY_NODE, 1,
             ARGS(REQUEST_WRITE, hash.primary, hash.extra), buf_slice(&body));
    peer_add_version(seed, MESSAGE_ACK, LED_BY_NODE, record->version);
    peer_add(seed, MESSAGE_REQUEST, LED_BY_NODE, 2,
             ARGS(REQUEST_READ, hash.primary, hash.extra), empty_slice);
}

/* Give the same result to each of the requests that have been forwarded. */
static void peer_add_results(struct buf *seed, enum outcome outcome,
                             struct slice body) {
    for (uint64_t id = 1; id <= MESSAGE_ID_MAX; id++)
        peer_add(seed, MESSAGE_RESULT, 0, id, ARGS(outcome), body);
}

static void peer_add_record_results(struct buf *seed, struct record *record) {
    struct buf body = {0};

    record_encode(&body, record);
    *seed = peer_begin_seed();
    peer_add_results(seed, OUTCOME_FOUND, buf_slice(&body));

    /* If the record is a manifest, the node goes on to request a chunk. */
    peer_add_results(seed, OUTCOME_FOUND, buf_slice(&body));
}

static void peer_add_seeds(struct slice unused) {
    struct buf seed;

    (void)unused;
    peer_learn_stream_ids();
    seed = peer_begin_seed();
    add_sample_records(&seed, FIRST_VERSION, peer_add_append);
    peer_add_version(&seed, MESSAGE_CONTINUE, LED_BY_PEER, 0);
    add_seed(&seed);

    /* The first version has gone to the write of the node's own client. */
    seed = peer_begin_seed();
    add_sample_records(&seed, FIRST_VERSION + 1, peer_add_write);
    peer_add(&seed, MESSAGE_REQUEST, LED_BY_NODE, 3, ARGS(REQUEST_LISTING),
             empty_slice);
    add_seed(&seed);

    add_sample_records(&seed, FIRST_VERSION, peer_add_record_results);
    seed = peer_begin_seed();
    peer_add_results(&seed, OUTCOME_DISK_FULL, empty_slice);
    add_seed(&seed);

    seed = peer_begin_seed();
    peer_add_version(&seed, MESSAGE_FETCH, COPIED_TO_PEER, 0);
    peer_add_version(&seed, MESSAGE_ACK, COPIED_TO_PEER, 0);
    peer_add_version(&seed, MESSAGE_RESYNC, COPIED_TO_NODE, 0);
    peer_add(&seed, MESSAGE_HEARTBEAT, 0, 0, ARGS(seed_time, FIRST_VIEW),
             empty_slice);
    peer_add(&seed, MESSAGE_REPORT, 0, 0,
             ARGS(REPORT_DISK_FULL | REPORT_STOPPING, 1, 100), empty_slice);
    peer_add_version(&seed, MESSAGE_SYNC, LED_BY_PEER, 0);
    peer_add_version(&seed, MESSAGE_SYNCED, LED_BY_NODE, 0);
    peer_add_version(&seed, MESSAGE_WAKE, LED_BY_PEER, 0);
    peer_add(&seed, MESSAGE_VIEW, 0, FIRST_VIEW + 1, ARGS(0),
             sample_view(FIRST_VIEW + 1, GENERATION_EXTERNAL, "Ready",
                         "11 1 0\n10 1 0\n10 0\n10 1\n"));
    add_seed(&seed);
}
