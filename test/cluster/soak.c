/*
 * soak.c - The long run. soak.sh starts it, and describes its settings.
 *
 * Each key has one client, which makes one request at a time and never writes
 * the same value twice. So the client knows every byte that a read must return.
 * The "lasting" keys hold the gigabytes, and are written again and again. A
 * "passing" key is written once, and then expires or is deleted.
 *
 * Meanwhile, the main thread is the operator. In each round, it disturbs the
 * nodes b, c and d with one event after another, and then leaves them calm.
 * Node a runs from beginning to end, so that a restart cannot hide its leaks.
 *
 * A wrong answer ends the run at once. An error that the contract does not
 * allow fails it at the end, so that the report is complete.
 */
#include "../support/cluster.h"

#include <pthread.h>
#include <sys/param.h>

#define NODES    4
#define CLIENTS  8
#define PACE_MS  50 /* A client rests this long after each turn. */
#define HOT_KEYS 64 /* Half of a client's turns go to so many keys. */
#define TTL_MAX  10

#define MINUTE_MS 60000
#define DOWN_MS   15000 /* A node stays killed, frozen or stopped so long. */
#define SETTLE_MS (20 * MINUTE_MS)

/* A node reads its clock a moment before it reads a request. */
#define CLOCK_SLACK_MS 200

/* These limits are from the README. */
#define SMALL_BYTES  (64 * 1024)
#define PAUSE_MS     500
#define TOMBSTONE_MS (10 * MINUTE_MS)

/* ---- Keys and values */

struct key {
    int id;
    int last_sent; /* The values of a key are numbered from 1 on. */
    int current;   /* It is 0 if the key is absent. */

    /* A value with a TTL expires between these times. Otherwise they are 0. */
    int64_t present_until, absent_from;

    /* A write has failed, and so has the run. We no longer use the key. */
    bool is_in_doubt;
};

/* The ids of passing keys follow those of the lasting ones. */
static struct key *lasting;
static int lasting_count;
static _Atomic int passing_count;

/* One lasting key in 16 has up to 1 MiB. All other keys have up to 4 KiB. */
static size_t value_bytes(int id) {
    uint64_t hash = ring_hash(0, &id, sizeof id);
    bool may_be_large = id < lasting_count && hash % 16 == 0;

    return 32 + hash / 16 % (may_be_large ? MIB : 4096);
}

/* Return a new string that begins with its number. The rest is different for
 * each key and number, and has no period. */
static char *value_new(int id, int number) {
    size_t len = value_bytes(id);
    char *value = calloc(len + 1, 1);
    uint64_t noise = ring_hash((uint64_t)number, &id, sizeof id);

    for (size_t i = (size_t)sprintf(value, "%d ", number); i < len; i++) {
        noise = noise * 6364136223846793005 + 1; /* Knuth's MMIX generator. */
        value[i] = (char)('0' + (noise >> 58));
    }
    return value;
}

/* ---- Requests. Each counts for the event during which it ends. */

enum event { FILL, REPLACE, JOIN, REMOVE, KILL, FREEZE, STOP, CALM, CHECK };
static const char *const event_names[] = {
    "first writes", "new disk", "join", "removal",   "kill -9",
    "freeze",       "SIGTERM",  "calm", "last reads"};

static struct tally {
    int requests, pauses, errors, forbidden_errors;
    int64_t slowest_ms;
} tallies[COUNT(event_names)];
static pthread_mutex_t tally_lock = PTHREAD_MUTEX_INITIALIZER;

static _Atomic enum event current_event;
static _Atomic bool is_in_service[NODES]; /* Clients may use the node. */
static _Atomic int users[NODES];          /* Its requests under way. */
static _Atomic int64_t failed_at;         /* When a node last failed. */
static _Atomic bool is_running = true;
static char *_Atomic violation; /* It describes a wrong answer, or is NULL. */

