/*
 * cluster.c - etcd, clusters and load. See cluster.h.
 *
 * Each key of the load has one client, which makes one request at a time and
 * never writes the same value twice. So the client knows what a read must
 * return: the latest value that it has written or read. There are two
 * exceptions. A write whose outcome is unknown may take effect once, at any
 * time. And in a test of accept-loss, a value may come back once if the write
 * that replaced it may have been lost.
 */
#include "cluster.h"

#include <pthread.h>

/* ---- etcd */

struct member etcd[3];
int etcd_count;
const char *etcd_host = "127.0.0.1";

static void etcd_create(void) {
    const char *setting = getenv("ETCD_MEMBERS");
    const char *members = "";

    etcd_count = setting != NULL ? atoi(setting) : 1;
    EXPECT(etcd_count == 1 || etcd_count == 3, "ETCD_MEMBERS must be 1 or 3");
    for (int i = 0; i < etcd_count; i++) {
        etcd[i] = (struct member){.name = text("etcd%d", i)};
        etcd[i].port = port_reserve();
        etcd[i].peer_port = port_reserve();
        members = text("%s,%s=http://127.0.0.1:%d", members, etcd[i].name,
                       etcd[i].peer_port);
    }
    for (struct member *m = etcd; m < etcd + etcd_count; m++)
        m->flags = text("--name %s --data-dir %s --initial-cluster %s"
                        " --initial-advertise-peer-urls http://127.0.0.1:%d",
                        m->name, m->name, members + strlen(","), m->peer_port);
}

char *etcd_urls(const char *host) {
    char *urls = text("http://%s:%d", host, etcd[0].port);

    for (int i = 1; i < etcd_count; i++)
        urls = text("%s,http://%s:%d", urls, host, etcd[i].port);
    return urls;
}

/* A short election lets a single member start sooner. Three members keep etcd's
 * default, so that they still have no leader when an eviction is due. */
static void member_spawn(struct member *m) {
    char *url = text("http://%s:%d", etcd_host, m->port);

    m->pid = process_start(
        "exec etcd %s --listen-client-urls %s --advertise-client-urls %s"
        " --listen-peer-urls http://127.0.0.1:%d --election-timeout %d"
        " --logger zap --log-level error >>%s.log 2>&1",
        m->flags, url, url, m->peer_port, etcd_count == 1 ? 500 : 1000,
        m->name);
}

static bool member_is_healthy(const struct member *member) {
    EXPECT(process_is_running(member->pid), "%s has exited", member->name);
    return http_status(member->port, "GET /health", NULL) == 200;
}

static bool member_is_leader(const struct member *member) {
    char *metrics = http(member->port, "GET /metrics", "", NULL).body;

    return strstr(metrics, "\netcd_server_is_leader 1") != NULL;
}

static void member_kill(struct member *member) {
    if (member->pid == 0)
        return;
    kill(member->pid, SIGKILL);
    process_wait(member->pid);
    member->pid = 0;
}

void etcd_start(void) {
    for (int i = 0; i < etcd_count; i++) {
        if (etcd[i].pid == 0)
            member_spawn(&etcd[i]);
    }
    for (int i = 0; i < etcd_count; i++)
        WAIT_UNTIL(member_is_healthy(&etcd[i]));
}

void etcd_kill(void) {
    for (int i = 0; i < etcd_count; i++)
        member_kill(&etcd[i]);
}

/* Ask the members in turn, until one of them is the leader. */
static struct member *etcd_leader(void) {
    int i = 0;

    WAIT_UNTIL(member_is_leader(&etcd[++i % etcd_count]));
    return &etcd[i % etcd_count];
}

void etcd_kill_leader(void) {
    if (etcd_count == 1)
        return;
    etcd_start();
    member_kill(etcd_leader());
}

char *etcdctl(const char *arguments) {
    MUST("etcdctl --endpoints 127.0.0.1:%d %s >etcdctl.out 2>etcdctl.log",
         etcd_leader()->port, arguments);
    return file_read("etcdctl.out", NULL);
}

/* ---- The cluster */

struct node *a, *b, *c, *d, *e;

static void load_reset(void);

struct node *node_named(char name) {
    struct node *nodes[] = {a, b, c, d, e};

    return nodes[name - 'a'];
}

void node_limit_disk(struct node *node, int megabytes) {
    const char *name = node->name;

    MUST("mkdir %s", name);
    if (shell("unshare -rm mount -t tmpfs none %s 2>mount.log", name) != 0)
        test_skip("this system does not allow `unshare -rm mount`");
    node->prefix = text("%s unshare -rm sh -c 'mount -t tmpfs -o size=%dm"
                        " none %s && exec \"$@\"' sh",
                        node->prefix, megabytes, name);
}

