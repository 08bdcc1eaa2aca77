/*
 * Concurrent clients that use a cluster while a test disturbs it.
 *
 * The clients read, write, delete and compare-and-swap a few shared keys
 * through all nodes. They also create keys that are written only once, so that
 * a later write cannot hide a lost one. workload_finish() checks two things:
 *
 *   1. The history of all operations is linearizable.
 *   2. Every request to a healthy node got a prompt and definite response. The
 *      only exception is 504 for a write whose leader failed unexpectedly.
 *
 * A test therefore announces which nodes it is about to disturb:
 *
 *   workload_start();
 *   workload_expect_failure(node_bit(NODE1));
 *   node_kill(NODE1);
 *   node_start(NODE1);
 *   workload_wait_recovery();
 *   workload_finish();
 */

#ifndef TEST_WORKLOAD_H
#define TEST_WORKLOAD_H

#include "cluster.h"
#include "history.h"

enum {
    WORKER_COUNT = 8,
    SHARED_KEYS = 6, /* Keys with higher numbers are written only once. */

    /* The longest that a request to a healthy node may take. */
    MAX_LATENCY_MS = 3000,
    MAX_SANITIZED_LATENCY_MS = 4500,

    /* For how long after a failure a new write may still get 504. */
    FAILOVER_WINDOW_MS = 3500,

    LARGE_PADDING_BYTES = 300000, /* More than one chunk. */
    MAX_VALUE_BYTES = LARGE_PADDING_BYTES + 32,
    MAX_TARGET = 64,
    MAX_ETAG = 64
};

/* One client thread. */
struct worker {
    pthread_t thread;
    unsigned id;
    uint64_t random;
    int node; /* The node that `client` is connected to. */
    struct client client;
    unsigned shared_key; /* The shared key that it is working on. */

    /* The value that it last saw in each shared key, or 0, and its ETag. */
    uint64_t known_values[SHARED_KEYS];
    char known_etags[SHARED_KEYS][MAX_ETAG];

    char body[MAX_VALUE_BYTES];
};

/* What the test has told the workload about a node. */
struct node_health {
    bool is_disturbed;
    unsigned disturbance_count; /* Reveals one that came and went. */
};

static struct workload {
    struct worker workers[WORKER_COUNT];
    struct history *history; /* NULL if no workload has been started. */
    long latency_limit_ms;
    atomic_bool is_stopping;
    atomic_uint key_count;
    atomic_ulong last_value;
    atomic_size_t response_count;

    /* The remaining fields are protected by workload_lock. */
    bool is_target[MAX_NODES]; /* Workers send requests to this node. */
    struct node_health health[MAX_NODES];
    long failover_until;
    bool has_failed_leader[SHARED_KEYS];
    size_t update_count; /* Successful writes and deletes. */
    size_t unknown_count;
    long slowest_ms;
    size_t error_count;
    char first_error[400];
} workload;

static pthread_mutex_t workload_lock = PTHREAD_MUTEX_INITIALIZER;

/* Each workload has its own keys, because a history starts with absent keys. */
static unsigned workload_id;

static const char *const history_methods[] = {
    [HISTORY_READ] = "GET",
    [HISTORY_WRITE] = "PUT",
    [HISTORY_DELETE] = "DELETE",
};

/* ---- Keys and values */

static inline void workload_format_target(char *target, unsigned key) {
    snprintf(target, MAX_TARGET, "/workload%u/%u", workload_id, key);
}

/* Write the body that stands for a value: the number, and padding whose length
 * depends on the number. Return the body's length. */
static inline size_t value_encode(uint64_t value, char *body) {
    enum { LARGE_VALUE_INTERVAL = 64, SMALL_PADDING_LIMIT = 500 };
    size_t len = (size_t)sprintf(body, "%" PRIu64 " ", value);
    size_t padding = (size_t)(value % SMALL_PADDING_LIMIT);

    if (value % LARGE_VALUE_INTERVAL == 0)
        padding = LARGE_PADDING_BYTES;
    memset(body + len, 'x', padding);
    return len + padding;
}

