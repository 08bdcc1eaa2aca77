/*
 * soak.c - The long run. soak.sh starts it, and describes its settings.
 *
 * Each key has one client, which makes one request at a time and never writes
 * the same value twice. So the client knows every byte that a read must return.
 * The exception is a write that got 504, which may take effect at any time.
 *
 * Meanwhile, the main thread is the operator. It disturbs the nodes b, c and d.
 * Node a runs from beginning to end, so that a restart cannot hide its leaks.
 */
#include "cluster.h"

#include <pthread.h>
#include <stdatomic.h>
#include <sys/param.h>

#define NODES      4
#define CLIENTS    8
#define PACE_MS    50 /* A client rests this long after each write. */
#define HOT_KEYS   64 /* Half of a client's writes go to so many keys. */
#define DOUBTS_MAX 8
#define TTL_MAX    10

/* The contract promises much less, but the machine may be busy. */
#define PAUSE_MAX_MS   20000
#define LATE_EXPIRY_MS 20000
#define FAILOVER_MS    15000
#define SETTLE_MS      (20 * 60 * 1000)

/* ---- Keys and values */

struct state {
    int version;        /* It is 0 if the key is absent. */
    int ttl;            /* It is 0 if the key is permanent. */
    int64_t sent_at;    /* The write took effect after this time, */
    int64_t applied_by; /* and before this one. */
};

struct key {
    int last_version;
    struct state current;
    struct state doubts[DOUBTS_MAX]; /* Each may replace `current`, once. */
    int doubt_count;
};

static struct key *keys;
static int key_count;

/* One value in 16 has up to 1 MiB, and the others have up to 4 KiB. */
static size_t value_len(int id) {
    uint64_t hash = ring_hash(0, &id, sizeof id);

    return 32 + hash / 16 % (hash % 16 == 0 ? MIB - 32 : 4064);
}

/* Return a new string that begins with the version. The rest is different for
 * each key and version, and has no period. */
static char *value_new(int id, int version) {
    size_t len = value_len(id);
    char *value = calloc(len + 1, 1);
    uint64_t noise = ring_hash((uint64_t)version, &id, sizeof id);

    for (size_t i = (size_t)sprintf(value, "%d ", version); i < len; i++) {
        noise = noise * 6364136223846793005 + 1; /* Knuth's MMIX generator. */
        value[i] = (char)('0' + (noise >> 58));
    }
    return value;
}

/* ---- Requests */

static _Atomic bool is_in_service[NODES]; /* Clients may use the node. */
static _Atomic int users[NODES];          /* Its requests in flight. */
static _Atomic int64_t failover_until;    /* Writes may get 504 until then. */
static _Atomic int64_t stall_until;       /* Any request may get 503 or 504. */
static _Atomic int64_t slowest_ms;
static _Atomic int request_count, error_count, expiry_count, stall_count;
static _Atomic bool is_running = true;
static char *_Atomic violation; /* It describes the first wrong response. */

static void violate(char *description) {
    char *none = NULL;

    atomic_compare_exchange_strong(&violation, &none, description);
    is_running = false;
}

/* If the whole machine stalls, all leases expire, and no node is to blame. */
static void *stall_watch(void *unused) {
    while (is_running) {
        int64_t slept_at = now_ms();
        sleep_ms(50);
        if (now_ms() - slept_at > 700) {
            stall_until = now_ms() + FAILOVER_MS;
            stall_count++;
        }
    }
    return unused;
}

/* Return a random node that is in service, and count us among its users. */
static int node_acquire(void) {
    for (;;) {
        int index = (int)(random() % NODES);
        users[index]++;
        if (is_in_service[index])
            return index;
        users[index]--;
    }
}

static bool error_is_allowed(int status, bool is_write, int64_t sent_at) {
    if (status == 504 && is_write && sent_at < failover_until)
        return true;
    return (status == 503 || status == 504) && sent_at < stall_until;
}

static bool is_success(int status) {
    return status == 200 || status == 201 || status == 204 || status == 404;
}

static struct response request(const char *method, int id, const char *headers,
                               const char *body) {
    char line[64];
    int index = node_acquire();
    const struct node *node = node_named((char)('a' + index));
    int64_t sent_at = now_ms();

    snprintf(line, sizeof line, "%s /soak/%d", method, id);
    struct response response = http(node->port, line, headers, body);
    int64_t ms = now_ms() - sent_at;
    users[index]--;
    request_count++;
    if (ms > slowest_ms)
        slowest_ms = ms;
    if (ms > PAUSE_MAX_MS)
        violate(text("%s on %s took %d ms", line, node->name, (int)ms));
    if (is_success(response.status))
        return response;
    error_count++;
    if (!error_is_allowed(response.status, strcmp(method, "GET") != 0, sent_at))
        violate(text("%s on %s got %d %.200s", line, node->name,
                     response.status, response.body));
    return response;
}