size_t node_peak_memory_bytes(const struct node *node) {
    char *status = file_read(text("/proc/%d/status", (int)node->pid), NULL);
    char *peak = strstr(status, "VmHWM:");

    assert_non_null(peak);
    return strtoul(peak + strlen("VmHWM:"), NULL, 10) * 1024;
}

/* Return the names of the nodes that are running. */
static char *running_names(void) {
    char *names = text("%s", "");

    for (const char *name = "abcde"; *name != '\0'; name++) {
        if (node_named(*name)->pid != 0)
            names = text("%s%c", names, *name);
    }
    return names;
}

void cluster_create(void) {
    load_reset();
    etcd_create();
    etcd_start();
    a = node_new("a");
    b = node_new("b");
    c = node_new("c");
    d = node_new("d");
    e = node_new("e");
    a->flags = text("-etcd %s", etcd_urls("127.0.0.1"));
    b->flags = c->flags = d->flags = e->flags = a->flags;
}

void cluster_spawn(const char *names) {
    for (const char *name = names; *name != '\0'; name++)
        node_spawn(node_named(*name));
}

void cluster_add(const char *names) {
    cluster_spawn(names);
    cluster_settle();
}

void cluster_start(const char *names) {
    cluster_create();
    cluster_add(names);
}

void cluster_kill(const char *names) {
    for (const char *name = names; *name != '\0'; name++)
        kill(node_named(*name)->pid, SIGSTOP);
    for (const char *name = names; *name != '\0'; name++)
        node_kill(node_named(*name));
}

static char *status_of(const struct node *asked) {
    return http(asked->port, "GET /_cluster_status", "", NULL).body;
}

bool status_has(const struct node *asked, const char *part) {
    return strstr(status_of(asked), part) != NULL;
}

long status_view(const struct node *asked) {
    char *view = strstr(status_of(asked), "\"view\":");

    return view != NULL ? atol(view + strlen("\"view\":")) : 0;
}

int status_chains_with(const struct node *asked, const struct node *replica) {
    char *chains = strstr(status_of(asked), "chains");

    EXPECT(chains != NULL, "node %s has no status", asked->name);
    return occurrences(chains, text("\"%s\"", replica->name));
}

char *replicas_of(const struct node *asked, const char *key) {
    return http(asked->port, text("GET /_nodes%s", key), "", NULL).body;
}

int rank_of(const struct node *node, const char *key) {
    char *replicas = replicas_of(node, key);
    char *own = strstr(replicas, text(":%d\"", node->port));

    if (own == NULL)
        return -1;
    *own = '\0';
    return occurrences(replicas, ",");
}

char *key_with_rank(const struct node *node, const char *prefix, int rank) {
    for (int i = 0; i < 1000; i++) {
        char *key = text("%s%d", prefix, i);
        if (rank_of(node, key) == rank)
            return key;
    }
    fail_msg("no key has node %s at rank %d", node->name, rank);
    return NULL;
}

static bool cluster_is_settled(void) {
    char *names = running_names();
    int count = (int)strlen(names);

    for (const char *name = names; *name != '\0'; name++) {
        const struct node *node = node_named(*name);

        EXPECT(process_is_running(node->pid), "node %c has exited", *name);
        if (http_status(node->port, "GET /_ready", NULL) != 200)
            return false;
        char *status = status_of(node);
        if (strstr(status, "\"moving\":0,") == NULL)
            return false;
        if (occurrences(status, "\"status\":") != count)
            return false;
        if (occurrences(status, "\"status\":\"Ready\"") != count)
            return false;
    }
    return true;
}

void cluster_settle(void) {
    /* The extra sleep leaves the processor to the nodes. */
    WAIT_UNTIL((sleep_ms(50), cluster_is_settled()));
}

/* ---- Single requests */

struct response request_end(FILE *connection) {
    struct response response = http_receive(connection, false);

    fclose(connection);
    return response;
}

void put(const struct node *node, const char *key, const char *value) {
    int status = http_status(node->port, text("PUT %s", key), value);

    EXPECT(status == 201 || status == 204, "PUT %s on %s got %d", key,
           node->name, status);
}

void expect_read(const struct node *node, const char *key, const char *value) {
    struct response got = http(node->port, text("GET %s", key), "", NULL);

    EXPECT(got.status == 200 && strcmp(got.body, value) == 0,
           "GET %s on %s got %d \"%.80s\"", key, node->name, got.status,
           got.body);
    response_free(got);
}