/* Return the value in the response to a read, or 0 if there is none. A corrupt
 * body yields a value that is never written, which the checker rejects. */
static inline uint64_t value_decode(const struct client *c) {
    if (c->status != 200)
        return 0;

    uint64_t value = strtoull(c->body, NULL, 10);
    char *expected = realloc_or_abort(NULL, MAX_VALUE_BYTES);
    size_t len = value_encode(value, expected);
    bool is_intact = c->body_len == len && memcmp(c->body, expected, len) == 0;

    free(expected);
    return is_intact ? value : UINT64_MAX;
}

/* ---- Recording operations */

static inline uint64_t now_us(void) {
    struct timespec now;

    clock_gettime(CLOCK_MONOTONIC, &now);
    return (uint64_t)now.tv_sec * 1000000 + (uint64_t)now.tv_nsec / 1000;
}

static inline bool status_is_success(int status) {
    return status >= 200 && status < 300;
}

static inline enum history_outcome status_outcome(int status) {
    if (status_is_success(status) || status == 404 || status == 412)
        return HISTORY_OK;
    if (status == 503 || (status >= 400 && status < 500))
        return HISTORY_FAILED;
    return HISTORY_UNKNOWN;
}

/* Send an operation's request and record it in the history. If it is a read,
 * set `op->value` to the result. */
static inline void workload_execute(struct client *c, struct history_op *op,
                                    const char *headers, const char *body,
                                    size_t body_len) {
    char target[MAX_TARGET];

    workload_format_target(target, op->key);
    op->begin = now_us();
    size_t index = history_begin(workload.history, op);
    client_request(c, history_methods[op->kind], target, headers, body,
                   body_len);
    if (op->kind == HISTORY_READ)
        op->value = value_decode(c);
    history_at(workload.history, index)->existed = c->status == 204;
    history_end(workload.history, index, status_outcome(c->status), op->value,
                c->status == 412, now_us());
}

/* Count an unacceptable response, and describe it if it is the first. The
 * caller holds the lock, unless the workers have stopped. */
static inline void workload_add_error(int node, const struct history_op *op,
                                      const struct client *c, long latency_ms) {
    workload.error_count++;
    if (workload.error_count > 1)
        return;
    snprintf(workload.first_error, sizeof workload.first_error,
             "%s of key %u on %s returned %d after %ld ms: %.200s",
             history_methods[op->kind], op->key, nodes[node]->name, c->status,
             latency_ms, c->status > 0 ? c->body : "");
}

/* ---- Workers */

static inline unsigned worker_random(struct worker *w, unsigned limit) {
    return (unsigned)(random_next(&w->random) % limit);
}

static inline bool worker_one_in(struct worker *w, unsigned n) {
    return worker_random(w, n) == 0;
}

/* Only a few workers use disturbed nodes. Those may block for seconds, and the
 * other workers keep the healthy nodes busy meanwhile. */
static inline bool worker_may_use(const struct worker *w, int node) {
    enum { WORKERS_ON_DISTURBED_NODES = 2 };

    if (!workload.is_target[node])
        return false;
    if (workload.health[node].is_disturbed)
        return w->id < WORKERS_ON_DISTURBED_NODES;
    return true;
}

static inline void worker_choose_node(struct worker *w) {
    pthread_mutex_lock(&workload_lock);
    do {
        w->node = (int)worker_random(w, MAX_NODES);
    } while (!worker_may_use(w, w->node));
    pthread_mutex_unlock(&workload_lock);
    client_free(&w->client);
    w->client = client_make(nodes[w->node]->port);
}

