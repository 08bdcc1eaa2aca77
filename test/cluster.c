/*
 * cluster.c - etcd, clusters and load. See cluster.h.
 *
 * Each key of the load has one client, which makes one request at a time and
 * never writes the same value twice. So the client knows what a read must
 * return: the latest value that it has written or read. The only exception is a
 * write whose outcome is unknown, which may take effect once, at any time.
 */
#include "cluster.h"

#include <pthread.h>
#include <stdatomic.h>

/* ---- etcd */

struct member etcd[3];
const char *etcd_host = "127.0.0.1";
static int etcd_count;

char *etcd_url(const struct member *member) {
    return text("http://%s:%d", etcd_host, member->port);
}

static char *etcd_peer_url(const struct member *member) {
    return text("http://127.0.0.1:%d", member->peer_port);
}

static void etcd_create(int count) {
    const char *members = "";

    etcd_count = count;
    for (int i = 0; i < count; i++) {
        etcd[i] = (struct member){.name = text("etcd%d", i)};
        etcd[i].port = port_reserve();
        etcd[i].peer_port = port_reserve();
        members = text("%s%s%s=%s", members, i > 0 ? "," : "", etcd[i].name,
                       etcd_peer_url(&etcd[i]));
    }

    /* `etcdctl snapshot restore` takes the same flags. */
    for (struct member *m = etcd; m < etcd + count; m++)
        m->flags = text("--name %s --data-dir %s --initial-cluster %s"
                        " --initial-advertise-peer-urls %s",
                        m->name, m->name, members, etcd_peer_url(m));
}

static bool etcd_is_healthy(const struct member *member) {
    EXPECT(process_is_running(member->pid), "%s has exited", member->name);
    return http_status(member->port, "GET /health", NULL) == 200;
}

void etcd_start(void) {
    for (struct member *m = etcd; m < etcd + etcd_count; m++)
        m->pid =
            process_start("exec etcd %s --listen-client-urls http://%s:%d"
                          " --advertise-client-urls %s --listen-peer-urls %s"
                          " --heartbeat-interval 50 --election-timeout 500"
                          " --logger zap --log-level error >>%s.log 2>&1",
                          m->flags, etcd_host, m->port, etcd_url(m),
                          etcd_peer_url(m), m->name);
    for (struct member *m = etcd; m < etcd + etcd_count; m++)
        WAIT_UNTIL(etcd_is_healthy(m));
}

void etcd_kill(struct member *member) {
    kill(member->pid, SIGKILL);
    process_wait(member->pid);
}

char *etcdctl(const struct member *member, const char *arguments) {
    int code = shell("etcdctl --endpoints %s %s >etcdctl.out 2>etcdctl.log",
                     etcd_url(member), arguments);

    EXPECT(code == 0, "etcdctl %s has failed", arguments);
    return file_read("etcdctl.out", NULL);
}

/* ---- The cluster */

struct node *a, *b, *c, *d, *e;

static void load_reset(void);

struct node *node_named(char name) {
    struct node *nodes[] = {a, b, c, d, e};

    return nodes[name - 'a'];
}

void cluster_create(int member_count) {
    load_reset();
    etcd_create(member_count);

    char *flags = text("-etcd %s", etcd_url(&etcd[0]));
    for (int i = 1; i < member_count; i++)
        flags = text("%s,%s", flags, etcd_url(&etcd[i]));
    a = node_new("a");
    b = node_new("b");
    c = node_new("c");
    d = node_new("d");
    e = node_new("e");
    a->flags = b->flags = c->flags = d->flags = e->flags = flags;
}

void cluster_spawn(const char *names) {
    for (const char *name = names; *name != '\0'; name++)
        node_spawn(node_named(*name));
}

void cluster_start(const char *names) {
    cluster_create(1);
    etcd_start();
    cluster_spawn(names);
    cluster_settle(names);
}

void cluster_kill(const char *names) {
    for (const char *name = names; *name != '\0'; name++)
        kill(node_named(*name)->pid, SIGSTOP);
    for (const char *name = names; *name != '\0'; name++)
        node_kill(node_named(*name));
}

void cluster_wipe(const char *names) {
    assert_int_equal(shell("rm -r [%s]", names), 0);
}