/* Call put() or expect_read() for each key. The period of a value is a prime,
 * so a piece of it that ends up in the wrong place is noticed. */
static void bulk_apply(void (*apply)(const struct node *, const char *,
                                     const char *),
                       const struct node *node, int count, size_t len) {
    char *value = calloc(len + 1, 1);

    for (size_t i = 0; i < len; i++)
        value[i] = (char)('!' + i % 89);
    for (int i = 0; i < count; i++) {
        char *key = text("/bulk/%zu/%05d", len, i);

        memcpy(value, key, strlen(key));
        apply(node, key, value);
    }
    free(value);
}

void bulk_put(const struct node *node, int count, size_t len) {
    bulk_apply(put, node, count, len);
}

void bulk_expect(const struct node *node, int count, size_t len) {
    bulk_apply(expect_read, node, count, len);
}

int flood(const struct node *node, const char *path, int writers, int count) {
    const char *host = node->host != NULL ? node->host : "127.0.0.1";

    MUST("head -c %zu /dev/zero >value", MIB);
    shell("curl -s --noproxy '*' --parallel --parallel-immediate"
          " --parallel-max %d -H Expect: -T value -w '(%%{http_code})\\n'"
          " '%s:%d%s[1-%d]' >flood.out 2>curl.log",
          writers, host, node->port, path, count);
    char *output = file_read("flood.out", NULL);
    int stored = occurrences(output, "(201)") + occurrences(output, "(204)");
    int refused = occurrences(output, "(503)") + occurrences(output, "(507)");

    EXPECT(stored + refused == count, "the flood got:\n%s", output);
    return stored;
}

/* ---- Load */

#define CLIENTS    4
#define KEYS       32   /* Each client has so many. */
#define WRITES_MAX 1000 /* No test writes a key so often. */
#define PROGRESS   10   /* The number of writes in load_progress(). */
#define PACE_MS    25

/* The contract promises 1 s and 3 s. A busy machine gets twice as long. */
#define SEAMLESS_PAUSE_MS 2000
#define FAILOVER_PAUSE_MS 6000

/* An election takes up to 2 s, and a node asks etcd again every 0.5 s. */
#define ELECTION_MS 2500

/* The values of a key are the numbers from 1 on, and 0 means "absent". */
struct key {
    int last_sent;
    int current;
    bool may_appear[WRITES_MAX]; /* A value may replace `current`, once. */
};

static struct client {
    pthread_t thread;
    unsigned seed;
    struct key keys[KEYS];
    _Atomic int acknowledged;
    int64_t acknowledged_at;
    int64_t longest_ms; /* Its longest time without an acknowledged write. */
} clients[CLIENTS];

_Atomic bool load_may_be_lost;
static _Atomic bool load_is_running;
static const char *load_names;
static enum tolerance load_tolerance;
static char *_Atomic violation; /* It describes a wrong response, or is NULL. */

static bool is_tolerated(int status, bool is_write) {
    switch (status) {
    case 200:
    case 404:
        return !is_write;
    case 201:
    case 204:
        return is_write;
    case 504:
        return is_write &&
               (load_tolerance == FAILOVER || load_tolerance == OUTAGE);
    case 507:
        return is_write && load_tolerance == FULL_DISK;
    case 0:
    case 503:
        return load_tolerance == OUTAGE;
    default:
        return false;
    }
}

/* Read a key, or write it if there is a body, and check the status. */
static struct response client_request(struct client *client,
                                      const struct node *node,
                                      const struct key *key, const char *body) {
    char *line = text("%s /load/%td/%td", body != NULL ? "PUT" : "GET",
                      client - clients, key - client->keys);
    struct response response = http(node->port, line, "", body);

    if (!is_tolerated(response.status, body != NULL))
        violation = text("%s on %s got %d %s", line, node->name,
                         response.status, response.body);
    free(line);
    return response;
}

/* If the new value may be lost, the old one may come back. */
static void key_change(struct key *key, int value) {
    key->may_appear[key->current] = load_may_be_lost;
    key->may_appear[value] = false;
    key->current = value;
}

static void client_read(struct client *client, const struct node *node,
                        struct key *key) {
    struct response response = client_request(client, node, key, NULL);
    int value = response.status == 200 ? atoi(response.body) : 0;

    response_free(response);
    if (response.status != 200 && response.status != 404)
        return;
    if (value >= 0 && value < WRITES_MAX && key->may_appear[value])
        key_change(key, value);
    if (value != key->current)
        violation = text("a read on %s got the value %d instead of %d",
                         node->name, value, key->current);
}