static inline enum history_kind worker_choose_kind(struct worker *w) {
    enum { READ_PERCENT = 40, WRITE_PERCENT = 45 }; /* The rest are deletes. */
    unsigned percentile = worker_random(w, 100);

    if (percentile < READ_PERCENT)
        return HISTORY_READ;
    if (percentile < READ_PERCENT + WRITE_PERCENT)
        return HISTORY_WRITE;
    return HISTORY_DELETE;
}

static inline struct history_op worker_choose_op(struct worker *w) {
    /* Each of these happens once in so many opportunities. */
    enum { SWITCH_KEY = 3, WRITE_NEW_KEY = 18, USE_PRECONDITION = 2 };
    struct history_op op = {.client = w->id, .kind = worker_choose_kind(w)};

    if (worker_one_in(w, SWITCH_KEY))
        w->shared_key = worker_random(w, SHARED_KEYS);
    op.key = w->shared_key;
    if (op.kind == HISTORY_READ)
        return op;

    if (op.kind == HISTORY_WRITE) {
        op.value = ++workload.last_value;
        if (worker_one_in(w, WRITE_NEW_KEY)) {
            op.key = workload.key_count++;
            return op;
        }
    }
    if (worker_one_in(w, USE_PRECONDITION)) {
        /* Deleting a key on the condition that it is absent makes no sense. */
        op.expected = w->known_values[op.key];
        op.conditional = op.expected != 0 || op.kind == HISTORY_WRITE;
    }
    return op;
}

/* Remember what a response revealed about a key, for later preconditions. */
static inline void worker_learn(struct worker *w, const struct history_op *op) {
    const struct client *c = &w->client;
    bool reveals_value = status_is_success(c->status) || c->status == 404;

    if (op->key >= SHARED_KEYS || !reveals_value)
        return;
    bool has_etag = client_header(c, "ETag", w->known_etags[op->key], MAX_ETAG);
    w->known_values[op->key] = has_etag ? op->value : 0;
}

static inline void worker_execute(struct worker *w, struct history_op *op) {
    char precondition[2 * MAX_ETAG] = "";
    const char *body = NULL;
    size_t body_len = 0;

    if (op->conditional && op->expected == 0)
        strcpy(precondition, "If-None-Match: *\r\n");
    else if (op->conditional)
        snprintf(precondition, sizeof precondition, "If-Match: %s\r\n",
                 w->known_etags[op->key]);
    if (op->kind == HISTORY_WRITE) {
        body = w->body;
        body_len = value_encode(op->value, w->body);
    }
    workload_execute(&w->client, op, precondition, body, body_len);
    worker_learn(w, op);
}

/* Return true if an operation may end with 504 because its leader failed. We
 * only look up the leaders of the shared keys. The caller holds the lock. */
static inline bool workload_excuses_504(const struct history_op *op,
                                        long started_at) {
    if (op->kind == HISTORY_READ || started_at >= workload.failover_until)
        return false;
    return op->key >= SHARED_KEYS || workload.has_failed_leader[op->key];
}

/* Update the statistics, and count an error if a node that was healthy for the
 * whole request failed it or was slow. The caller holds the lock. */
static inline void worker_assess(const struct worker *w,
                                 const struct history_op *op, long started_at,
                                 struct node_health health_at_start) {
    int status = w->client.status;
    long latency_ms = now_ms() - started_at;

    workload.response_count++;
    if (op->kind != HISTORY_READ && status_is_success(status))
        workload.update_count++;
    if (status == 504)
        workload.unknown_count++;

    unsigned disturbances = workload.health[w->node].disturbance_count;
    if (health_at_start.is_disturbed ||
        health_at_start.disturbance_count != disturbances)
        return;

    if (latency_ms > workload.slowest_ms)
        workload.slowest_ms = latency_ms;
    bool is_excused = status == 504 && workload_excuses_504(op, started_at);
    bool has_failed = status_outcome(status) != HISTORY_OK && !is_excused;
    if (has_failed || latency_ms > workload.latency_limit_ms)
        workload_add_error(w->node, op, &w->client, latency_ms);
}

