/*
 * cluster.c - etcd, clusters and load. See cluster.h.
 *
 * The load is one client, which makes one request at a time and never writes
 * the same value twice. So the client knows what a read must return: the latest
 * value that it has written or read. The only exception is a write whose
 * outcome is unknown, which may take effect once, at any time. Clients that
 * race for a key are left to the simulation.
 */
#include "cluster.h"

#include <pthread.h>

#define ALL_NAMES "abcdefg"

/* ---- etcd */

struct etcd etcd;
const char *etcd_host = "127.0.0.1";

static void etcd_create(void) {
    etcd = (struct etcd){.port = port_reserve(), .peer_port = port_reserve()};
    etcd.flags = text("--name etcd --data-dir etcd"
                      " --initial-cluster etcd=http://127.0.0.1:%d"
                      " --initial-advertise-peer-urls http://127.0.0.1:%d",
                      etcd.peer_port, etcd.peer_port);
}

static bool etcd_is_healthy(void) {
    EXPECT(process_is_running(etcd.pid), "%s", "etcd has exited");
    return shell("curl -fso /dev/null 127.0.0.1:%d/health", etcd.port) == 0;
}

/* A short election lets etcd start sooner. */
void etcd_start(void) {
    char *url = text("http://%s:%d", etcd_host, etcd.port);

    etcd.pid = process_start(
        "exec etcd %s --listen-client-urls %s --advertise-client-urls %s"
        " --listen-peer-urls http://127.0.0.1:%d --heartbeat-interval 50"
        " --election-timeout 250 --logger zap --log-level error"
        " >>etcd.log 2>&1",
        etcd.flags, url, url, etcd.peer_port);
    WAIT_UNTIL(etcd_is_healthy());
}

void etcd_kill(void) {
    kill(etcd.pid, SIGKILL);
    process_wait(etcd.pid);
    etcd.pid = 0;
}

char *etcdctl(const char *arguments) {
    test_needs("etcdctl");
    return output("exec 2>etcdctl.log; etcdctl --endpoints 127.0.0.1:%d %s",
                  etcd.port, arguments);
}

char *etcd_view(void) {
    return etcdctl("get --print-value-only estoraje/view");
}

void etcd_fork_view(const char *script) {
    char *lines = output("sed '$d; %s' a/view", script);

    MUST("echo '%schecksum %08x' >forked", lines, checksum(lines));
    etcdctl("put estoraje/view <forked");
}

/* ---- The cluster */

struct node *a, *b, *c, *d, *e, *f, *g;

static void load_reset(void);

struct node *node_named(char name) {
    struct node *nodes[] = {a, b, c, d, e, f, g};

    return nodes[name - 'a'];
}

/* Return the names of the nodes that are running. */
static char *running_names(void) {
    char *names = text("%s", "");

    for (const char *name = ALL_NAMES; *name != '\0'; name++) {
        if (node_named(*name)->pid != 0)
            names = text("%s%c", names, *name);
    }
    return names;
}

void cluster_create(void) {
    struct node **nodes[] = {&a, &b, &c, &d, &e, &f, &g};

    load_reset();
    etcd_create();
    etcd_start();
    for (size_t i = 0; i < COUNT(nodes); i++) {
        struct node *node = node_new(text("%c", ALL_NAMES[i]));

        node->flags = text("-etcd http://127.0.0.1:%d", etcd.port);
        *nodes[i] = node;
    }
}

void cluster_spawn(const char *names) {
    for (const char *name = names; *name != '\0'; name++)
        node_spawn(node_named(*name));
}

bool node_is_settled(const struct node *node, int node_count) {
    char *status = json_get(node, "/_cluster_status");

    EXPECT(process_is_running(node->pid), "node %s has exited", node->name);
    return strstr(status, "\"moving\":false") != nullptr &&
           occurrences(status, "\"status\":") == node_count &&
           occurrences(status, "\"reachable\":true") == node_count &&
           is_ready(node);
}

bool cluster_is_settled(void) {
    char *names = running_names();

    for (const char *name = names; *name != '\0'; name++) {
        if (!node_is_settled(node_named(*name), (int)strlen(names)))
            return false;
    }
    return true;
}

void cluster_settle(void) {
    WAIT_UNTIL(cluster_is_settled());
}