/* A pause ends with an acknowledged write, and not with any response. A request
 * times out after 5 s, so its duration could not reveal a longer pause. */
static void client_acknowledge(struct client *client) {
    int64_t pause_ms = now_ms() - client->acknowledged_at;

    if (pause_ms > client->longest_ms)
        client->longest_ms = pause_ms;
    client->acknowledged_at += pause_ms;
    client->acknowledged++;
}

static void client_write(struct client *client, const struct node *node,
                         struct key *key) {
    if (key->last_sent == WRITES_MAX - 1)
        return;
    int value = ++key->last_sent;
    char *body = text("%d", value);
    struct response response = client_request(client, node, key, body);

    if (response.status == 201 && key->current != 0 && !key->may_appear[0])
        violation = text("a write on %s found its key missing", node->name);
    if (response.status == 201 || response.status == 204) {
        key_change(key, value);
        client_acknowledge(client);
    }
    if (response.status == 504 || response.status == 0)
        key->may_appear[value] = true;
    response_free(response);
    free(body);
}

static const struct node *client_choose_node(struct client *client) {
    size_t choice = (size_t)rand_r(&client->seed) % strlen(load_names);

    return node_named(load_names[choice]);
}

/* The first read sees a loss before the write hides it, and the second read
 * sees a replica that lags. The first round through the keys is not paced. */
static void *client_main(void *argument) {
    struct client *client = argument;

    for (int i = 0; load_is_running; i++) {
        struct key *key = &client->keys[i % KEYS];

        client_read(client, client_choose_node(client), key);
        client_write(client, client_choose_node(client), key);
        client_read(client, client_choose_node(client), key);
        if (i >= KEYS)
            sleep_ms(PACE_MS);
    }
    return NULL;
}

static void load_join(void) {
    if (!load_is_running)
        return;
    load_is_running = false;
    for (int i = 0; i < CLIENTS; i++)
        pthread_join(clients[i].thread, NULL);
}

/* Forget the previous test. If it has failed, its clients are still running. */
static void load_reset(void) {
    load_join();
    for (unsigned i = 0; i < CLIENTS; i++)
        clients[i] = (struct client){.seed = i};
    load_may_be_lost = false;
    violation = NULL;
}

static void load_wait_for_writes(int count) {
    for (int i = 0; i < CLIENTS; i++)
        clients[i].acknowledged = 0;
    for (int i = 0; i < CLIENTS; i++)
        WAIT_UNTIL(clients[i].acknowledged >= count || violation != NULL);
    EXPECT(violation == NULL, "%s", violation);
}

void load_start(const char *names, enum tolerance tolerance) {
    bool is_first = clients[0].keys[0].last_sent == 0;

    assert_false(load_is_running);
    load_names = names;
    load_tolerance = tolerance;
    load_is_running = true;
    for (struct client *each = clients; each < clients + CLIENTS; each++) {
        each->acknowledged_at = now_ms();
        each->longest_ms = 0;
        assert_int_equal(pthread_create(&each->thread, NULL, client_main, each),
                         0);
    }
    load_wait_for_writes(is_first ? KEYS : PROGRESS);
    etcd_kill_leader();
}

void load_progress(void) {
    load_wait_for_writes(PROGRESS);
}

void load_stop(void) {
    int election_ms = etcd_count > 1 ? ELECTION_MS : 0;
    int64_t longest_ms = 0;

    load_progress();
    load_join();
    EXPECT(violation == NULL, "%s", violation);
    for (int i = 0; i < CLIENTS; i++) {
        if (clients[i].longest_ms > longest_ms)
            longest_ms = clients[i].longest_ms;
    }
    print_message("The longest pause was %d ms.\n", (int)longest_ms);
    if (load_tolerance == FAILOVER)
        assert_in_range(longest_ms, 0, FAILOVER_PAUSE_MS + election_ms);
    if (load_tolerance == SEAMLESS)
        assert_in_range(longest_ms, 0, SEAMLESS_PAUSE_MS + election_ms);
}

void load_finish(void) {
    load_stop();
    load_tolerance = SEAMLESS;
    for (const char *name = running_names(); *name != '\0'; name++) {
        for (struct client *each = clients; each < clients + CLIENTS; each++) {
            for (int k = 0; k < KEYS; k++)
                client_read(each, node_named(*name), &each->keys[k]);
            EXPECT(violation == NULL, "%s", violation);
        }
    }
}