/* ---- The clients */

static void key_doubt(struct key *key, struct state state) {
    if (key->doubt_count == DOUBTS_MAX)
        violate(text("%d writes of one key got 504", DOUBTS_MAX + 1));
    else
        key->doubts[key->doubt_count++] = state;
}

/* Judge the version that a request, sent at `sent_at`, has just seen. */
static void key_observe(int id, int version, int64_t sent_at) {
    struct key *key = &keys[id];
    struct state *current = &key->current;
    int64_t ttl_ms = current->ttl * 1000;

    if (version == current->version) {
        int64_t late_ms = sent_at - (current->applied_by + ttl_ms);
        if (ttl_ms > 0 && late_ms > LATE_EXPIRY_MS)
            violate(
                text("key %d should have expired %d ms ago", id, (int)late_ms));
        return;
    }
    if (version == 0 && ttl_ms > 0 && now_ms() >= current->sent_at + ttl_ms) {
        *current = (struct state){0};
        expiry_count++;
        return;
    }
    for (int i = 0; i < key->doubt_count; i++) {
        if (key->doubts[i].version == version) {
            *current = key->doubts[i];
            current->applied_by = now_ms();
            key->doubts[i] = key->doubts[--key->doubt_count];
            return;
        }
    }
    violate(text("key %d has version %d instead of %d (TTL %d); 0 means absent",
                 id, version, current->version, current->ttl));
}

/* Read and check a key. Return false after an error. */
static bool key_read(int id) {
    int64_t sent_at = now_ms();
    struct response response = request("GET", id, "", NULL);

    if (response.status == 404)
        key_observe(id, 0, sent_at);
    if (response.status == 200) {
        int version = atoi(response.body);
        char *expected = value_new(id, version);
        if (response.len != value_len(id) || strcmp(response.body, expected))
            violate(text("key %d has a damaged value", id));
        key_observe(id, version, sent_at);
        free(expected);
    }
    response_free(response);
    return is_success(response.status);
}

/* Write a version of a key, or delete the key if the version is 0. */
static void key_write(int id, int version, int ttl) {
    struct key *key = &keys[id];
    char headers[32] = "";
    char *value = version != 0 ? value_new(id, version) : NULL;

    if (ttl != 0)
        snprintf(headers, sizeof headers, "TTL: %d\r\n", ttl);
    struct state state = {version, ttl, .sent_at = now_ms()};
    struct response response =
        request(value != NULL ? "PUT" : "DELETE", id, headers, value);
    state.applied_by = now_ms();

    if (is_success(response.status))
        key->current = state;
    if (response.status == 504)
        key_doubt(key, state);

    /* Such a value can take effect and expire before we have seen it. */
    if (response.status == 504 && ttl != 0)
        key_doubt(key, (struct state){0});
    response_free(response);
    free(value);
}

/* The first read sees a loss before the write hides it, and the second read
 * sees a replica that lags. A key with a TTL is left alone until it expires. */
static void key_exercise(int id, bool is_hot) {
    long choice = random() % 100;

    key_read(id);
    if (keys[id].current.ttl != 0)
        return;
    if (choice < 3)
        key_write(id, 0, 0);
    else if (choice < 6 && is_hot)
        key_write(id, ++keys[id].last_version, 1 + (int)(random() % TTL_MAX));
    else
        key_write(id, ++keys[id].last_version, 0);
    key_read(id);
}

/* A client is given its first key, and owns every CLIENTS-th key from there. */
static void *client_fill(void *first) {
    for (int id = *(int *)first; id < key_count && is_running; id += CLIENTS)
        key_write(id, ++keys[id].last_version, 0);
    return NULL;
}

static void *client_exercise(void *first) {
    int own_count = key_count / CLIENTS;

    while (is_running) {
        bool is_hot = random() % 2 == 0;
        long count = is_hot ? MIN(HOT_KEYS, own_count) : own_count;
        key_exercise(*(int *)first + CLIENTS * (int)(random() % count), is_hot);
        sleep_ms(PACE_MS);
    }
    return NULL;
}