static inline void worker_step(struct worker *w) {
    struct history_op op = worker_choose_op(w);
    long started_at = now_ms();

    pthread_mutex_lock(&workload_lock);
    struct node_health health = workload.health[w->node];
    pthread_mutex_unlock(&workload_lock);

    /* A request that was never sent does not belong in the history. */
    w->client.status = RESPONSE_FAILED;
    bool is_connected = w->client.fd >= 0 || client_connect(&w->client);
    if (is_connected)
        worker_execute(w, &op);

    pthread_mutex_lock(&workload_lock);
    worker_assess(w, &op, started_at, health);
    pthread_mutex_unlock(&workload_lock);
}

static inline void *worker_main(void *arg) {
    enum { MEAN_REQUESTS_PER_NODE = 16, THINK_TIME_MS = 1 };
    struct worker *w = arg;

    worker_choose_node(w);
    while (!workload.is_stopping) {
        worker_step(w);
        bool has_failed = w->client.status == RESPONSE_FAILED;
        if (has_failed || worker_one_in(w, MEAN_REQUESTS_PER_NODE))
            worker_choose_node(w);
        sleep_ms(THINK_TIME_MS);
    }
    client_free(&w->client);
    return NULL;
}

/* ---- Running a workload */

/* Start sending requests to the nodes that are running. */
static inline void workload_start(void) {
    memset(&workload, 0, sizeof workload);
    workload_id++;
    workload.key_count = SHARED_KEYS;
    workload.latency_limit_ms =
        binary_is_sanitized() ? MAX_SANITIZED_LATENCY_MS : MAX_LATENCY_MS;
    for (int node = 0; node < MAX_NODES; node++)
        workload.is_target[node] = node_is_running(node);

    workload.history = history_new();
    for (unsigned id = 0; id < WORKER_COUNT; id++) {
        struct worker *w = &workload.workers[id];

        w->id = id;
        w->random = random_next(&sandbox.random);
        w->client = client_make(0);
        if (pthread_create(&w->thread, NULL, worker_main, w) != 0)
            abort();
    }
}

/* Choose whether workers may connect to a node from now on. */
static inline void workload_set_target(int node, bool is_target) {
    pthread_mutex_lock(&workload_lock);
    workload.is_target[node] = is_target;
    pthread_mutex_unlock(&workload_lock);
}

/* Wait until the workers have completed `count` more requests. */
static inline void workload_run(size_t count) {
    size_t goal = workload.response_count + count;

    wait_until(workload.response_count >= goal, TIMEOUT_MS,
               "the workload is not making progress");
}

/* Announce that requests to a set of nodes may fail from now on. The clients of
 * the other nodes must not notice anything. */
static inline void workload_expect_shutdown(unsigned node_set) {
    pthread_mutex_lock(&workload_lock);
    for (int node = 0; node < MAX_NODES; node++) {
        if (node_set & node_bit(node)) {
            workload.health[node].is_disturbed = true;
            workload.health[node].disturbance_count++;
        }
    }
    workload.failover_until = 0;
    pthread_mutex_unlock(&workload_lock);
}

/* Return true if a node in `node_set` leads a key's partition, according to the
 * first node outside the set. */
static inline bool workload_key_is_led_by(unsigned key, unsigned node_set) {
    char key_target[MAX_TARGET], target[2 * MAX_TARGET];
    int observer = 0;

    while (node_set & node_bit(observer))
        observer++;
    workload_format_target(key_target, key);
    snprintf(target, sizeof target, "/_nodes%s", key_target);

    struct client c = client_make(nodes[observer]->port);
    int status = client_request_text(&c, "GET", target, NULL);
    check(status == 200, "GET %s: %d", target, status);
    int leader_port = (int)number_after(c.body, RELAY_HOST);
    client_free(&c);

    for (int node = 0; node < MAX_NODES; node++) {
        if ((node_set & node_bit(node)) && nodes[node]->port == leader_port)
            return true;
    }
    return false;
}