/* Return a page of a node without its white space. */
static char *compact_page(const struct node *asked, const char *path) {
    char *body = http(asked->port, text("GET %s", path), "", NULL).body;
    size_t len = 0;

    for (const char *from = body; *from != '\0'; from++) {
        if (*from != ' ' && *from != '\n')
            body[len++] = *from;
    }
    body[len] = '\0';
    return body;
}

bool status_has(const struct node *asked, const char *part) {
    return strstr(compact_page(asked, "/_cluster_status"), part) != NULL;
}

long status_view(const struct node *asked) {
    char *view = strstr(compact_page(asked, "/_cluster_status"), "\"view\":");

    return view != NULL ? atol(view + strlen("\"view\":")) : 0;
}

int status_chains_with(const struct node *asked, const struct node *replica) {
    char *chains = strstr(compact_page(asked, "/_cluster_status"), "chains");

    EXPECT(chains != NULL, "node %s has no status", asked->name);
    return occurrences(chains, text("\"%s\"", replica->name));
}

char *replicas_of(const struct node *asked, const char *key) {
    return compact_page(asked, text("/_nodes%s", key));
}

static bool cluster_is_settled(const char *names) {
    int count = (int)strlen(names);

    for (const char *name = names; *name != '\0'; name++) {
        const struct node *node = node_named(*name);

        EXPECT(process_is_running(node->pid), "node %c has exited", *name);
        if (http_status(node->port, "GET /_ready", NULL) != 200)
            return false;
        char *status = compact_page(node, "/_cluster_status");
        if (strstr(status, "\"moving\":0,") == NULL)
            return false;
        if (occurrences(status, "\"status\":") != count)
            return false;
        if (occurrences(status, "\"status\":\"Ready\"") != count)
            return false;
    }
    return true;
}

void cluster_settle(const char *names) {
    /* The extra sleep leaves the processor to the nodes. */
    WAIT_UNTIL((sleep_ms(50), cluster_is_settled(names)));
}

/* ---- Single requests */

FILE *request_begin(const struct node *node, const char *line,
                    const char *headers, const char *body) {
    FILE *connection = http_connect(node->port);
    size_t len = body != NULL ? strlen(body) : 0;

    assert_true(http_send(connection, line, headers, body, len));
    return connection;
}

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

/* ---- Load */

#define CLIENTS      4
#define KEYS         32   /* Each client has so many. */
#define WRITES_MAX   1000 /* No test writes a key so often. */
#define PROGRESS     10   /* The number of writes in load_progress(). */
#define PACE_MS      25
#define STATUS_LIMIT 600

/* The contract promises 1 s and 3 s. A busy machine gets twice as long. */
#define SEAMLESS_PAUSE_MS 2000
#define FAILOVER_PAUSE_MS 6000

/* The values of a key are the numbers from 1 on, and 0 means "absent". */
struct key {
    char path[32];
    int last_sent;
    int current;
    bool is_uncertain[WRITES_MAX];
};

/* What a client has seen since load_start(). */
struct observations {
    int reads[STATUS_LIMIT]; /* The number of responses with each status. */
    int writes[STATUS_LIMIT];
    int64_t longest_ms;
    const char *violation; /* It describes a wrong response, or is NULL. */
};

static struct client {
    pthread_t thread;
    unsigned seed;
    struct key keys[KEYS];
    struct observations seen;
    atomic_int acknowledged;
} clients[CLIENTS];

static const char *load_names;
static atomic_bool load_is_running;

/* Read a key, or write it if there is a body, and record the response. */
static struct response client_request(struct client *client,
                                      const struct node *node,
                                      const struct key *key, const char *body) {
    char *line = text("%s %s", body != NULL ? "PUT" : "GET", key->path);
    int *counts = body != NULL ? client->seen.writes : client->seen.reads;
    int64_t began_at = now_ms();
    struct response response = http(node->port, line, "", body);
    int64_t duration_ms = now_ms() - began_at;

    counts[response.status % STATUS_LIMIT]++;
    if (duration_ms > client->seen.longest_ms)
        client->seen.longest_ms = duration_ms;
    free(line);
    return response;
}

static void client_read(struct client *client, const struct node *node,
                        struct key *key) {
    struct response response = client_request(client, node, key, NULL);
    int value = response.status == 200 ? atoi(response.body) : 0;

    response_free(response);
    if (response.status != 200 && response.status != 404)
        return;
    if (value > 0 && value < WRITES_MAX && key->is_uncertain[value]) {
        key->is_uncertain[value] = false;
        key->current = value;
    }
    if (value != key->current)
        client->seen.violation =
            text("%s has %d instead of %d on node %s", key->path, value,
                 key->current, node->name);
}

