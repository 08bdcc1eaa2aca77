/* cluster.c - whole clusters, from outside

   Real processes with real etcds. Eight clients read, write, delete and
   compare-and-set a few keys through all nodes and record what they see, while
   nodes are killed, hang, lose their disks, are cut off from each other, come
   and go; afterwards all of it must be linearizable, and only what was in
   flight at a leader that died may have failed.

   SECONDS=60 is for how long nodes fail in the first test. */

#include "../lib/harness.h"
#include "../lib/history.h"

#include "../../ring.c"

#include <stdatomic.h>

enum {
    FIRST = 3, /* nodes that a cluster begins with */
    NODES = 5, /* and what it grows to */
    CLIENTS = 8,
    KEYS = 6, /* that all clients write; others are written once */
    PARTITIONS = 256,
    REPLICAS = 3,
    SPREAD = 20,   /* keys for what concerns all partitions */
    LARGE = 300000 /* bytes of some values, which are stored in parts */
};

/* A node, which the others reach through a relay. */
static struct node {
    struct server *server;
    int listener; /* of its relay, at 127.0.0.2; -1 while it is down */
    pthread_t relay;
} nodes[NODES];

/* ---- The checker ----------------------------------------------------- */

/* Histories that the checker must and must not accept: a cluster that passes
   below is worth as much as this. */
static void test_checker(void **state) {
#define DONE(k, v, b, e)                                                    \
    .kind = HISTORY_##k, .outcome = HISTORY_OK, .value = (v), .begin = (b), \
    .end = (e)
#define LOST(k, v, b) \
    .kind = HISTORY_##k, .outcome = HISTORY_UNKNOWN, .value = (v), .begin = (b)
#define IF(v) .conditional = true, .existed = true, .expected = (v)
    static const struct {
        const char *name;
        bool good;
        struct history_op ops[5];
    } cases[] = {
        {"lost write", false, {{DONE(WRITE, 1, 1, 2)}, {DONE(READ, 0, 3, 4)}}},
        {"overlap", true, {{DONE(WRITE, 1, 1, 3)}, {DONE(READ, 0, 2, 4)}}},
        {"old value",
         false,
         {{DONE(WRITE, 1, 1, 9)},
          {DONE(READ, 1, 2, 3)},
          {DONE(READ, 0, 4, 5)}}},
        {"both swapped",
         false,
         {{DONE(WRITE, 1, 1, 2)},
          {DONE(WRITE, 2, 3, 9), IF(1)},
          {DONE(WRITE, 3, 3, 9), IF(1)}}},
        {"unknown, done late",
         true,
         {{LOST(WRITE, 1, 1)}, {DONE(READ, 0, 2, 3)}, {DONE(READ, 1, 4, 5)}}},
        {"unknown, done twice",
         false,
         {{DONE(WRITE, 1, 1, 2)},
          {LOST(DELETE, 0, 3)},
          {DONE(READ, 0, 4, 5)},
          {DONE(WRITE, 2, 6, 7)},
          {DONE(READ, 0, 8, 9)}}},
    };

    (void)state;
    for (size_t i = 0; i < sizeof cases / sizeof cases[0]; i++) {
        struct history *h = history_new();
        const char *wrong;

        for (const struct history_op *op = cases[i].ops;
             op < cases[i].ops + 5 && op->begin > 0; op++)
            history_end(h, history_begin(h, op), op->outcome, op->value, false,
                        op->end);
        wrong = history_check(h);
        check((wrong == NULL) == cases[i].good, "%s: %s", cases[i].name,
              wrong != NULL ? wrong : "accepted");
        history_free(h);
    }
}

/* ---- The network ----------------------------------------------------- */

/* Nodes know each other by 127.0.0.2, where a relay of ours stands before the
   peer port of each. So two of them can be cut off from each other while all
   else goes on, and nobody needs a privilege for it: whatever is on the way
   between them waits. */

static atomic_uint cut; /* bits of the two nodes, or 0 */

/* One direction of a connection between two nodes. */
struct link {
    int from, to;
    unsigned ends; /* bits of the two */
};

/* Waits while the ends of a link are cut off from each other. */
static void link_wait(const struct link *l) {
    while (atomic_load(&cut) == l->ends)
        sleep_ms(2);
}

/* Passes on what comes until one side closes; then the other learns it. */
static void *link_pump(void *arg) {
    const struct link *l = arg;
    struct client to = {.fd = l->to};
    char bytes[65536];
    ssize_t n;

    while ((n = recv(l->from, bytes, sizeof bytes, 0)) > 0) {
        link_wait(l);
        if (!client_send(&to, bytes, (size_t)n))
            break;
    }
    link_wait(l);
    shutdown(l->from, SHUT_RDWR);
    shutdown(l->to, SHUT_RDWR);
    return NULL;
}

/* The bit of the node that holds the other end of a connection, as the system
   tells who has which socket; 0: none of them. */