static void *client_verify(void *first) {
    for (int id = *(int *)first; id < key_count; id += CLIENTS) {
        while (violation == NULL && !key_read(id))
            sleep_ms(PACE_MS);
    }
    return NULL;
}

static pthread_t clients[CLIENTS];

static void clients_start(void *(*function)(void *)) {
    static int firsts[CLIENTS];

    for (int i = 0; i < CLIENTS; i++) {
        firsts[i] = i;
        assert_int_equal(
            pthread_create(&clients[i], NULL, function, &firsts[i]), 0);
    }
}

static void clients_join(void) {
    for (int i = 0; i < CLIENTS; i++)
        pthread_join(clients[i], NULL);
    EXPECT(violation == NULL, "%s", violation);
}

/* ---- The operator. A node's directory is $DISKS/disk-NAME/data. */

static double measure(const char *command) {
    MUST("{ %s; } >measure.out 2>/dev/null", command);
    return atof(file_read("measure.out", NULL));
}

static double disk_mb(const struct node *node) {
    return measure(text("du -sB1 \"$DISKS\"/disk-%s/data", node->name)) / 1e6;
}

static void operator_rest(void) {
    sleep_ms(200);
    EXPECT(violation == NULL, "%s", violation);
}

static bool is_settled(void) {
    for (char name = 'a'; name < 'a' + NODES; name++) {
        const struct node *node = node_named(name);
        if (node->pid == 0)
            continue;
        EXPECT(process_is_running(node->pid), "node %c has exited", name);
        if (http_status(node->port, "GET /_ready", NULL) != 200 ||
            !status_has(node, "\"moving\":0,"))
            return false;
    }
    return true;
}

