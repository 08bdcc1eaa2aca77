/*
 * soak.c - The long run. soak.sh starts it, and describes its settings.
 *
 * In each round, one event after another disturbs the nodes b, c and d, and
 * then they are left calm. Node a runs from beginning to end, so that a restart
 * cannot hide its leaks.
 *
 * The load of cluster.h runs all the time. Whenever the main thread waits, it
 * acts as a second client, which overwrites the gigabytes again and again. Any
 * error or wrong response ends the run. Pauses are only reported, because all
 * nodes and their disks share the processors of one machine.
 */
#include "../support/cluster.h"

#include <sys/param.h>

#define NAMES "abcd"
constexpr int MINUTE_MS = 60000;

/* A node stays killed, frozen or stopped so long. */
constexpr int DOWN_MS = 15000;

constexpr int SETTLE_MS = 20 * MINUTE_MS;

/* We promise that a tombstone goes within this time. */
constexpr int TOMBSTONE_MS = 10 * MINUTE_MS;

/* ---- The data */

constexpr int BATCH_MB = 4; /* A batch has so many values of a megabyte. */
constexpr int SMALL_PER_MB = 10;
#define SMALL_VALUE "a small value"
constexpr int PASSING_A_TURN = 8;
constexpr int PACE_MS = 300;

/* The "large" keys hold the gigabytes. The "small" keys fill the index, and are
 * written once. A "passing" key is written once, and expires or is deleted. */
static struct batch *large;
static int batch_count, small_count, passing_count;
static int overwritten_count; /* It counts batches. */

/* Both clients use the nodes with these names. */
static char serving[sizeof NAMES];

static const struct node *any_node(void) {
    return node_named(serving[(size_t)random() % strlen(serving)]);
}

/* Start the load on all running nodes but `spared`, which may be null. */
static void clients_start(const struct node *spared) {
    memset(serving, 0, sizeof serving);
    for (const char *name = NAMES; *name != '\0'; name++) {
        if (node_named(*name)->pid != 0 && node_named(*name) != spared)
            serving[strlen(serving)] = *name;
    }
    load_start(serving, SLOW);
}

static void data_write(int megabytes) {
    batch_count = megabytes / BATCH_MB;
    small_count = megabytes * SMALL_PER_MB;
    EXPECT(batch_count > 0, "SOAK_MB is too small");
    printf("Writing %d MB.\n", megabytes);
    large = calloc((size_t)batch_count, sizeof *large);
    for (int i = 0; i < batch_count; i++) {
        large[i] = (struct batch){text("/large/%d/", i), BATCH_MB, 1000000};
        batch_put(a, large[i]);
    }
    http_expect_many(a, "PUT /small/", SMALL_VALUE, small_count, 200);
}

/* Write a key that has never existed, and make it go away again. */
static void passing_write(void) {
    char *key = text("/passing/%d", passing_count++);

    if (passing_count % 2 == 0) {
        http_expect(any_node(), text("PUT %s", key), "TTL: 5\r\n", "v", 200);
    } else {
        put(any_node(), key, "v");
        put(any_node(), key, nullptr);
    }
}

/* Take one turn as a client. The read sees a loss before the write hides it.
 * Each write makes the values a byte longer, so an old value is noticed. */
static void data_exercise(void) {
    struct batch *batch = &large[overwritten_count++ % batch_count];

    batch_expect(any_node(), *batch);
    batch->len++;
    batch_put(any_node(), *batch);
    for (int i = 0; i < PASSING_A_TURN; i++)
        passing_write();
    load_progress();
    sleep_ms(PACE_MS);
}

static void data_exercise_for(int64_t ms) {
    for (int64_t until = now_ms() + ms; now_ms() < until;)
        data_exercise();
}

/* Like WAIT_UNTIL, but patient enough for gigabytes. */
#define EXERCISE_UNTIL(condition)                                 \
    for (int64_t give_up_at = now_ms() + SETTLE_MS; !(condition); \
         data_exercise())                                         \
    EXPECT(now_ms() < give_up_at, "timed out waiting until %s", #condition)

/* Expect that repair comes to an end, and then list and read all keys. */
static void data_check(void) {
    clients_start(nullptr);
    for (const char *name = serving; *name != '\0'; name++) {
        const struct node *node = node_named(*name);

        EXERCISE_UNTIL(node_metric(node, "unconfirmed_records") == 0);
    }
    load_stop();

    printf("Reading all data.\n");
    for (int i = 0; i < batch_count; i++) {
        batch_expect_listed(any_node(), large[i]);
        batch_expect(any_node(), large[i]);
    }
    char *small =
        http_expect(a, "GET /_export?prefix=small/", "", nullptr, 200).body;
    assert_int_equal(occurrences(small, SMALL_VALUE), small_count);
    sleep_ms(6000); /* The last TTL ends. */
    batch_expect_listed(a, (struct batch){.prefix = "/passing/"});
}

/* ---- Events. A node's directory is $DISKS/disk-NAME/data. */

enum event { REPLACE, JOIN, REMOVE, KILL, FREEZE, STOP, CALM };
static const char *const event_names[] = {
    "new disk", "join", "removal", "kill -9", "freeze", "SIGTERM", "calm"};

/* Choose one of b, c and d: the spare one, or else a running one. */
static struct node *node_choose(bool wants_spare) {
    for (;;) {
        struct node *node = node_named("bcd"[random() % 3]);
        bool is_spare = node->pid == 0;

        if (is_spare == wants_spare)
            return node;
    }
}

/* Signal a node, and leave it down for a while. The read of a large value may
 * get 503 if the node has begun to send it, so we first wait for a moment. */
static void node_fail(const struct node *node, int signal_number) {
    kill(node->pid, signal_number);
    sleep_ms(MOMENT_MS);
    data_exercise_for(DOWN_MS);
}

/* Start a node with a cold cache, or with an empty directory. */
static void node_begin(struct node *node, bool is_empty) {
    char *path = text("\"$DISKS\"/disk-%s/data", node->name);

    if (is_empty)
        MUST("rm -rf %s", path);
    else
        MUST("for log in %s/*.data; do"
             " dd if=\"$log\" iflag=nocache count=0 status=none; done",
             path);
    node_spawn(node);
}

/* Cause an event, and return when its node is ready again, or has left. */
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
        EXERCISE_UNTIL(!process_is_running(node->pid));
        assert_int_equal(node_wait(node), 0);
    }
    if (event != REMOVE)
        EXERCISE_UNTIL(is_ready(node) || !process_is_running(node->pid));
}