static unsigned link_caller(int fd) {
    struct sockaddr_in us, them;
    socklen_t n = sizeof us, m = sizeof them;
    char row[64], path[300], socket[64] = "", found[64];
    unsigned long inode;
    size_t len;
    char *table = file_read("/proc/net/tcp", &len);

    getsockname(fd, (struct sockaddr *)&us, &n);
    getpeername(fd, (struct sockaddr *)&them, &m);
    snprintf(row, sizeof row, " %08X:%04X %08X:%04X ", them.sin_addr.s_addr,
             ntohs(them.sin_port), us.sin_addr.s_addr, ntohs(us.sin_port));
    if (table != NULL && strstr(table, row) != NULL &&
        sscanf(strstr(table, row), "%*s%*s%*s%*s%*s%*s%*s%*s%lu", &inode) == 1)
        snprintf(socket, sizeof socket, "socket:[%lu]", inode);
    free(table);
    for (unsigned i = 0; i < NODES; i++)
        for (int k = 0; nodes[i].server != NULL && k < 256; k++) {
            ssize_t size;

            snprintf(path, sizeof path, "/proc/%d/fd/%d",
                     (int)nodes[i].server->pid, k);
            size = readlink(path, found, sizeof found - 1);
            found[size > 0 ? size : 0] = '\0';
            if (size > 0 && strcmp(found, socket) == 0)
                return 1u << i;
        }
    return 0;
}

/* The life of a connection to a node. */
static void *link_main(void *arg) {
    struct link there = *(struct link *)arg, back;
    struct client to = client_make(there.to);
    pthread_t thread;

    free(arg);
    to.timeout_ms = 1000 * TIMEOUT_MS;
    there.ends |= link_caller(there.from);
    link_wait(&there);
    if (client_connect(&to)) {
        there.to = to.fd;
        back = (struct link){there.to, there.from, there.ends};
        if (pthread_create(&thread, NULL, link_pump, &back) != 0)
            abort();
        link_pump(&there);
        pthread_join(thread, NULL);
    }
    client_free(&to);
    close(there.from);
    return NULL;
}

/* Takes the connections to a node. */
static void *relay_main(void *arg) {
    const struct node *n = arg;
    int fd, one = 1;

    while ((fd = accept(n->listener, NULL, NULL)) >= 0) {
        struct link *l = history_alloc(1, sizeof *l);
        pthread_t thread;

        setsockopt(fd, IPPROTO_TCP, TCP_NODELAY, &one, sizeof one);
        l->from = fd;
        l->to = n->server->peer_port; /* the port, at first */
        l->ends = 1u << (n - nodes);
        if (pthread_create(&thread, NULL, link_main, l) != 0 ||
            pthread_detach(thread) != 0)
            abort();
    }
    return NULL;
}

/* Begins to take connections to a node. */
static void relay_open(struct node *n) {
    struct sockaddr_in a = {.sin_family = AF_INET};
    int one = 1;

    a.sin_port = htons((uint16_t)n->server->peer_port);
    a.sin_addr.s_addr = htonl(INADDR_LOOPBACK + 1);
    n->listener = socket(AF_INET, SOCK_STREAM, 0);
    setsockopt(n->listener, SOL_SOCKET, SO_REUSEADDR, &one, sizeof one);
    check(bind(n->listener, (struct sockaddr *)&a, sizeof a) == 0 &&
              listen(n->listener, 64) == 0 &&
              pthread_create(&n->relay, NULL, relay_main, n) == 0,
          "no relay: %s", strerror(errno));
}

/* Refuses connections to a node, as the system does for one that is gone. */
static void relay_shut(struct node *n) {
    shutdown(n->listener, SHUT_RDWR);
    pthread_join(n->relay, NULL);
    close(n->listener);
    n->listener = -1;
}

/* ---- Nodes ----------------------------------------------------------- */

/* A new node with these flags, not started yet. */
static struct node *node_new(int i, const char *flags) {
    struct node *n = &nodes[i];
    char name[16];

    snprintf(name, sizeof name, "node%d", i + 1);
    n->server = server_new(name);
    n->server->port = port_reserve_pair();
    n->server->peer_port = n->server->port - 1;
    n->listener = -1;
    server_add_args(n->server,
                    "-name %s -host 127.0.0.2 -listen 127.0.0.1 -port %d "
                    "-peerPort %d %s",
                    name, n->server->port, n->server->peer_port, flags);
    return n;
}

/* Starts a node; it is not ready yet. */
static void node_start(struct node *n) {
    if (n->listener >= 0)
        relay_shut(n); /* it has ended by itself */
    relay_open(n);
    server_start(n->server);
}

/* Ends a node: SIGKILL at once, SIGTERM as it should. */
static void node_end(struct node *n, int signal) {
    if (signal == SIGKILL)
        relay_shut(n);
    server_stop_with(n->server, signal, signal == SIGKILL ? 128 + SIGKILL : 0);
    if (signal != SIGKILL)
        relay_shut(n);
}

/* Whether a node is in the cluster, as far as we know. */
static bool node_runs(const struct node *n) {
    return n->server != NULL && n->listener >= 0;
}

/* Forgets the cluster; a cmocka teardown. */
static int nodes_end(void **state) {
    for (int i = 0; i < NODES; i++)
        if (node_runs(&nodes[i]))
            relay_shut(&nodes[i]);
    memset(nodes, 0, sizeof nodes);
    return servers_teardown(state);
}

/* Whether all nodes that run say that all of them are well, and that all data
   is where it should be. */
static bool cluster_whole(void) {
    size_t running = 0, content = 0;

    for (int i = 0; i < NODES; i++)
        running += node_runs(&nodes[i]);
    for (int i = 0; i < NODES; i++)
        content += node_runs(&nodes[i]) &&
                   server_sees_stable_cluster(nodes[i].server, running);
    return content == running;
}

/* Waits for that. */
static void cluster_mend(void) {
    for (int i = 0; i < NODES; i++)
        if (node_runs(&nodes[i]))
            server_wait_ready(nodes[i].server);
    wait_until(cluster_whole(), 2 * TIMEOUT_MS, "it does not become whole");
}