static void client_write(struct client *client, const struct node *node,
                         struct key *key) {
    if (key->last_sent == WRITES_MAX - 1)
        return;
    int value = ++key->last_sent;
    char *body = text("%d", value);
    struct response response = client_request(client, node, key, body);

    if (response.status == 201 && key->current != 0)
        client->seen.violation = text("%s was lost before a PUT", key->path);
    if (response.status == 201 || response.status == 204) {
        key->current = value;
        client->acknowledged++;
    }
    if (response.status == 504 || response.status == 0)
        key->is_uncertain[value] = true;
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
    memset(clients, 0, sizeof clients);
    for (int i = 0; i < CLIENTS; i++) {
        clients[i].seed = (unsigned)i;
        for (int k = 0; k < KEYS; k++)
            sprintf(clients[i].keys[k].path, "/load/%d/%d", i, k);
    }
}

static void load_wait_for_writes(int count) {
    for (int i = 0; i < CLIENTS; i++)
        clients[i].acknowledged = 0;
    for (int i = 0; i < CLIENTS; i++)
        WAIT_UNTIL(clients[i].acknowledged >= count);
}

void load_start(const char *names) {
    bool is_first = clients[0].keys[0].last_sent == 0;

    assert_false(load_is_running);
    load_names = names;
    load_is_running = true;
    for (struct client *each = clients; each < clients + CLIENTS; each++) {
        each->seen = (struct observations){0};
        assert_int_equal(pthread_create(&each->thread, NULL, client_main, each),
                         0);
    }
    load_wait_for_writes(is_first ? KEYS : PROGRESS);
}

void load_progress(void) {
    load_wait_for_writes(PROGRESS);
}

static bool is_tolerated(enum tolerance tolerance, int status, bool is_write) {
    switch (status) {
    case 200:
    case 404:
        return !is_write;
    case 201:
    case 204:
        return is_write;
    case 504:
        return is_write && (tolerance == FAILOVER || tolerance == OUTAGE);
    case 507:
        return is_write && tolerance == FULL_DISK;
    case 0:
    case 503:
        return tolerance == OUTAGE;
    default:
        return false;
    }
}

/* Fail the test if a client has seen a wrong value or a forbidden status. */
static void responses_judge(const struct observations *seen,
                            enum tolerance tolerance) {
    EXPECT(seen->violation == NULL, "%s", seen->violation);
    for (int status = 0; status < STATUS_LIMIT; status++) {
        if (!is_tolerated(tolerance, status, false))
            EXPECT(seen->reads[status] == 0, "a read got %d", status);
        if (!is_tolerated(tolerance, status, true))
            EXPECT(seen->writes[status] == 0, "a write got %d", status);
    }
}

void load_stop(enum tolerance tolerance) {
    int64_t longest_ms = 0;
    int uncertain = 0;

    load_join();
    for (int i = 0; i < CLIENTS; i++) {
        responses_judge(&clients[i].seen, tolerance);
        uncertain += clients[i].seen.writes[504];
        if (clients[i].seen.longest_ms > longest_ms)
            longest_ms = clients[i].seen.longest_ms;
    }
    print_message("The longest pause was %d ms, and %d writes got 504.\n",
                  (int)longest_ms, uncertain);
    if (tolerance == FAILOVER)
        assert_in_range(longest_ms, 0, FAILOVER_PAUSE_MS);
    if (tolerance == SEAMLESS)
        assert_in_range(longest_ms, 0, SEAMLESS_PAUSE_MS);
}

void load_verify(const char *names) {
    assert_false(load_is_running);
    for (struct client *each = clients; each < clients + CLIENTS; each++) {
        each->seen = (struct observations){0};
        for (int k = 0; k < KEYS; k++) {
            for (const char *name = names; *name != '\0'; name++)
                client_read(each, node_named(*name), &each->keys[k]);
            responses_judge(&each->seen, SEAMLESS);
        }
    }
}

void load_finish(enum tolerance tolerance) {
    load_progress();
    load_stop(tolerance);
    load_verify(load_names);
}