void cluster_add(const char *names) {
    cluster_spawn(names);
    cluster_settle();
}

void cluster_start(const char *names) {
    cluster_create();
    cluster_add(names);
}

int remove_node(const struct node *asked, const char *name) {
    char *line = text("DELETE /_nodes/delete/%s", name);

    return http_status(asked, line, nullptr);
}

void cluster_signal(const char *names, int signal_number) {
    for (const char *name = names; *name != '\0'; name++)
        kill(node_named(*name)->pid, signal_number);
}

void cluster_kill(const char *names) {
    cluster_signal(names, SIGSTOP);
    for (const char *name = names; *name != '\0'; name++)
        node_kill(node_named(*name));
}

/* ---- Looking at a node */

bool is_unready_with(const struct node *node, const char *part) {
    struct response response = http(node, "GET /_ready", "", nullptr);

    return response.status == 503 && strstr(response.body, part) != nullptr;
}

/* Like is_unready_with(), but fail the test if etcd no longer has `view`. */
static bool is_waiting_with(const struct node *node, const char *reason,
                            const char *view) {
    EXPECT(strcmp(etcd_view(), view) == 0, "%s", "the view has changed");
    return is_unready_with(node, reason);
}

void expect_kept_waiting(const char *names, const char *reason) {
    char *view = etcd_view();

    cluster_spawn(names);
    for (const char *name = names; *name != '\0'; name++) {
        WAIT_UNTIL(is_waiting_with(node_named(*name), reason, view));
        WAIT_UNTIL(node_logged(node_named(*name), reason) > 0);
    }

    /* Meanwhile, each node reads the view again, and could act on it. */
    sleep_ms(2 * MOMENT_MS);
    for (const char *name = names; *name != '\0'; name++) {
        const struct node *node = node_named(*name);

        http_expect(node, "GET /key", "", nullptr, 503);
        assert_int_equal(node_logged(node, "etcdctl put"), 0);
        MUST("test ! -e %s/view", node->name);
    }
    assert_string_equal(etcd_view(), view);
}

char *json_get(const struct node *asked, const char *path) {
    char *json = http(asked, text("GET %s", path), "", nullptr).body;
    char *end = json;

    for (const char *next = json; *next != '\0'; next++) {
        if (*next != ' ' && *next != '\n')
            *end++ = *next;
    }
    *end = '\0';
    return json;
}

bool status_has(const struct node *asked, const char *part) {
    return strstr(json_get(asked, "/_cluster_status"), part) != nullptr;
}

bool knows(const struct node *asked, const struct node *other) {
    return status_has(asked, text("\"name\":\"%s\"", other->name));
}

void await_unreachable(const struct node *asked, int count) {
    WAIT_UNTIL(node_metric(asked, "unreachable_nodes") == count);
}

size_t cluster_io(const char *names, const char *label) {
    size_t bytes = 0;

    for (const char *name = names; *name != '\0'; name++)
        bytes += node_statistic(node_named(*name), "io", label);
    return bytes;
}

/* Return how many of the named nodes are replicas of a key. */
static size_t replicas_among(const struct node *asked, const char *key,
                             const char *names) {
    char *replicas = json_get(asked, text("/_nodes%s", key));
    size_t count = 0;

    for (const char *name = names; *name != '\0'; name++) {
        if (strstr(replicas, text("\"name\":\"%c\"", *name)) != nullptr)
            count++;
    }
    return count;
}

char *key_placed(const char *with, const char *without) {
    static int number;

    for (int attempt = 0; attempt < 1000; attempt++) {
        char *key = text("/placed/%05d", number++);

        if (replicas_among(a, key, with) == strlen(with) &&
            replicas_among(a, key, without) == 0)
            return key;
    }
    fail_msg("no key is on \"%s\" and not on \"%s\"", with, without);
    return nullptr;
}

/* ---- Batches */

static char *batch_key(struct batch batch, int number) {
    return text("%s%05d", batch.prefix, number);
}

/* Call put() or expect_read() for each key. A value begins with its key. The
 * rest is random, but the same in each call. So a piece that ends up in the
 * wrong place is noticed, and a value takes room on a disk that compresses. */