/* Writes or reads keys in many partitions through a node; whether all went well
   and had the right value. */
static bool keys_ask(int node, const char *method, const char *query) {
    struct client c = client_make(nodes[node].server->port);
    bool good = true, write = method[0] == 'P';

    for (int i = 0; i < SPREAD && good; i++) {
        char target[32], value[32];

        snprintf(value, sizeof value, "value %d", i);
        snprintf(target, sizeof target, "/spread/%d%s", i, query);
        client_request_text(&c, method, target, write ? value : NULL);
        good = c.status / 100 == 2 && (write || strcmp(c.body, value) == 0);
    }
    client_free(&c);
    return good;
}

/* ---- Clients --------------------------------------------------------- */

/* A client: it asks one node for a while, then another one. */
struct worker {
    pthread_t thread;
    unsigned number;
    uint64_t random;
    int node; /* that client asks */
    struct client client;
    unsigned key;
    struct {
        uint64_t value;
        char etag[64];
    } seen[KEYS]; /* the last that it knows of each key */
    char text[LARGE + 64];
};

/* All clients at work, and what may happen to them meanwhile. */
static struct load {
    struct worker workers[CLIENTS];
    struct history *history;
    long timeout_ms;      /* the longest that a request may take */
    pthread_mutex_t lock; /* of all below */
    bool stop;
    bool asked[NODES];       /* clients ask this node */
    unsigned trouble[NODES]; /* odd while something is wrong with it */
    long lost_until;         /* writes may end as unknown that began before, */
    bool lost[KEYS]; /* to these keys, or to others that are written once */
    unsigned keys;
    uint64_t values;
    size_t answers, changes, unknown, errors;
    long waited; /* the longest, ms */
    char error[400];
} load;

static unsigned loads; /* so far: each has keys of its own */

static const char *const methods[] = {"GET", "PUT", "DELETE"};

/* Microseconds on the clock of histories. */
static uint64_t now_us(void) {
    struct timespec t;

    clock_gettime(CLOCK_MONOTONIC, &t);
    return (uint64_t)t.tv_sec * 1000000 + (uint64_t)t.tv_nsec / 1000;
}

/* Writes a value as text, which has a length of its own; answers that. */
static size_t value_write(uint64_t value, char *text) {
    int n = sprintf(text, "%llu ", (unsigned long long)value);
    size_t more = value % 64 == 0 ? LARGE : (size_t)(value % 500);

    memset(text + n, 'x', more);
    text[(size_t)n + more] = '\0';
    return (size_t)n + more;
}

/* The value that a reply has; one that nobody writes if it is damaged. */
static uint64_t value_read(const struct client *c) {
    uint64_t value = strtoull(c->body, NULL, 10);
    char *text = history_alloc(LARGE + 64, 1);
    bool same = value_write(value, text) == c->body_len &&
                memcmp(text, c->body, c->body_len) == 0;

    free(text);
    return same ? value : UINT64_MAX;
}

/* Finds a node to ask; of those that may not answer, a few clients only. */
static void worker_turn(struct worker *w) {
    int i;

    pthread_mutex_lock(&load.lock);
    do
        i = (int)(random_next(&w->random) % NODES);
    while (!load.asked[i] || (load.trouble[i] % 2 == 1 && w->number % 4 != 0));
    pthread_mutex_unlock(&load.lock);
    client_free(&w->client);
    w->client = client_make(nodes[i].server->port);
    w->node = i;
}

/* Makes up an operation, its condition as a header, and its value as text. */
static struct history_op worker_plan(struct worker *w, char condition[128]) {
    unsigned dice = (unsigned)(random_next(&w->random) % 40);
    struct history_op op = {.client = w->number};

    if (dice % 3 == 0)
        w->key = (unsigned)(random_next(&w->random) % KEYS);
    op.key = w->key;
    op.kind = dice < 16   ? HISTORY_READ
              : dice < 34 ? HISTORY_WRITE
                          : HISTORY_DELETE;
    pthread_mutex_lock(&load.lock);
    op.value = op.kind == HISTORY_WRITE ? ++load.values : 0;
    if (dice == 16)
        op.key = load.keys++;
    pthread_mutex_unlock(&load.lock);
    condition[0] = '\0';
    if (op.kind == HISTORY_READ || op.key >= KEYS || dice % 2 == 0)
        return op;
    op.expected = w->seen[op.key].value;
    op.conditional = op.expected != 0 || op.kind == HISTORY_WRITE;
    if (op.expected != 0)
        snprintf(condition, 128, "If-Match: %s\r\n", w->seen[op.key].etag);
    else if (op.conditional)
        snprintf(condition, 128, "If-None-Match: *\r\n");
    return op;
}

/* Whether an answer says how it went, 412 being one way. */
static bool answered(int status) {
    return status / 100 == 2 || status == 404 || status == 412;
}

/* Records an answer, and what the client knows now. */
static void worker_record(struct worker *w, size_t index,
                          struct history_op *op) {
    const struct client *c = &w->client;
    bool failed = c->status == 503 || c->status / 100 == 4;

    if (op->kind == HISTORY_READ)
        op->value = c->status == 200 ? value_read(c) : 0;
    history_at(load.history, index)->existed = c->status == 204;
    history_end(load.history, index,
                answered(c->status) ? HISTORY_OK
                : failed            ? HISTORY_FAILED
                                    : HISTORY_UNKNOWN,
                op->value, c->status == 412, now_us());
    if (op->key >= KEYS || !answered(c->status) || c->status == 412)
        return;
    w->seen[op->key].value = op->kind == HISTORY_DELETE ? 0 : op->value;
    if (w->seen[op->key].value != 0 &&
        !client_header(c, "ETag", w->seen[op->key].etag, 64))
        w->seen[op->key].value = 0;
}