static void tally_add(int64_t duration_ms, bool is_error, bool is_allowed) {
    struct tally *tally = &tallies[current_event];

    pthread_mutex_lock(&tally_lock);
    tally->requests++;
    tally->slowest_ms = MAX(tally->slowest_ms, duration_ms);
    if (duration_ms >= PAUSE_MS)
        tally->pauses++;
    if (is_error)
        tally->errors++;
    if (is_error && !is_allowed)
        tally->forbidden_errors++;
    pthread_mutex_unlock(&tally_lock);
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

/* Send a request to any node that is in service. Print and count an error. */
static struct response request(const char *method, int id, const char *headers,
                               const char *body) {
    char *line = text("%s /%s/%d", method,
                      id < lasting_count ? "lasting" : "passing", id);
    int index = node_acquire();
    const struct node *node = node_named((char)('a' + index));
    int64_t sent_at = now_ms();
    struct response got = http(node, line, headers, body);
    bool is_read = strcmp(method, "GET") == 0;
    bool is_error = got.status != 200 && !(is_read && got.status == 404);

    /* The contract allows just one error: 503 for the read of a large value
     * that a node had begun to send when it failed. */
    bool is_allowed = got.status == 503 && is_read &&
                      value_bytes(id) > SMALL_BYTES && sent_at <= failed_at;

    users[index]--;
    tally_add(now_ms() - sent_at, is_error, is_allowed);
    if (is_error)
        printf("%s on %s got %d %.*s\n", line, node->name, got.status,
               (int)MIN(strcspn(got.body, "\n"), 200), got.body);
    free(line);
    return got;
}

/* ---- The clients */

/* Judge the value that a read, which was sent at `sent_at`, has just seen. */
static void key_observe(struct key *key, int number, int64_t sent_at) {
    bool has_ttl = key->absent_from != 0;

    if (has_ttl && number == 0 && now_ms() >= key->present_until)
        *key = (struct key){.id = key->id, .last_sent = key->last_sent};
    else if (number != key->current)
        violation = text("key %d has the value %d instead of %d (0 is absent)",
                         key->id, number, key->current);
    else if (has_ttl && sent_at > key->absent_from)
        violation = text("key %d has outlived its TTL", key->id);
}

static void key_read(struct key *key) {
    if (key->is_in_doubt)
        return;
    int64_t sent_at = now_ms();
    struct response got = request("GET", key->id, "", NULL);

    if (got.status == 404)
        key_observe(key, 0, sent_at);
    if (got.status == 200) {
        int number = atoi(got.body);
        char *expected = value_new(key->id, number);

        if (got.len != strlen(expected) || strcmp(got.body, expected) != 0)
            violation = text("key %d has a damaged value", key->id);
        key_observe(key, number, sent_at);
        free(expected);
    }
    response_free(got);
}

enum write { PERMANENT, WITH_TTL, DELETION };

static void key_write(struct key *key, enum write kind) {
    int64_t ttl_ms = 1000 * (1 + random() % TTL_MAX);
    char headers[32] = "";

    key->current = kind == DELETION ? 0 : ++key->last_sent;
    char *value = kind == DELETION ? NULL : value_new(key->id, key->current);
    if (kind == WITH_TTL)
        sprintf(headers, "TTL: %d\r\n", (int)(ttl_ms / 1000));

    int64_t sent_at = now_ms();
    struct response got =
        request(kind == DELETION ? "DELETE" : "PUT", key->id, headers, value);
    if (kind == WITH_TTL) {
        key->present_until = sent_at + ttl_ms - CLOCK_SLACK_MS;
        key->absent_from = now_ms() + ttl_ms + 1000 + CLOCK_SLACK_MS;
    }
    if (got.status != 200)
        key->is_in_doubt = true;
    response_free(got);
    free(value);
}

/* The first read sees a loss before the write hides it, and the second read
 * sees a replica that lags. A key with a TTL is only read until it expires. */
static void lasting_exercise(struct key *key, bool is_hot) {
    long percent = random() % 100;

    key_read(key);
    if (key->absent_from != 0 || key->is_in_doubt)
        return;
    if (percent < 3)
        key_write(key, DELETION);
    else if (percent < 6 && is_hot)
        key_write(key, WITH_TTL);
    else
        key_write(key, PERMANENT);
    key_read(key);
}

/* Write a key that has never existed, and make it go away again. */
static void passing_exercise(void) {
    struct key key = {.id = lasting_count + passing_count++};
    bool has_ttl = key.id % 2 == 0;

    key_write(&key, has_ttl ? WITH_TTL : PERMANENT);
    if (!has_ttl)
        key_write(&key, DELETION);
    key_read(&key);
}

/* A client is given its first key, and owns every CLIENTS-th key from there. */
static void *client_fill(void *first) {
    for (int i = ((struct key *)first)->id; i < lasting_count; i += CLIENTS)
        key_write(&lasting[i], PERMANENT);
    return NULL;
}

static void *client_exercise(void *first) {
    while (is_running && violation == NULL) {
        bool is_hot = random() % 2 == 0;
        long count = is_hot ? HOT_KEYS : lasting_count / CLIENTS;

        lasting_exercise((struct key *)first + random() % count * CLIENTS,
                         is_hot);
        passing_exercise();
        sleep_ms(PACE_MS);
    }
    return NULL;
}

static void *client_check(void *first) {
    for (int i = ((struct key *)first)->id; i < lasting_count; i += CLIENTS)
        key_read(&lasting[i]);
    return NULL;
}

static pthread_t clients[CLIENTS];

static void clients_start(void *(*run)(void *)) {
    for (int i = 0; i < CLIENTS; i++)
        assert_int_equal(pthread_create(&clients[i], NULL, run, &lasting[i]),
                         0);
}

static void clients_join(void) {
    for (int i = 0; i < CLIENTS; i++)
        pthread_join(clients[i], NULL);
    EXPECT(violation == NULL, "%s", violation);
}

/* ---- The operator. A node's directory is $DISKS/disk-NAME/data. */

/* Let time pass, and fail if a client has seen a wrong answer meanwhile. */
static void operator_rest(int64_t ms) {
    for (int64_t until = now_ms() + ms; now_ms() < until; sleep_ms(100))
        EXPECT(violation == NULL, "%s", violation);
}

/* Like WAIT_UNTIL, but patient enough for gigabytes. */
#define AWAIT(condition)                                          \
    for (int64_t give_up_at = now_ms() + SETTLE_MS; !(condition); \
         operator_rest(200))                                      \
    EXPECT(now_ms() < give_up_at, "timed out waiting until %s", #condition)

/* Choose one of b, c and d: the spare one, or else a running one. Return it
 * once no client uses it. */
static struct node *node_withdraw(bool wants_spare) {
    int index;

    do
        index = 1 + (int)(random() % (NODES - 1));
    while (is_in_service[index] == wants_spare);
    is_in_service[index] = false;
    AWAIT(users[index] == 0);
    return node_named((char)('a' + index));
}

/* Signal a node, and leave it down for a while. A request that begins in the
 * next moment may still meet the node, or not know yet that it has failed. */
static void node_fail(const struct node *node, int signal_number) {
    failed_at = now_ms() + PAUSE_MS;
    kill(node->pid, signal_number);
    operator_rest(DOWN_MS);
}

/* Start a node with a cold cache, or with an empty directory. */
static void node_begin(struct node *node, bool is_empty) {
    char *path = text("\"$DISKS\"/disk-%s/data", node->name);

    if (is_empty)
        MUST("rm -rf %s", path);
    else
        MUST("for log in %s/*.log; do"
             " dd if=\"$log\" iflag=nocache count=0 status=none; done",
             path);
    node_spawn(node);
}

/* Cause an event, and return when the cluster has got over it. */
static void event_cause(enum event event, struct node *node) {
    switch (event) {
    case REPLACE:
    case KILL:
        node_fail(node, SIGKILL);
        node_kill(node);
        node_begin(node, event == REPLACE);
        break;
    case JOIN: node_begin(node, true); break;
    case FREEZE:
        node_fail(node, SIGSTOP);
        kill(node->pid, SIGCONT);
        break;
    case STOP:
        node_fail(node, SIGTERM);
        assert_int_equal(node_wait(node), 0);
        node_begin(node, false);
        break;
    default:
        assert_int_equal(remove_node(a, node->name), 200);
        AWAIT(!process_is_running(node->pid));
        assert_int_equal(node_wait(node), 0);
    }
    if (event != REMOVE) {
        AWAIT(is_ready(node) || !process_is_running(node->pid));
        is_in_service[node->name[0] - 'a'] = true;
    }
    AWAIT(cluster_is_settled());
}

/* ---- What node a uses */

static int64_t started_at;

struct usage {
    double keys, memory_mb, descriptors, disk_mb;
};

/* Return the number that a shell command prints. */
static double measure(const char *command) {
    MUST("{ %s; } >measure.out 2>/dev/null", command);
    return atof(file_read("measure.out", NULL));
}

/* Print a row for an event that began at `began_at`, and return its numbers. */
static struct usage usage_print(const char *name, int64_t began_at) {
    char *memory = text("awk '/^VmRSS/ { print $2 }' /proc/%d/status", a->pid);
    struct usage usage = {
        .keys = node_metric(a, "keys"),
        .memory_mb = measure(memory) / 1000,
        .descriptors = measure(text("ls /proc/%d/fd | wc -l", a->pid)),
        .disk_mb = measure("du -sB1 \"$DISKS\"/disk-a/data | cat") / 1e6};

    printf("%6.1f %-12s %4s %7.0f %12d %9.0f %9.0f %4.0f %7.0f\n",
           (double)(now_ms() - started_at) / MINUTE_MS,
           event_names[current_event], name,
           (double)(now_ms() - began_at) / 1000, passing_count, usage.keys,
           usage.memory_mb, usage.descriptors, usage.disk_mb);
    return usage;
}

/* Judge the end of a round, when node a has every key. Memory and descriptors
 * must stay near those of the first round. At most half of a log may be
 * garbage, apart from small logs and from the compaction that is under way. */
static void usage_judge(struct usage usage, double live_mb) {
    static struct usage first;

    if (first.keys == 0)
        first = usage;
    EXPECT(usage.disk_mb <= 2.1 * live_mb + 100, "disk use has grown");
    EXPECT(usage.memory_mb <= 1.25 * first.memory_mb + 64, "memory has grown");
    EXPECT(usage.descriptors <= first.descriptors + 16, "descriptors leak");
}

/* ---- The run */

static double soak_setting(const char *name) {
    const char *value = getenv(name);

    EXPECT(value != NULL && atof(value) > 0, "%s must be positive", name);
    return atof(value);
}

/* Start three nodes, and write lasting keys with so many megabytes. */
static void cluster_fill(double megabytes) {
    for (double bytes = 0; bytes < 1e6 * megabytes;) {
        lasting_count++;
        bytes += (double)value_bytes(lasting_count - 1);
    }
    EXPECT(lasting_count >= CLIENTS * HOT_KEYS, "SOAK_MB is too small");
    lasting = calloc((size_t)lasting_count, sizeof *lasting);
    for (int i = 0; i < lasting_count; i++)
        lasting[i].id = i;

    cluster_create();
    for (char name = 'a'; name < 'a' + NODES; name++) {
        struct node *node = node_named(name);
        node->can_have_faults = false;
        node->flags = text("%s -replace -dataPath \"$DISKS\"/disk-%c/data",
                           node->flags, name);
    }
    cluster_add("abc");
    is_in_service[0] = is_in_service[1] = is_in_service[2] = true;
    printf("Writing %d lasting keys with %.0f MB.\n", lasting_count, megabytes);
    clients_start(client_fill);
    clients_join();
}

/* Run each event once. The calm takes the rest of the round, but at least half
 * of it. If that is long enough, all earlier tombstones must be gone. */
static void round_run(int64_t round_ms, double live_mb) {
    int64_t ends_at = now_ms() + round_ms;

    for (enum event event = REPLACE; event < CALM; event++) {
        struct node *node = node_withdraw(event == JOIN);
        int64_t began_at = now_ms();

        current_event = event;
        event_cause(event, node);
        usage_print(node->name, began_at);
        operator_rest(round_ms / 60); /* Repairs go on after the event. */
    }

    int earlier_count = passing_count;
    int64_t calm_at = now_ms();
    current_event = CALM;
    operator_rest(MAX(ends_at - calm_at, round_ms / 2));
    struct usage usage = usage_print("", calm_at);
    usage_judge(usage, live_mb);
    if (now_ms() - calm_at >= TOMBSTONE_MS)
        EXPECT(usage.keys <= lasting_count + passing_count - earlier_count,
               "tombstones have stayed for over ten minutes");
    else
        printf("The calm was too short to show that tombstones go.\n");
}

/* Print what the clients have seen. Return the number of forbidden errors. */
static int tallies_print(void) {
    int forbidden_errors = 0;

    printf("\n%-12s %9s %10s %11s %7s %10s\n", "event", "requests",
           "slowest ms", "over 0.5 s", "errors", "forbidden");
    for (enum event event = FILL; event <= CHECK; event++) {
        struct tally t = tallies[event];

        printf("%-12s %9d %10d %11d %7d %10d\n", event_names[event], t.requests,
               (int)t.slowest_ms, t.pauses, t.errors, t.forbidden_errors);
        forbidden_errors += t.forbidden_errors;
    }
    return forbidden_errors;
}

/* Expect that the listings have no passing key and the right number of lasting
 * ones, and that repair comes to an end. */
static void cluster_check(void) {
    int present_count = 0;

    for (int i = 0; i < lasting_count; i++)
        if (lasting[i].current != 0)
            present_count++;
    expect_read(a, "/?list&prefix=passing/", "");
    char *keys = http_expect(a, "GET /?list", "", NULL, 200).body;
    assert_int_equal(occurrences(keys, "\n"), present_count);
    for (char name = 'a'; name < 'a' + NODES; name++)
        if (node_named(name)->pid != 0)
            AWAIT(node_metric(node_named(name), "unconfirmed_records") == 0);
}

TEST_CASE(soak) {
    double megabytes = soak_setting("SOAK_MB");
    double rounds = soak_setting("SOAK_ROUNDS");
    double round_ms = soak_setting("SOAK_MINUTES") * MINUTE_MS / rounds;

    alarm(0); /* Cancel the harness's time limit for a test. */
    cluster_fill(megabytes);
    printf("The last four columns are about node a.\n"
           "%6s %-12s %4s %7s %12s %9s %9s %4s %7s\n",
           "minute", "event", "node", "seconds", "passing keys", "keys",
           "memory MB", "fds", "disk MB");
    started_at = now_ms();
    clients_start(client_exercise);
    for (int i = 0; i < rounds; i++)
        round_run((int64_t)round_ms, megabytes);
    is_running = false;
    clients_join();

    sleep_ms((TTL_MAX + 2) * 1000); /* Every TTL ends. */
    current_event = CHECK;
    clients_start(client_check);
    clients_join();
    int forbidden_errors = tallies_print();
    EXPECT(forbidden_errors == 0, "the contract forbids %d of the errors",
           forbidden_errors);
    cluster_check();
}