static void batch_apply(void (*apply)(const struct node *, const char *,
                                      const char *),
                        const struct node *node, struct batch batch) {
    char *value = calloc(batch.len + 1, 1);
    unsigned seed = 1;

    for (size_t i = 0; i < batch.len; i++)
        value[i] = (char)(1 + rand_r(&seed) % 255);
    for (int i = 0; i < batch.count; i++) {
        char *key = batch_key(batch, i);

        memcpy(value, key, strlen(key));
        apply(node, key, value);
    }
    free(value);
}

void batch_put(const struct node *node, struct batch batch) {
    batch_apply(put, node, batch);
}

void batch_delete(const struct node *node, struct batch batch) {
    for (int i = 0; i < batch.count; i++)
        put(node, batch_key(batch, i), nullptr);
}

void batch_expect(const struct node *node, struct batch batch) {
    batch_apply(expect_read, node, batch);
}

void batch_expect_listed(const struct node *node, struct batch batch) {
    char *line = text("GET /?list&prefix=%s", batch.prefix + strlen("/"));
    char *keys = http_expect(node, line, "", nullptr, 200).body;

    assert_int_equal(occurrences(keys, "\n"), batch.count);
    for (int i = 0; i < batch.count; i++)
        assert_int_equal(occurrences(keys, text("%05d\n", i)), 1);
}

void batch_await(const struct node *node, struct batch batch) {
    for (int i = 0; i < batch.count; i++) {
        char *key = batch_key(batch, i);

        if (replicas_among(node, key, node->name) == 0)
            continue;
        WAIT_UNTIL(node_stores(node, key));
    }
}

/* ---- Load */

constexpr int PROGRESS = 16; /* The number of writes in load_progress(). */
constexpr int PACE_MS = 5;

/* The contract allows pauses of 0.5 s and 1 s, and ends a request after 5 s.
 * The tests share two cores and one disk, so each request gets this much more.
 * A request that waits for a timeout of two seconds is still too slow. */
constexpr int BUSY_MACHINE_MS = 900;

static const int64_t pause_limits_ms[] = {
    [SEAMLESS] = 500, [MOVING] = 1000, [SLOW] = PATIENCE_MS,
    [FLOODED] = 5000, [OUTAGE] = 5000,
};

/* The values of a key are the numbers from 1 on. */
constexpr int ABSENT = 0;

struct key {
    int last_sent;
    int current;

    /* For each value, the writes that may yet take effect. Only deletes have
     * the same value more than once. */
    int uncertain[1000];
};

/* Only the soak writes a key so often that values share a counter, and it
 * tolerates no write whose outcome is unknown. */
static int *key_uncertain(struct key *key, int value) {
    return &key->uncertain[(size_t)value % COUNT(key->uncertain)];
}

static struct load {
    pthread_t thread;
    const char *names;
    enum tolerance tolerance;
    struct key keys[LOAD_KEYS];
    int slowest_ms;
    _Atomic bool is_running;
    _Atomic int acknowledged;
    char *_Atomic violation; /* It describes a wrong response, or is null. */
} load;

static bool is_tolerated(const char *method, int status) {
    bool is_read = strcmp(method, "GET") == 0;
    bool is_unavailable = status == 503 || status == 504;

    if (status == 200 || (status == 404 && is_read))
        return true;
    if (load.tolerance == FLOODED)
        return is_unavailable && !is_read;
    if (load.tolerance == OUTAGE)
        return is_unavailable || status == 0;
    return false;
}

/* Return the text of a value. Some need several packets. */
static char *value_print(int value) {
    return text("%0*d", value % 4 == 0 ? 3000 : 1, value);
}

/* Make a request about a key, and check its status and its duration. */
static struct response key_request(const struct key *key,
                                   const struct node *node, const char *method,
                                   const char *body) {
    char *line = text("%s /load/%td", method, key - load.keys);
    int64_t began_at = now_ms();
    struct response response = http(node, line, "", body);
    int duration_ms = (int)(now_ms() - began_at);

    if (duration_ms > load.slowest_ms)
        load.slowest_ms = duration_ms;
    if (duration_ms > pause_limits_ms[load.tolerance] + BUSY_MACHINE_MS)
        load.violation =
            text("%s on %s took %d ms", line, node->name, duration_ms);
    if (!is_tolerated(method, response.status))
        load.violation = text("%s on %s got %d %s", line, node->name,
                              response.status, response.body);
    free(line);
    return response;
}