/* Judges an answer by what was wrong with the node, and when. */
static void worker_judge(const struct worker *w, const struct history_op *op,
                         long begun, unsigned trouble) {
    int status = w->client.status;
    long waited = now_ms() - begun;
    bool calm, lost;

    pthread_mutex_lock(&load.lock);
    calm = trouble % 2 == 0 && trouble == load.trouble[w->node];
    lost = status == 504 && op->kind != HISTORY_READ &&
           begun < load.lost_until && (op->key >= KEYS || load.lost[op->key]);
    load.answers++;
    load.changes += op->kind != HISTORY_READ && status / 100 == 2;
    load.unknown += status == 504;
    if (calm && waited > load.waited)
        load.waited = waited;
    if (calm && ((!lost && !answered(status)) || waited > load.timeout_ms))
        if (load.errors++ == 0)
            snprintf(load.error, sizeof load.error,
                     "%s of key %u at node%d: %d after %ld ms: %.200s",
                     methods[op->kind], op->key, w->node + 1, status, waited,
                     status > 0 ? w->client.body : "");
    pthread_mutex_unlock(&load.lock);
}

/* Does one operation. */
static void worker_step(struct worker *w) {
    char condition[128], target[32];
    struct history_op op = worker_plan(w, condition);
    char *text = op.kind == HISTORY_WRITE ? w->text : NULL;
    size_t len = text != NULL ? value_write(op.value, text) : 0, index;
    unsigned trouble;
    long begun = now_ms();

    pthread_mutex_lock(&load.lock);
    trouble = load.trouble[w->node];
    pthread_mutex_unlock(&load.lock);
    w->client.status = -1;
    if (w->client.fd >= 0 || client_connect(&w->client)) {
        snprintf(target, sizeof target, "/load%u/%u", loads, op.key);
        op.begin = now_us();
        index = history_begin(load.history, &op);
        client_request(&w->client, methods[op.kind], target, condition, text,
                       len);
        worker_record(w, index, &op);
    }
    worker_judge(w, &op, begun, trouble);
}

/* A client's life. */
static void *worker_main(void *arg) {
    struct worker *w = arg;
    bool stop = false;

    worker_turn(w);
    while (!stop) {
        worker_step(w);
        if (w->client.status <= 0 || random_next(&w->random) % 16 == 0)
            worker_turn(w);
        sleep_ms(1);
        pthread_mutex_lock(&load.lock);
        stop = load.stop;
        pthread_mutex_unlock(&load.lock);
    }
    return NULL;
}

/* Lets clients ask the nodes that run. */
static void load_begin(void) {
    memset(&load, 0, sizeof load);
    pthread_mutex_init(&load.lock, NULL);
    load.history = history_new();
    load.keys = KEYS;
    loads++;
    load.timeout_ms = binary_is_sanitized() ? 4500 : 3000;
    for (int i = 0; i < NODES; i++)
        load.asked[i] = node_runs(&nodes[i]);
    for (unsigned i = 0; i < CLIENTS; i++) {
        struct worker *w = &load.workers[i];

        w->number = i;
        w->random = random_next(&sandbox.random);
        w->client = client_make(0);
        check(pthread_create(&w->thread, NULL, worker_main, w) == 0,
              "no thread");
    }
}

/* Lets clients ask a node, or not any more. */
static void load_ask(int node, bool ask) {
    pthread_mutex_lock(&load.lock);
    load.asked[node] = ask;
    pthread_mutex_unlock(&load.lock);
}

/* Waits until the clients have got so many more answers. */
static void load_more(size_t answers) {
    long until = now_ms() + TIMEOUT_MS;
    size_t first = 0, now;

    do {
        check(now_ms() < until, "the clients get no answers");
        sleep_ms(5);
        pthread_mutex_lock(&load.lock);
        now = load.answers;
        pthread_mutex_unlock(&load.lock);
        first = first > 0 ? first : now;
    } while (now < first + answers);
}

/* Waits for the clients' last answers, if there are any left. */
static void load_join(void) {
    if (load.stop)
        return;
    pthread_mutex_lock(&load.lock);
    load.stop = true;
    pthread_mutex_unlock(&load.lock);
    for (int i = 0; i < CLIENTS; i++) {
        pthread_join(load.workers[i].thread, NULL);
        client_free(&load.workers[i].client);
    }
}

/* Ends what a failed test left running; a cmocka teardown. */
static int load_drop(void **state) {
    (void)state;
    atomic_store(&cut, 0);
    if (load.history == NULL)
        return 0;
    load_join();
    history_free(load.history);
    load.history = NULL;
    return 0;
}

/* Reads the keys once more at a node, for the history: those that all clients
   wrote, and each third of the others. */
static void load_read(int node) {
    struct client c = client_make(nodes[node].server->port);

    for (unsigned key = 0; key < load.keys; key++) {
        struct history_op op = {.key = key, .client = CLIENTS};
        char target[32];
        size_t index;

        if (key >= KEYS && (key + (unsigned)node) % 3 != 0)
            continue;
        snprintf(target, sizeof target, "/load%u/%u", loads, key);
        op.begin = now_us();
        index = history_begin(load.history, &op);
        client_request_text(&c, "GET", target, NULL);
        history_end(load.history, index,
                    answered(c.status) ? HISTORY_OK : HISTORY_FAILED,
                    c.status == 200 ? value_read(&c) : 0, false, now_us());
        if (!answered(c.status) && load.errors++ == 0)
            snprintf(load.error, sizeof load.error, "at last, %s at node%d: %d",
                     target, node + 1, c.status);
    }
    client_free(&c);
}

