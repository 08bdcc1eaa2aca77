/*
 * peer.h - Another member of the cluster sends the input on its data link.
 *
 * The node has the roles that SAMPLE_SETS describes. Its clients have sent
 * requests, some of which it forwards to that peer.
 */

#define FIRST_VERSION      (((uint64_t)FIRST_VIEW << COUNTER_BITS) + 1)
#define FORWARDED_REQUESTS 5 /* Four from clients, and one for a chunk. */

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

static void peer_send_input(struct slice input) {
    peer_start_node();
    int link = accept_connection(CONN_LINK_INBOUND);

    peer_send_request("PUT", LED_BY_NODE);
    peer_send_request("PUT", LED_BY_PEER);
    peer_send_request("GET", LED_BY_PEER);
    peer_send_request("GET", COPIED_TO_NODE);
    send_request("GET", "/?list&limit=2");

    /* A peer can send a view in which this node has been removed. And peers are
     * trusted, so a well-formed message that violates the protocol may fail an
     * assertion. */
    machine.may_exit = true;
    machine.may_fail_assertion = true;
    while (input.len > 0 && find_connection(link) != NULL) {
        deliver(link, take(&input, peer_message_len(input)));
        run_ticks(1);
    }
    deliver_end(link);
    exercise_view();
}

static void peer_fuzz(struct slice input) {
    run_process(peer_send_input, input);
}

/* ---- Seeds. Each one is a short conversation with a peer that behaves. */

/* Append a message. `id` is its epoch, request id or view number. */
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

/* Append a replication message that is about one version. */
static void peer_add_version(struct buf *seed, enum message_type type,
                             unsigned partition_id, uint64_t version) {
    uint64_t synced_version = type == MESSAGE_RESYNC ? 0 : version;

    peer_add(seed, type, partition_id, FIRST_VIEW,
             ARGS(version, synced_version), empty_slice);
}

/* Return the messages that open the link, grant a lease and activate the
 * epochs. */
static struct buf peer_begin_seed(void) {
    static const uint8_t report[] = "0 0 0 0 0 1 100 ";
    struct buf seed = {0};

    peer_add(&seed, MESSAGE_HELLO, 0, FIRST_VIEW,
             ARGS(PEER_ID, self.incarnation, cluster_token()), empty_slice);
    peer_add(&seed, MESSAGE_HEARTBEAT_REPLY, 0, 0,
             ARGS(machine.now_ms, FIRST_VIEW, true),
             (struct slice){report, sizeof report});
    peer_add_version(&seed, MESSAGE_FETCH, LED_BY_NODE, 0);
    peer_add_version(&seed, MESSAGE_RESYNC, LED_BY_PEER, 0);
    peer_add_version(&seed, MESSAGE_COMMIT, LED_BY_PEER, 0);
    return seed;
}

static void peer_add_append(struct buf *seed, struct record *record) {
    struct buf body = {0};

    record_encode(&body, record);
    peer_add(seed, MESSAGE_APPEND, LED_BY_PEER, FIRST_VIEW, ARGS(0),
             buf_slice(&body));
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
static void peer_add_results(struct buf *seed, unsigned status,
                             struct slice body) {
    for (uint64_t id = 1; id <= FORWARDED_REQUESTS; id++)
        peer_add(seed, MESSAGE_RESULT, 0, id, ARGS(0, status), body);
}

static void peer_add_record_results(struct buf *seed, struct record *record) {
    struct buf body = {0};

    record_encode(&body, record);
    *seed = peer_begin_seed();
    peer_add_results(seed, 200, buf_slice(&body));

    /* If the record is a manifest, the node goes on to request a chunk. */
    peer_add_results(seed, 200, buf_slice(&body));
}

static void peer_add_seeds(struct slice unused) {
    struct buf seed;

    (void)unused;
    peer_start_node();
    seed = peer_begin_seed();
    add_sample_records(&seed, FIRST_VERSION, peer_add_append);
    peer_add_version(&seed, MESSAGE_CONTINUE, LED_BY_PEER, 0);
    add_seed(&seed);

    /* The first version has gone to the write of the node's own client. */
    seed = peer_begin_seed();
    add_sample_records(&seed, FIRST_VERSION + 1, peer_add_write);
    peer_add(&seed, MESSAGE_REQUEST, LED_BY_NODE, 3, ARGS(REQUEST_LIST, 0, 2),
             empty_slice);
    add_seed(&seed);

    add_sample_records(&seed, FIRST_VERSION, peer_add_record_results);
    seed = peer_begin_seed();
    peer_add_results(&seed, 507, slice_of("the disk is full"));
    add_seed(&seed);

    seed = peer_begin_seed();
    peer_add_version(&seed, MESSAGE_FETCH, COPIED_TO_PEER, 0);
    peer_add_version(&seed, MESSAGE_ACK, COPIED_TO_PEER, 0);
    peer_add_version(&seed, MESSAGE_RESYNC, COPIED_TO_NODE, 0);
    peer_add(&seed, MESSAGE_HEARTBEAT, 0, 0, ARGS(machine.now_ms, FIRST_VIEW),
             empty_slice);
    peer_add(&seed, MESSAGE_VIEW, 0, FIRST_VIEW + 1, ARGS(0),
             sample_view(FIRST_VIEW + 1, GENERATION_EXTERNAL, "Ready",
                         "11 1 0\n10 1 0\n10 0\n10 1\n"));
    add_seed(&seed);
}