/* Read a key, and judge its value. */
static void key_read(struct key *key, const struct node *node) {
    struct response response = key_request(key, node, "GET", nullptr);
    int value = response.status == 200 ? atoi(response.body) : ABSENT;
    char *expected = value_print(value);
    bool was_sent = value > ABSENT && value <= key->last_sent &&
                    strcmp(response.body, expected) == 0;

    free(expected);
    response_free(response);
    if (response.status != 200 && response.status != 404)
        return;
    if (response.status == 200 && !was_sent) {
        load.violation = text("a read on %s got garbage", node->name);
    } else if (value != key->current && *key_uncertain(key, value) == 0) {
        load.violation = text("a read on %s got the value %d instead of %d",
                              node->name, value, key->current);
    } else if (value != key->current) {
        *key_uncertain(key, value) -= 1;
        key->current = value;
    }
}

/* Write the key's next value. One write in four is a delete. */
static void key_write(struct key *key, const struct node *node) {
    bool is_delete = random() % 4 == 0;
    int value = is_delete ? ABSENT : ++key->last_sent;
    char *body = is_delete ? nullptr : value_print(value);
    struct response response =
        key_request(key, node, is_delete ? "DELETE" : "PUT", body);

    if (response.status == 200) {
        key->current = value;
        load.acknowledged++;
    }
    if (response.status == 504 || response.status == 0)
        *key_uncertain(key, value) += 1;
    free(body);
    response_free(response);
}

static const struct node *load_choose_node(void) {
    return node_named(load.names[(size_t)random() % strlen(load.names)]);
}

/* posix_spawn() blocks signals in the thread that calls it. If a child ends
 * during that call, its SIGCHLD goes to our client's thread. A read from a
 * socket with a timeout would then fail, even without a handler. */
static void sigchld_block(void) {
    sigset_t signals;

    sigemptyset(&signals);
    sigaddset(&signals, SIGCHLD);
    pthread_sigmask(SIG_BLOCK, &signals, nullptr);
}

/* The first read sees a loss before the write hides it, and the second read
 * sees a replica that lags. */
static void *load_main(void *) {
    bool must_be_ready = load.tolerance == SEAMLESS || load.tolerance == MOVING;

    sigchld_block();
    for (int i = 0; load.is_running; i = (i + 1) % LOAD_KEYS) {
        const struct node *probed = load_choose_node();

        key_read(&load.keys[i], load_choose_node());
        key_write(&load.keys[i], load_choose_node());
        key_read(&load.keys[i], load_choose_node());

        /* A load balancer would drop a node that is unready for a moment. */
        if (must_be_ready && !is_ready(probed))
            load.violation = text("node %s was not ready", probed->name);
        sleep_ms(PACE_MS);
    }
    return nullptr;
}

static void load_join(void) {
    if (!load.is_running)
        return;
    load.is_running = false;
    pthread_join(load.thread, nullptr);
}

/* Forget the previous test. If it has failed, its client is still running. */
static void load_reset(void) {
    load_join();
    load = (struct load){};
}

static void load_wait_for_writes(int count) {
    load.acknowledged = 0;
    WAIT_UNTIL(load.acknowledged >= count || load.violation != nullptr);
    EXPECT(load.violation == nullptr, "%s", load.violation);
}

void load_start(const char *names, enum tolerance tolerance) {
    assert_false(load.is_running);
    load.names = names;
    load.tolerance = tolerance;
    load.slowest_ms = 0;
    load.is_running = true;
    assert_int_equal(pthread_create(&load.thread, nullptr, load_main, nullptr),
                     0);
    load_wait_for_writes(LOAD_KEYS);
}

void load_progress(void) {
    load_wait_for_writes(PROGRESS);
}

int load_stop(void) {
    load_progress();
    load_join();
    EXPECT(load.violation == nullptr, "%s", load.violation);
    return load.slowest_ms;
}

void load_finish(void) {
    load_stop();
    load.tolerance = SEAMLESS;
    for (const char *name = running_names(); *name != '\0'; name++) {
        for (int i = 0; i < LOAD_KEYS && load.violation == nullptr; i++)
            key_read(&load.keys[i], node_named(*name));
    }
    EXPECT(load.violation == nullptr, "%s", load.violation);
}