/* Ends the clients and checks all that they saw. */
static void load_end(void) {
    const char *wrong;

    load_join();
    for (int i = 0; i < NODES; i++)
        if (load.asked[i])
            load_read(i);
    print_step("%zu answers, %zu changes, %zu unknown; the longest took %ld ms",
               load.answers, load.changes, load.unknown, load.waited);
    wrong = history_check(load.history);
    if (wrong != NULL)
        history_print_error(load.history);
    check(wrong == NULL && load.errors == 0, "%s%s%zu errors: %s",
          wrong != NULL ? wrong : "", wrong != NULL ? "\n    " : "",
          load.errors, load.error);
    check(load.changes > load.answers / 10, "hardly anything was written");
    load_drop(NULL);
}

/* From now on something is wrong with some nodes; if it comes as a surprise,
   what they were to write is in doubt. */
static void trouble_begin(unsigned who, bool surprise) {
    bool lost[KEYS] = {false};
    int calm = 0;

    while (who >> calm & 1)
        calm++;
    for (unsigned key = 0; surprise && key < KEYS; key++) {
        struct client c = client_make(nodes[calm].server->port);
        char target[32];

        snprintf(target, sizeof target, "/_nodes/load%u/%u", loads, key);
        check(client_request_text(&c, "GET", target, NULL) == 200, "%d",
              c.status);
        for (int i = 0; i < NODES; i++)
            lost[key] |= (who >> i & 1) && number_after(c.body, "127.0.0.2") ==
                                               nodes[i].server->port;
        client_free(&c);
    }
    pthread_mutex_lock(&load.lock);
    for (int i = 0; i < NODES; i++)
        load.trouble[i] += who >> i & 1;
    memcpy(load.lost, lost, sizeof lost);
    load.lost_until = surprise ? now_ms() + 3500 : 0;
    pthread_mutex_unlock(&load.lock);
}

/* Waits until all is well again, and says so. */
static void trouble_end(void) {
    cluster_mend();
    pthread_mutex_lock(&load.lock);
    for (int i = 0; i < NODES; i++)
        load.trouble[i] += load.trouble[i] % 2;
    pthread_mutex_unlock(&load.lock);
}

/* ---- Three nodes, each with its etcd --------------------------------- */

static char members[256]; /* their -initialCluster */
static int beside[FIRST]; /* the client ports of their etcds */

/* Makes a cluster of three, or mends what the test before has left; a cmocka
   setup. */
static int three_begin(void **state) {
    size_t n = 0;

    (void)state;
    for (int i = 0; i < FIRST && nodes[0].server == NULL; i++) {
        beside[i] = port_reserve_pair() - 1;
        n += (size_t)snprintf(members + n, sizeof members - n,
                              "%snode%d=http://127.0.0.1:%d", i > 0 ? "," : "",
                              i + 1, beside[i] + 1);
    }
    for (int i = 0; i < FIRST; i++) {
        char flags[300];

        snprintf(flags, sizeof flags, "-initialCluster %s", members);
        if (nodes[i].server == NULL)
            node_new(i, flags);
        if (nodes[i].server->pid > 0)
            server_resume(nodes[i].server);
        else
            node_start(&nodes[i]);
    }
    cluster_mend();
    return 0;
}

/* Does something to the files of a node, as a script: $d is its directory, $s
   has room for a copy. Its etcd's are left alone, for an etcd that lost them
   could not come back by itself. */
static void node_files(const struct node *n, const char *script) {
    struct command_result o;

    run_command(&o,
                "set -e; d=%s; s=$d.copy; mkdir -p $s; "
                "files() { find $1 -mindepth 1 -maxdepth 1 ! -name etcd; }; %s",
                n->server->dir, script);
    check(o.exit_code == 0, "%s", o.err);
}

/* One thing that happens to a node, and maybe to the next one. */
static void fault(unsigned turn) {
    enum { KILLED, HANGS, CUT_OFF, EMPTIED, SET_BACK };
    static const char *const what[] = {
        "is killed", "hangs", "is cut off from the next one",
        "is killed and comes back empty",
        "is killed and comes back with an old copy"};
    unsigned who = turn % FIRST, kind = turn % 5;
    unsigned both = 1u << who | 1u << (who + 1) % FIRST;
    struct node *n = &nodes[who];

    print_step("node%u %s", who + 1, what[kind]);
    if (kind == SET_BACK) {
        node_files(n, "cp -r $(files $d) $s");
        load_more(1000);
    }
    trouble_begin(kind == CUT_OFF ? both : 1u << who, true);
    if (kind == HANGS || kind == CUT_OFF) {
        atomic_store(&cut, kind == CUT_OFF ? both : 0);
        if (kind == HANGS)
            server_pause(n->server);
        sleep_ms(3000);
        server_resume(n->server);
        atomic_store(&cut, 0);
    } else {
        node_end(n, SIGKILL);
        if (kind == KILLED)
            load_more(1000);
        else
            node_files(n, "files $d | xargs rm -r");
        if (kind == SET_BACK)
            node_files(n, "cp -r $s/* $d; rm -r $s");
        node_start(n);
    }
    trouble_end();
}