/* Like workload_expect_shutdown(), but the nodes get no chance to transfer
 * leadership, so the writes that they lead may end with 504 on any node. */
static inline void workload_expect_failure(unsigned node_set) {
    bool has_failed_leader[SHARED_KEYS];

    for (unsigned key = 0; key < SHARED_KEYS; key++)
        has_failed_leader[key] = workload_key_is_led_by(key, node_set);
    workload_expect_shutdown(node_set);

    pthread_mutex_lock(&workload_lock);
    memcpy(workload.has_failed_leader, has_failed_leader,
           sizeof has_failed_leader);
    workload.failover_until = now_ms() + FAILOVER_WINDOW_MS;
    pthread_mutex_unlock(&workload_lock);
}

/* Wait until the cluster is stable. From then on, every node must serve. */
static inline void workload_wait_recovery(void) {
    cluster_wait_stable();
    pthread_mutex_lock(&workload_lock);
    for (int node = 0; node < MAX_NODES; node++)
        workload.health[node].is_disturbed = false;
    pthread_mutex_unlock(&workload_lock);
}

/* ---- Finishing a workload */

static inline void workload_stop_workers(void) {
    if (workload.is_stopping)
        return;
    workload.is_stopping = true;
    for (int id = 0; id < WORKER_COUNT; id++)
        pthread_join(workload.workers[id].thread, NULL);
}

/* Add a node's final values to the history. Every node reads the shared keys
 * and a third of the other keys. */
static inline void workload_read_back(int node) {
    struct client c = client_make(nodes[node]->port);

    for (unsigned key = 0; key < workload.key_count; key++) {
        struct history_op op = {
            .kind = HISTORY_READ, .client = WORKER_COUNT, .key = key};
        bool is_assigned = (key + (unsigned)node) % INITIAL_NODES == 0;
        long started_at = now_ms();

        if (key >= SHARED_KEYS && !is_assigned)
            continue;
        workload_execute(&c, &op, NULL, NULL, 0);
        if (status_outcome(c.status) != HISTORY_OK)
            workload_add_error(node, &op, &c, now_ms() - started_at);
    }
    client_free(&c);
}

/* A cmocka teardown function that stops the workload of a failed test. */
static inline int workload_teardown(void **state) {
    (void)state;
    network_unblock();
    if (workload.history == NULL)
        return 0;
    workload_stop_workers();
    history_free(workload.history);
    workload.history = NULL;
    return 0;
}

/* Stop the workers and check everything that they observed. */
static inline void workload_finish(void) {
    enum { MIN_UPDATE_PERCENT = 10 };

    workload_stop_workers();
    for (int node = 0; node < MAX_NODES; node++) {
        if (workload.is_target[node])
            workload_read_back(node);
    }
    size_t responses = workload.response_count;
    print_step(
        "%zu requests, %zu updates, %zu with 504; the slowest took %ld ms",
        responses, workload.update_count, workload.unknown_count,
        workload.slowest_ms);

    const char *violation = history_check(workload.history);
    if (violation != NULL)
        history_print_error(workload.history);
    check(violation == NULL, "%s", violation);
    check(workload.error_count == 0, "%zu requests failed; the first: %s",
          workload.error_count, workload.first_error);
    check(workload.update_count > responses * MIN_UPDATE_PERCENT / 100,
          "too few updates succeeded for the history to mean anything");
    workload_teardown(NULL);
}

/* Entries in cmocka's list of tests, for the two kinds of cluster. */
#define sidecar_cluster_test(function)                               \
    cmocka_unit_test_setup_teardown(function, sidecar_cluster_setup, \
                                    workload_teardown)
#define external_etcd_test(function)                                       \
    cmocka_unit_test_setup_teardown(function, external_etcd_cluster_setup, \
                                    workload_teardown)

#endif