/* Like WAIT_UNTIL, but patient enough for gigabytes. */
#define AWAIT(condition)                                          \
    for (int64_t give_up_at = now_ms() + SETTLE_MS; !(condition); \
         operator_rest())                                         \
    EXPECT(now_ms() < give_up_at, "timed out waiting until %s", #condition)

static void node_withdraw(const struct node *node) {
    int index = node->name[0] - 'a';

    is_in_service[index] = false;
    WAIT_UNTIL(users[index] == 0);
}

/* Start a node with a cold cache, and return the seconds per gigabyte of its
 * logs that it has needed to be a replica of all its partitions. */
static double node_bring_up(struct node *node) {
    shell("for log in \"$DISKS\"/disk-%s/data/*.log; do [ ! -e \"$log\" ] ||"
          " dd if=\"$log\" iflag=nocache count=0 status=none; done",
          node->name);
    int64_t started_at = now_ms();
    node_spawn(node);
    AWAIT(is_settled());
    double seconds = (double)(now_ms() - started_at) / 1000;
    is_in_service[node->name[0] - 'a'] = true;
    return seconds / (disk_mb(node) / 1000);
}

enum event { EVENT_KILL, EVENT_RESTART, EVENT_JOIN, EVENT_DECOMMISSION };
static const char *const event_names[] = {"kill -9", "SIGTERM", "join",
                                          "decommission"};

/* Return the result of node_bring_up(), or 0 after a decommission. */
static double event_run(enum event event, struct node *node) {
    node_withdraw(node);
    switch (event) {
    case EVENT_KILL:
        failover_until = now_ms() + FAILOVER_MS;
        node_kill(node);
        sleep_ms(4000); /* The others evict the node. */
        break;
    case EVENT_RESTART:
        node_stop(node);
        break;
    case EVENT_JOIN:
        MUST("rm -rf \"$DISKS\"/disk-%s/data", node->name);
        break;
    case EVENT_DECOMMISSION:
        http_expect(a->port, text("DELETE /_nodes/delete/%s", node->name), "",
                    NULL, 202);
        AWAIT(!process_is_running(node->pid));
        assert_int_equal(node_wait(node), 0);
        AWAIT(is_settled());
        return 0;
    }
    return node_bring_up(node);
}

/* Return one of b, c and d at random: the spare one, or else a running one. */
static struct node *node_choose(bool wants_spare) {
    for (;;) {
        struct node *node = node_named((char)('b' + random() % (NODES - 1)));
        if ((node->pid == 0) == wants_spare)
            return node;
    }
}

/* ---- What node a uses */

struct usage {
    double memory_mb, descriptors, disk_mb, live_mb;
};

static struct usage usage_measure(void) {
    char *metrics = http(a->port, "GET /_metrics", "", NULL).body;
    const char *label = "\nestoraje_live_bytes ";
    const char *live = strstr(metrics, label);
    char *rss = text("awk '/^VmRSS/ { print $2 }' /proc/%d/status", a->pid);

    assert_non_null(live);
    return (struct usage){.memory_mb = measure(rss) / 1000,
                          .descriptors =
                              measure(text("ls /proc/%d/fd | wc -l", a->pid)),
                          .disk_mb = disk_mb(a),
                          .live_mb = atof(live + strlen(label)) / 1e6};
}

/* Memory and descriptors must stay near their peak in the first half of the
 * run. Disk use rises and falls, but at most half of a log may be garbage,
 * apart from small logs and the compactions that are due or under way. */
static void usage_judge(struct usage usage, bool is_first_half) {
    static struct usage peak;

    EXPECT(usage.disk_mb <= 2.15 * usage.live_mb + 200, "disk use has grown");
    if (is_first_half) {
        peak.memory_mb = MAX(peak.memory_mb, usage.memory_mb);
        peak.descriptors = MAX(peak.descriptors, usage.descriptors);
        return;
    }
    EXPECT(usage.memory_mb <= 1.25 * peak.memory_mb + 32, "memory has grown");
    EXPECT(usage.descriptors <= peak.descriptors + 16, "descriptors leak");
}

/* ---- The run */

static double soak_setting(const char *name) {
    const char *value = getenv(name);

    EXPECT(value != NULL && atof(value) > 0, "%s must be positive", name);
    return atof(value);
}

/* Deletions keep about 3% of the keys absent, so we write 5% more. */
static void cluster_fill(double megabytes) {
    for (double bytes = 0; bytes < 1.05e6 * megabytes; key_count++)
        bytes += (double)value_len(key_count);
    assert_true(key_count >= CLIENTS);
    keys = calloc((size_t)key_count, sizeof *keys);

    cluster_create();
    for (char name = 'a'; name < 'a' + NODES; name++) {
        struct node *node = node_named(name);
        node->flags =
            text("%s -dataPath \"$DISKS\"/disk-%c/data", node->flags, name);
    }
    cluster_add("abc");
    is_in_service[0] = is_in_service[1] = is_in_service[2] = true;
    printf("Writing %d keys with %.0f MB.\n", key_count, 1.05 * megabytes);
    clients_start(client_fill);
    clients_join();
}

/* Run the events at even intervals, and print a row at the end of each. */
static void events_run(int count, double minutes) {
    int64_t started_at = now_ms();

    printf("%30s %19s %30s\n", "", "clients", "node a");
    printf("%6s %-14s %8s %9s %9s %7s %4s %8s %8s\n", "minute", "event",
           "s per GB", "errors", "slowest s", "RSS MB", "fds", "disk MB",
           "live MB");
    for (int i = 0; i < count; i++) {
        enum event event = (enum event)((size_t)i % COUNT(event_names));
        struct node *node = node_choose(event == EVENT_JOIN);
        int64_t ends_at =
            started_at + (int64_t)(minutes * 6e4) * (i + 1) / count;

        slowest_ms = 0;
        error_count = 0;
        double cost = event_run(event, node);
        while (now_ms() < ends_at)
            operator_rest();
        AWAIT(is_settled());

        struct usage usage = usage_measure();
        printf("%6.1f %-12s %s %8s %9d %9.2f %7.0f %4.0f %8.0f %8.0f\n",
               (double)(now_ms() - started_at) / 6e4, event_names[event],
               node->name, cost > 0 ? text("%.1f", cost) : "-", error_count,
               (double)slowest_ms / 1000, usage.memory_mb, usage.descriptors,
               usage.disk_mb, usage.live_mb);
        usage_judge(usage, 2 * i < count);
    }
}

TEST_CASE(soak) {
    pthread_t watcher;

    alarm(0); /* Cancel the harness's time limit for a test. */
    assert_int_equal(pthread_create(&watcher, NULL, stall_watch, NULL), 0);
    cluster_fill(soak_setting("SOAK_MB"));
    clients_start(client_exercise);
    events_run((int)soak_setting("SOAK_EVENTS"), soak_setting("SOAK_MINUTES"));
    is_running = false;
    clients_join();
    pthread_join(watcher, NULL);

    clients_start(client_verify);
    clients_join();
    printf("All %d keys are right after %d requests and %d expiries.\n"
           "The machine stalled %d times.\n",
           key_count, request_count, expiry_count, stall_count);
}