/* Nodes fail one after the other, in each way in turn. */
static void test_faults(void **state) {
    const char *seconds = getenv("SECONDS");
    long until = now_ms() + 1000 * (seconds ? strtol(seconds, NULL, 10) : 15);

    (void)state;
    load_begin();
    for (unsigned turn = 0; turn < 5 || now_ms() < until; turn++)
        fault(turn);
    load_end();
}

/* Each node is restarted in turn, and the clients of the others see nothing. */
static void test_restarts(void **state) {
    (void)state;
    load_begin();
    for (int i = 0; i < FIRST; i++) {
        trouble_begin(1u << i, false);
        node_end(&nodes[i], SIGTERM);
        load_more(300);
        node_start(&nodes[i]);
        trouble_end();
    }
    load_end();
}

/* With one node of three nothing is certain, but what it has can be read; with
   a second one all goes on. An etcd ends with its node. */
static void test_two_down(void **state) {
    static const char *const asks[] = {"GET /spread/0", "GET /never",
                                       "DELETE /spread/0"};
    struct client c[3];
    long asked;

    (void)state;
    check(keys_ask(2, "PUT", ""), "not all can be written");
    for (int i = 0; i < 2; i++) {
        node_end(&nodes[i], SIGKILL);
        wait_until(request_status(beside[i], "GET", "/health") < 0, TIMEOUT_MS,
                   "the etcd of node%d goes on", i + 1);
        wait_until(i == 1 || keys_ask(2, "PUT", ""), TIMEOUT_MS,
                   "two do not do");
    }
    for (int i = 0; i < 3; i++)
        c[i] = client_make(nodes[2].server->port);
    c[0].timeout_ms = 500; /* its leases last for a second; then it waits */
    wait_until(client_request_text(&c[0], "GET", "/spread/0", NULL) != 200,
               TIMEOUT_MS, "one of three goes on reading");
    sleep_ms(1000); /* what waited may have been an epoch, and no lease */
    c[0].timeout_ms = TIMEOUT_MS;
    asked = now_ms();
    for (int i = 0; i < 3; i++) {
        char text[64];

        snprintf(text, sizeof text, "%s HTTP/1.1\r\nHost: h\r\n\r\n", asks[i]);
        check(client_connect(&c[i]) && client_send(&c[i], text, strlen(text)),
              "%s: not sent", asks[i]);
    }
    for (int i = 0; i < 3; i++) {
        check(client_read_response(&c[i], false) == 503 &&
                  now_ms() < asked + 9000,
              "%s: %d after %ld ms", asks[i], c[i].status, now_ms() - asked);
        client_free(&c[i]);
    }
    check(keys_ask(2, "GET", "?stale"), "?stale lacks some");
    node_start(&nodes[0]);
    wait_until(keys_ask(2, "GET", ""), TIMEOUT_MS, "not all are back");
    check(keys_ask(0, "PUT", ""), "not all can be written");
}

/* Checks that each node has and leads as many partitions as the ring says. */
static void check_ring(void) {
    static uint8_t replicas[PARTITIONS * REPLICAS];
    struct ring_member ring[NODES];
    unsigned count = 0, copies;
    struct client c = {0};

    for (int i = 0; i < NODES; i++)
        if (node_runs(&nodes[i])) {
            c = client_make(nodes[i].server->port);
            ring[count++] =
                (struct ring_member){nodes[i].server->name, "127.0.0.2"};
        }
    copies = ring_assign(ring, count, PARTITIONS, REPLICAS, replicas);
    check(client_request_text(&c, "GET", "/_cluster_status", NULL) == 200, "%d",
          c.status);
    for (unsigned i = 0; i < count; i++) {
        int has = 0, leads = 0;
        const char *own = strstr(c.body, "\"nodes\"");

        for (unsigned k = 0; k < PARTITIONS * copies; k++) {
            has += replicas[k] == i;
            leads += replicas[k] == i && k % copies == 0;
        }
        own = own != NULL ? strstr(own, ring[i].name) : NULL;
        check(number_after(own, "\"partitions\"") == has &&
                  number_after(own, "\"leads\"") == leads,
              "%s should have %d partitions and lead %d: %s", ring[i].name, has,
              leads, c.body);
    }
    client_free(&c);
}

/* Waits until a node that was told to leave has ended as it should, and the
   others have what it had. */
static void node_leaves(struct node *n) {
    int code = process_wait(n->server->pid, 2 * TIMEOUT_MS);

    check(code == 2, "exit code %d", code);
    n->server->pid = 0;
    relay_shut(n);
    load_ask((int)(n - nodes), false);
    cluster_mend();
    check_ring();
}

/* A fourth and a fifth node join, and the first leaves. */
static void test_join_and_leave(void **state) {
    char flags[300], *lines;
    int ports[NODES];
    size_t pages;

    (void)state;
    check(keys_ask(0, "PUT", ""), "not all can be written");
    snprintf(flags, sizeof flags, "-add -initialCluster %s", members);
    load_begin();
    for (int i = FIRST; i < NODES; i++) {
        node_start(node_new(i, flags));
        server_wait_ready(nodes[i].server);
        load_ask(i, true);
    }
    cluster_mend();
    check_ring();
    load_more(1000);
    trouble_begin(1, false);
    check(request_status(nodes[1].server->port, "DELETE",
                         "/_nodes/delete/nobody") == 404,
          "nobody was there");
    check(request_status(nodes[1].server->port, "DELETE",
                         "/_nodes/delete/node1") == 202,
          "node1 may not leave");
    node_leaves(&nodes[0]);
    load_end();
    for (int i = 1; i < NODES; i++)
        ports[i - 1] = nodes[i].server->port;
    lines = list_all_keys(ports, NODES - 1, "&prefix=spread/&limit=7", NULL,
                          &pages);
    check(text_count(lines, "\n") == SPREAD, "not %d lines: %s", SPREAD, lines);
    free(lines);
}