/* ---- What node a uses */

static int64_t started_at;

struct usage {
    double keys, memory_mb, descriptors, disk_mb;
};

/* Return the number that a shell command prints. */
static double measure(const char *command) {
    MUST("{ %s; } >measure.out 2>/dev/null", command);
    return strtod(file_read("measure.out", nullptr), nullptr);
}

/* Print a row for an event that began at `began_at`, and return its numbers. */
static struct usage usage_print(enum event event, const char *name,
                                int64_t began_at, int slowest_ms) {
    struct usage usage = {
        .keys = node_metric(a, "keys"),
        .memory_mb = (double)node_statistic(a, "status", "VmRSS:") / 1000,
        .descriptors = measure(text("ls /proc/%d/fd | wc -l", a->pid)),
        .disk_mb = measure("du -sB1 \"$DISKS\"/disk-a/data | cat") / 1e6};

    printf("%6.1f %-8s %4s %7.0f %10d %10d %7.0f %9.0f %4.0f %7.0f\n",
           (double)(now_ms() - started_at) / MINUTE_MS, event_names[event],
           name, (double)(now_ms() - began_at) / 1000, slowest_ms,
           overwritten_count * BATCH_MB, usage.keys, usage.memory_mb,
           usage.descriptors, usage.disk_mb);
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

    EXPECT(value != nullptr && strtod(value, nullptr) > 0,
           "%s must be positive", name);
    return atof(value);
}

/* Run each event once. The calm takes the rest of the round, but at least half
 * of it. If that is long enough, all earlier tombstones must be gone. */
static void round_run(int64_t round_ms) {
    int64_t ends_at = now_ms() + round_ms;

    for (enum event event = REPLACE; event < CALM; event++) {
        struct node *node = node_choose(event == JOIN);

        clients_start(node);
        int64_t began_at = now_ms();
        event_cause(event, node);
        int slowest_without_ms = load_stop();

        clients_start(nullptr);
        EXERCISE_UNTIL(cluster_is_settled());
        data_exercise_for(round_ms / 60); /* Repairs go on after the event. */
        int slowest_with_ms = load_stop();
        usage_print(event, node->name, began_at,
                    MAX(slowest_without_ms, slowest_with_ms));
    }

    int earlier_count = passing_count;
    int64_t calm_at = now_ms();
    clients_start(nullptr);
    data_exercise_for(MAX(ends_at - calm_at, round_ms / 2));
    struct usage usage = usage_print(CALM, "", calm_at, load_stop());
    usage_judge(usage, batch_count * BATCH_MB);

    int lasting_count = batch_count * BATCH_MB + small_count + LOAD_KEYS;
    if (now_ms() - calm_at >= TOMBSTONE_MS)
        EXPECT(usage.keys <= lasting_count + passing_count - earlier_count,
               "tombstones have stayed for over ten minutes");
    else
        printf("The calm was too short to show that tombstones go.\n");
}

TEST_CASE(soak) {
    double rounds = soak_setting("SOAK_ROUNDS");
    double round_ms = soak_setting("SOAK_MINUTES") * MINUTE_MS / rounds;

    alarm(0); /* Cancel the harness's time limit for a test. */
    cluster_create();
    for (const char *name = NAMES; *name != '\0'; name++) {
        struct node *node = node_named(*name);

        node->can_have_faults = false;
        node->flags = text("%s -replace -dataPath \"$DISKS\"/disk-%c/data",
                           node->flags, *name);
    }
    cluster_add("abc");
    data_write((int)soak_setting("SOAK_MB"));

    printf("The last four columns are about node a.\n"
           "%6s %-8s %4s %7s %10s %10s %7s %9s %4s %7s\n",
           "minute", "event", "node", "seconds", "slowest ms", "written MB",
           "keys", "memory MB", "fds", "disk MB");
    started_at = now_ms();
    for (int i = 0; i < rounds; i++)
        round_run((int64_t)round_ms);
    if (overwritten_count < batch_count * 3 / 2)
        printf("Too little was overwritten to show that compaction works.\n");
    data_check();
}