/* ---- Nodes with one etcd --------------------------------------------- */

static char secret_flag[MAX_PATH + 32];

/* Checks that a node with these flags refuses to start, and says why. */
static void check_no_start(const char *word, const char *fmt, ...) {
    struct command_result o;
    char flags[1024];
    va_list ap;

    va_start(ap, fmt);
    vsnprintf(flags, sizeof flags, fmt, ap);
    va_end(ap);
    run_command(&o, "%s -port 0 -peerPort 0 %s", sandbox.binary, flags);
    check_command_error(&o, 1, word);
}

/* A node that was alone founds a cluster with its data, others join, and all of
   them have it; a cmocka setup, which does it once. */
static int founded_begin(void **state) {
    const char *secret = secret_flag + strlen("-secretFile ");
    char flags[MAX_PATH + 128];

    (void)state;
    if (nodes[0].server != NULL)
        return 0;
    snprintf(secret_flag, sizeof secret_flag, "-secretFile %s/secret",
             sandbox.dir);
    check(file_write(secret, "open-sesame\n", 12) && chmod(secret, 0600) == 0,
          "cannot write %s", secret);
    node_start(node_new(0, secret_flag));
    server_wait_ready(nodes[0].server);
    check(keys_ask(0, "PUT", ""), "a node alone does not take all");
    node_end(&nodes[0], SIGTERM);
    etcd_start();
    server_add_args(nodes[0].server, "-etcd %s", etcd_url);
    snprintf(flags, sizeof flags, "%s -etcd http://nowhere.invalid:9,%s",
             secret_flag, etcd_url);
    node_start(&nodes[0]);
    server_wait_ready(nodes[0].server);
    for (int i = 1; i < FIRST; i++) { /* they were alone, and have nothing */
        struct node *n = node_new(i, flags);

        run_command(&(struct command_result){0},
                    "timeout 1 %s -port 0 -peerPort 0 -dataPath %s",
                    sandbox.binary, n->server->dir);
        node_start(n);
    }
    cluster_mend();
    for (int i = 0; i < FIRST; i++)
        check(keys_ask(i, "GET", ""), "node%d does not have all", i + 1);
    return 0;
}

/* What would mix up two clusters, or two nodes, is refused. */
static void test_refusals(void **state) {
    struct server *alone = server_new("alone");

    (void)state;
    check_no_start("node2", "-name node2 -dataPath %s/other -etcd %s %s",
                   sandbox.dir, etcd_url, secret_flag);
    node_end(&nodes[2], SIGTERM);
    check_no_start(nodes[2].server->dir, "-name node3 -dataPath %s",
                   nodes[2].server->dir);
    node_start(&nodes[2]);
    server_add_args(alone, "-name alone -port 0 -peerPort 0");
    server_start(alone);
    server_wait_ready(alone);
    check(request_status(alone->port, "PUT", "/own") == 201, "cannot write");
    server_stop(alone);
    check_no_start(alone->dir, "-name alone -dataPath %s -etcd %s %s",
                   alone->dir, etcd_url, secret_flag);
    cluster_mend();
}

/* A copy of a node's directory, made while it runs, does no harm. Under the name
   of another node it does not start; under the same one of the two ends, and says
   why, and whichever clients ask tells them nothing old. */
static void test_copies(void **state) {
    struct server *copy = server_new("copy");
    struct server *both[] = {nodes[2].server, copy};
    int gone = 0, code;
    struct command_result o;
    long until;
    char *log;

    (void)state;
    load_begin();
    load_more(300);
    run_command(&o, "cp -r %s %s; rm %s/lock", both[0]->dir, copy->dir,
                copy->dir);
    check_no_start("node", "-name node2 -dataPath %s -etcd %s %s", copy->dir,
                   etcd_url, secret_flag);
    load_more(300);

    copy->port = port_reserve_pair();
    server_add_args(copy, "-name node3 -port %d -peerPort %d -etcd %s %s",
                    copy->port, copy->port - 1, etcd_url, secret_flag);
    nodes[FIRST] = (struct node){.server = copy, .listener = -1};
    trouble_begin(1u << 2 | 1u << FIRST, true);
    load_ask(FIRST, true);
    server_start(copy);
    until = now_ms() + TIMEOUT_MS;
    while ((code = process_wait(both[gone]->pid, 10)) < 0) {
        check(now_ms() < until, "both go on");
        gone = !gone;
    }
    both[gone]->pid = 0;
    log = server_log(both[gone]);
    print_step("%s ends: %s", gone ? "the copy" : "the first", log);
    check(code == 1 && text_count(log, "estoraje: ") == 1, "%d: %s", code, log);
    free(log);
    load_more(1000);
    load_ask(FIRST, false);
    if (gone == 0) {
        server_stop(copy);
        node_start(&nodes[2]);
    }
    trouble_end();
    load_end();
}

/* While etcd is away all goes on; a node that fails then stops it, and one that
   starts says what it waits for, until etcd is back. */
static void test_etcd_away(void **state) {
    struct client c = client_make(nodes[1].server->port), writes[40];
    char text[80];

    (void)state;
    wait_until(client_request_text(&c, "GET", "/_ready", NULL) == 200 &&
                   strstr(c.body, "etcd nowhere.invalid:9 ") != NULL,
               TIMEOUT_MS, "an etcd that is not there is not named: %s",
               c.body);
    load_begin();
    load_more(300);
    server_kill(etcd);
    load_more(1000);
    wait_until(client_request_text(&c, "GET", "/_ready", NULL) == 200 &&
                   strstr(c.body, "degraded: ") != NULL,
               TIMEOUT_MS, "/_ready: %d %s", c.status, c.body);
    load_end();
    node_end(&nodes[2], SIGKILL);
    wait_until(client_request_text(&c, "GET", "/spread/1", NULL) == 503,
               TIMEOUT_MS, "%d", c.status);
    for (int i = 0; i < 40; i++) {
        writes[i] = client_make(c.port);
        sprintf(text, "DELETE /spread/%d HTTP/1.1\r\nHost: h\r\n\r\n", i);
        check(client_connect(&writes[i]) &&
                  client_send(&writes[i], text, strlen(text)),
              "not sent");
        sleep_ms(1);
    }
    for (int i = 0; i < 40; i++) {
        check(client_read_response(&writes[i], false) == 503,
              "%d, and nothing was done", writes[i].status);
        client_free(&writes[i]);
    }
    node_start(&nodes[2]);
    wait_until(request_status(nodes[2].server->port, "GET", "/_health") == 200,
               TIMEOUT_MS, "a node without etcd does not serve /_health");
    check(request_status(nodes[2].server->port, "GET", "/spread/1") == 503,
          "a node without a view answers");
    etcd_start();
    wait_until(client_request_text(&c, "GET", "/spread/1", NULL) == 200,
               TIMEOUT_MS, "%d", c.status);
    client_free(&c);
    cluster_mend();
}

/* Asks one node to remove another one. */
static int node_remove(int by, int i, const char *query, const char *headers) {
    struct client c = client_make(nodes[by].server->port);
    char target[48];
    int status;

    snprintf(target, sizeof target, "/_nodes/delete/node%d%s", i + 1, query);
    status = client_request(&c, "DELETE", target, headers, NULL, 0);
    client_free(&c);
    return status;
}

/* Who removes a node has to show the secret; and has to insist where data may be
   lost by it, but then the cluster goes on with what is left. A new node with
   the name of the lost one may be there already, and in a place before it. If all
   are told to leave while no view can say so, they stay: nobody could take over. */
static void test_removal(void **state) {
    static const char secret[] = "Authorization: Bearer open-sesame\r\n";
    struct client c = client_make(nodes[0].server->port);
    int first, lost;

    (void)state;
    check(client_request_text(&c, "GET", "/_cluster_status", NULL) == 200,
          "no status");
    first = strstr(c.body, "node2") < strstr(c.body, "node3") ? 1 : 2;
    lost = 3 - first;
    check(node_remove(0, first, "", NULL) == 403, "removed without the secret");
    check(node_remove(0, first, "", "Authorization: Bearer open\r\n") == 403,
          "removed with another secret");
    check(node_remove(0, first, "", secret) == 202, "not removed");
    node_leaves(&nodes[first]);
    node_end(&nodes[lost], SIGKILL);
    wait_until(client_request_text(&c, "GET", "/spread/1", NULL) == 503 &&
                   strstr(c.body, nodes[lost].server->name) != NULL,
               TIMEOUT_MS, "it does not say who is missing: %d %s", c.status,
               c.body);
    wait_until(node_remove(0, lost, "", secret) == 409, TIMEOUT_MS,
               "the last other replica can be removed");
    node_files(&nodes[lost], "files $d | xargs rm -r");
    node_start(&nodes[lost]);
    wait_until(client_request_text(&c, "GET", "/_cluster_status", NULL) ==
                       200 &&
                   text_count(c.body, lost == 1 ? "node2" : "node3") == 2,
               TIMEOUT_MS, "the new node does not come: %s", c.body);
    check(node_remove(0, lost, "?force", secret) == 202,
          "not removed by force");
    cluster_mend();
    server_kill(etcd);
    check(node_remove(lost, 0, "", secret) == 202 &&
              node_remove(0, lost, "", secret) == 202,
          "one may not leave");
    etcd_start();
    wait_until(client_request_text(&c, "GET", "/_cluster_status", NULL) ==
                       200 &&
                   text_count(c.body, "Leaving") == 2,
               TIMEOUT_MS, "not all are to leave: %s", c.body);
    client_free(&c);
    sleep_ms(1000); /* partitions move after half a second without a change */
    check(keys_ask(0, "GET", "") && keys_ask(0, "PUT", ""), "not all is there");
}

/* ---- All of them ----------------------------------------------------- */

#define TEST(name, begin) \
    cmocka_unit_test_setup_teardown(name, begin, load_drop)

/* Runs all tests; not 0 if one failed. */
int main(void) {
    const struct CMUnitTest three[] = {
        cmocka_unit_test(test_checker),
        TEST(test_faults, three_begin),
        TEST(test_restarts, three_begin),
        TEST(test_two_down, three_begin),
        TEST(test_join_and_leave, three_begin),
    };
    const struct CMUnitTest founded[] = {
        TEST(test_refusals, founded_begin),
        TEST(test_copies, founded_begin),
        TEST(test_etcd_away, founded_begin),
        TEST(test_removal, founded_begin),
    };
    int failed;

    sandbox_prefer_memory(1);
    harness_init(600);
    failed = cmocka_run_group_tests(three, NULL, nodes_end);
    return failed + cmocka_run_group_tests(founded, NULL, nodes_end);
}
