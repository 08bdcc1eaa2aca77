/*
 * floods.c - Clients ask for more than a cluster can do.
 *
 * A flood may make the cluster slow, and may cause 503 and 504. It must not
 * cause a wrong answer or an exit, or make reads of small values fail. Memory
 * must stay within its limit, and service must be normal five seconds later.
 *
 * A flood keeps two cores busy, so `make test-floods` runs this program alone.
 * It uses a server without sanitizers, which is far faster and far smaller.
 */
#include "../support/cluster.h"

#include <sys/socket.h>

constexpr int RECOVERY_MS = 5000;

/* Expect `count` statuses of 200, 503 or 504, and return how many are 200. */
static int flood_judge(const char *statuses, int count) {
    int served = occurrences(statuses, "200");
    int shed = occurrences(statuses, "503") + occurrences(statuses, "504");

    EXPECT(served + shed == count, "the flood got:\n%s", statuses);
    print_message("The flood had %d of %d requests served.\n", served, count);
    return served;
}

/* Have `clients` clients make `count` requests to node a, as http_many() does,
 * and return how many got 200. */
static int flood(const char *line, const char *body, int clients, int count) {
    char *options = text("--parallel-max %d", clients);

    return flood_judge(http_many(a, line, options, body, count), count);
}

/* Do the same with one client for each key, which reads that key. */
static int flood_with_reads(char **keys, int count) {
    char *options = text("--parallel-max %d", count);
    char *list = keys[0] + strlen("/");

    for (int i = 1; i < count; i++)
        list = text("%s,%s", list, keys[i] + strlen("/"));
    char *line = text("GET /{%s}?", list);
    return flood_judge(http_many(a, line, options, nullptr, 1), count);
}

/* Start four nodes and a load. Give `keys` so many keys with this value, which
 * node a has to fetch from other nodes. The readers of one key would share its
 * value, so only those of different keys can fill a node's memory. */
static void cluster_start_with(const char *value, char **keys, int count) {
    cluster_start("abcd");
    for (int i = 0; i < count; i++) {
        keys[i] = key_placed("", "a");
        WAIT_UNTIL(http_status(a, text("PUT %s", keys[i]), value) == 200);
    }
    load_start("abcd", FLOODED);
}

/* End the load that has run during a flood of so many clients. Then check the
 * memory of a, b and c, and that service is normal again. */
static void flood_finish(size_t clients) {
    int64_t normal_at = now_ms() + RECOVERY_MS;
    struct batch large = {"/afterwards/", 4, 4 * MIB};

    load_stop();
    for (const char *name = "abc"; *name != '\0'; name++) {
        size_t kib = node_statistic(node_named(*name), "status", "VmHWM:");

        print_message("Node %c has needed %zu MiB.\n", *name, kib / 1024);
        assert_in_range(kib * 1024, 0, 1024 * MIB + clients * MIB / 2);
    }
    if (now_ms() < normal_at)
        sleep_ms(normal_at - now_ms());
    load_start("abc", SEAMLESS);
    load_finish();
    batch_put(a, large);
    batch_expect(b, large);
}

/* ---- Large values */

TEST_CASE(many_clients_transfer_the_largest_values) {
    enum { CLIENTS = 48 };
    char *value = repeated('v', 16 * MIB);
    char *keys[CLIENTS];

    cluster_start_with(value, keys, CLIENTS);
    assert_true(flood("PUT /huge", value, CLIENTS, CLIENTS) > 0);
    assert_true(flood_with_reads(keys, CLIENTS) > 0);
    flood_finish(CLIENTS);
}

/* What is meant for the frozen node must not pile up on the others. */
TEST_CASE(flood_does_not_wait_for_a_frozen_node) {
    enum { CLIENTS = 16, VALUES = 800 };

    cluster_start("abc");
    load_start("ab", FLOODED);
    kill(c->pid, SIGSTOP);
    assert_int_equal(flood("PUT /hot?", repeated('v', MIB), CLIENTS, VALUES),
                     VALUES);
    kill(c->pid, SIGCONT);

    /* Compaction may have fallen behind, but must catch up. */
    WAIT_UNTIL(node_metric(a, "log_bytes") < 8 * MIB);
    flood_finish(CLIENTS);
}

/* The disks of b and c are slower than those that estoraje is made for. */
TEST_CASE(cluster_heals_after_a_flood_on_slow_disks) {
    enum { CLIENTS = 128, VALUES = 200 };

    cluster_start("abc");
    load_start("abc", FLOODED);
    node_fault(b, "slow-disk", true);
    node_fault(c, "slow-disk", true);
    assert_true(flood("PUT /flood", repeated('v', MIB), CLIENTS, VALUES) > 0);
    flood_finish(CLIENTS);
}

/* The uploaders are faster than the disk, and would take all memory that gets
 * free if the readers had no budget of their own. The clock stands still, so we
 * measure the readers' wait in uploads. A disk of 60 MB/s takes 17 of those in
 * the five seconds that a read may last. */
TEST_CASE(slow_readers_get_their_values_beside_a_flood_of_uploads) {
    enum { UPLOADERS = 48, READERS = 25, UPLOADS_MAX = 17 };
    struct node *node = node_run_without_timeouts("");
    char *value = repeated('v', 16 * MIB);
    FILE *readers[READERS];

    for (int i = 0; i < READERS; i++)
        put(node, text("/large%d", i), value);
    file_write("value", value, strlen(value));
    node_fault(node, "slow-disk", true);
    for (int i = 0; i < UPLOADERS; i++)
        process_start("exec curl -s -T value '127.0.0.1:%d/flood/%d/[1-9]'",
                      node->port, i);
    WAIT_UNTIL(node_metric(node, "keys") >= READERS + 8);

    double keys_max = node_metric(node, "keys") + (double)UPLOADS_MAX;
    for (int i = 0; i < READERS; i++)
        readers[i] = http_start(node, text("GET /large%d", i), "", nullptr);
    for (int i = 0; i < READERS; i++) {
        while (!http_has_input(readers[i], 100))
            EXPECT(node_metric(node, "keys") < keys_max, "reader %d waits", i);
    }
    for (int i = 0; i < READERS; i++) {
        struct response response = http_finish(readers[i]);

        assert_int_equal(response.status, 200);
        assert_int_equal(response.len, 16 * MIB);
        response_free(response);
    }
}

/* The readers stall, and take all the memory for downloads on each old node. */
TEST_CASE(node_joins_although_slow_readers_fill_all_members) {
    enum { VALUES = 27 };
    FILE *readers[3][VALUES];

    cluster_start("abc");
    for (int i = 0; i < VALUES; i++)
        WAIT_UNTIL(http_status(a, text("PUT /%d", i), large_value(i)) == 200);
    for (size_t n = 0; n < COUNT(readers); n++)
        for (int i = 0; i < VALUES; i++)
            readers[n][i] =
                download_begin(node_named("abc"[n]), text("/%d", i), "");

    cluster_add("d");
    assert_true(node_metric(d, "live_bytes") >= 8 * MIB * VALUES);
    for (size_t n = 0; n < COUNT(readers); n++) {
        assert_true(node_metric(node_named("abc"[n]), "buffer_bytes") >=
                    16 * MIB * (VALUES - 1));
        for (int i = 0; i < VALUES; i++)
            fclose(readers[n][i]);
    }
}

/* Begin a transfer of `len` bytes that stalls with its value in memory. Even
 * numbers are uploads, and odd ones download the key of that number. */
static FILE *transfer_stall(const struct node *node, int number, size_t len) {
    char *key = text("/%zu/%d", len, number);

    if (number % 2 == 1) {
        FILE *client = http_connect(node);

        setsockopt(fileno(client), SOL_SOCKET, SO_RCVBUF, &(int){4096},
                   sizeof(int));
        http_send(client, text("GET %s", key), "", nullptr, 0);
        assert_true(http_has_input(client, PATIENCE_MS));
        return client;
    }
    FILE *client = http_start(node, text("PUT %s", key),
                              text("Content-Length: %zu\r\n", len), nullptr);
    assert_true(http_write(client, large_value(0), len - 1));
    return client;
}

/* Leave a large hole in a node's heap, as a burst of small uploads does. The
 * last of them stays, so the heap cannot shrink. The size of the hole depends
 * on the timing, so it must stay well below the room that the limit leaves. */
static void heap_perforate(const struct node *node) {
    enum { UPLOADS = 1000, LEN = 60000 };
    FILE *uploads[UPLOADS];
    struct rlimit usual = file_limit_raise(2 * UPLOADS);

    for (int i = 0; i < UPLOADS; i++)
        uploads[i] = transfer_stall(node, 2 * i, LEN);
    http_expect(node, "GET /_health", "", nullptr, 200);
    for (int i = 0; i < UPLOADS - 1; i++)
        fclose(uploads[i]);
    setrlimit(RLIMIT_NOFILE, &usual);
}

/* A quarter of the first transfers linger. In a heap, the others would leave
 * holes that are too small for the later values. */
TEST_CASE(transfers_of_growing_sizes_stay_within_the_memory_limit) {
    enum { EARLY = 160, LATE = 32 };
    const size_t early_len = 5 * MIB, late_len = 16 * MIB;
    struct node *node = node_run_without_timeouts("-sync second");
    char *early_value = repeated('v', early_len);
    FILE *early[EARLY], *late[LATE];

    for (int i = 1; i < EARLY; i += 2)
        put(node, text("/%zu/%d", early_len, i), early_value);
    for (int i = 1; i < LATE; i += 2)
        put(node, text("/%zu/%d", late_len, i), large_value(0));

    heap_perforate(node);
    for (int i = 0; i < EARLY; i++)
        early[i] = transfer_stall(node, i, early_len);
    for (int i = 0; i < EARLY; i++)
        if (i % 8 != 0 && i % 8 != 3)
            fclose(early[i]);
    WAIT_UNTIL((size_t)node_metric(node, "buffer_bytes") <=
               early_len * EARLY / 4 + MIB);
    for (int i = 0; i < LATE; i++)
        late[i] = transfer_stall(node, i, late_len);

    size_t kib = node_statistic(node, "status", "VmHWM:");
    print_message("The node has needed %zu MiB.\n", kib / 1024);
    assert_in_range(kib * 1024, 0, 1024 * MIB);
    for (int i = 0; i < EARLY; i++)
        if (i % 8 == 0 || i % 8 == 3)
            fclose(early[i]);
    for (int i = 0; i < LATE; i++)
        fclose(late[i]);
}

/* Start two nodes, of which a has only the address space that we promise to
 * need with so many clients. Idle clients make it start its spare workers, and
 * it then asks etcd for long enough to use one of those after the other. */
static void cluster_start_with_address_limit(const char *host, int clients) {
    enum { IDLE_CLIENTS = 40, ASKING_MS = 10000 };
    int kib = (1024 + 16) * 1024 + (IDLE_CLIENTS + clients) * 512;

    cluster_create();
    a->prefix = text("sh -c 'ulimit -v %d && exec \"$@\"' sh", kib);
    a->can_have_faults = false;
    a->flags = b->flags =
        text("-etcd http://%s:%d -host %s", host, etcd.port, host);
    cluster_add("ab");
    for (int i = 0; i < IDLE_CLIENTS; i++)
        assert_non_null(http_connect(a));
    sleep_ms(ASKING_MS);
}

TEST_CASE(member_fills_its_budgets_within_a_limit_on_its_address_space) {
    enum { TRANSFERS = 50 };
    const size_t len = 16 * MIB;

    cluster_start_with_address_limit("127.0.0.1", TRANSFERS);
    for (int i = 1; i < TRANSFERS; i += 2)
        put(a, text("/%zu/%d", len, i), large_value(0));
    for (int i = 0; i < TRANSFERS; i++)
        transfer_stall(a, i, len);
    put(a, "/one-more", large_value(0));
    print_message("The node has needed %zu MiB of address space.\n",
                  node_statistic(a, "status", "VmPeak:") / 1024);
}

/* glibc takes 64 MiB for each name that is resolved at the same time. */
TEST_CASE(member_with_hostnames_works_within_a_limit_on_its_address_space) {
    enum { UPLOADS = 25 };

    cluster_start_with_address_limit("localhost", UPLOADS);
    for (int i = 0; i < UPLOADS; i++)
        transfer_stall(a, 2 * i, 16 * MIB);
    put(a, "/one-more", large_value(0));
}

/* Let so many clients download a path again and again, as fast as they can.
 * Return how much they get during an upload of 1 MiB, at the best of five. */
static size_t downloaded_during_upload(const struct node *node,
                                       const char *path, int clients) {
    const char *value = repeated('v', MIB);
    size_t started_bytes = node_statistic(node, "io", "wchar:") + 2048 * MIB;
    size_t least_bytes = SIZE_MAX;
    pid_t wrk = process_start("exec wrk -t1 -c%d -d60 --timeout 60"
                              " http://127.0.0.1:%d%s >wrk.log",
                              clients, node->port, path);

    WAIT_UNTIL(node_statistic(node, "io", "wchar:") > started_bytes);
    for (int i = 0; i < 5; i++) {
        size_t before = node_statistic(node, "io", "wchar:");

        put(node, "/upload", value);
        size_t bytes = node_statistic(node, "io", "wchar:") - before;
        least_bytes = bytes < least_bytes ? bytes : least_bytes;
    }
    kill(wrk, SIGINT);
    assert_int_equal(process_wait(wrk), 0);
    print_message("%d clients got %zu MiB meanwhile.\n", clients,
                  least_bytes / MIB);
    return least_bytes;
}

/* We measure the upload's wait in bytes, so that any machine will do.
 * Without turns, each of the downloads would get about 16 MiB. */
TEST_CASE(fast_exports_and_downloads_do_not_starve_an_upload) {
    struct node *node = node_run("-sync second");

    for (int i = 0; i < 10; i++)
        put(node, text("/large%d", i), large_value(i));
    assert_in_range(downloaded_during_upload(node, "/_export?prefix=l", 40), 0,
                    40 * (6 * MIB));
    assert_in_range(downloaded_during_upload(node, "/large0", 500), 0,
                    500 * (2 * MIB));
}

/* Each value is longer than all before it. The disks are slow, so more writes
 * arrive while a HAVE waits for its sync. */
TEST_CASE(value_that_keeps_growing_is_served) {
    enum { WRITERS = 16, READS = 9 };
    const char *growing =
        "n = 0\n"
        "function request()\n"
        "    n = n + 1\n"
        "    return wrk.format('PUT', '/key', nil, ('v'):rep(3e5 + 10 * n))\n"
        "end\n";

    cluster_start("abc");
    put(a, "/key", "v");
    for (const char *name = "abc"; *name != '\0'; name++)
        node_fault(node_named(*name), "slow-disk", true);
    file_write("growing.lua", growing, strlen(growing));
    pid_t wrk = process_start("exec wrk -t1 -c%d -d100 -s growing.lua"
                              " http://127.0.0.1:%d >wrk.log",
                              WRITERS, a->port);
    WAIT_UNTIL(node_metric(b, "live_bytes") > 300000);

    size_t len = 0;
    for (int i = 0; i < READS; i++) {
        struct response read =
            http_expect(node_named("abc"[i % 3]), "GET /key", "", nullptr, 200);

        assert_int_equal(strspn(read.body, "v"), read.len);
        len = read.len;
        response_free(read);
    }
    assert_true(len > 300000 + 10 * WRITERS);
    kill(wrk, SIGINT);
    assert_int_equal(process_wait(wrk), 0);
}

TEST_CASE(node_that_runs_out_of_memory_says_so) {
    struct node *node = node_new("a");

    node->prefix = "sh -c 'ulimit -v 200000 && exec \"$@\"' sh";
    node_start(node);
    for (int i = 0; i < 20; i++)
        http_start(node, "PUT /key", "Content-Length: 16777216\r\n", nullptr);
    expect_exit(node, 1, "out of memory");
}

/* ---- Overloads that last. bench/overload.sh measures their rates. */

/* Let wrk send requests to a node for longer than any test lasts. They have a
 * random one of so many keys, and for a PUT a value of `len` bytes. */
static void overload_start(const struct node *node, int clients,
                           const char *method, int keys, size_t len) {
    char *script =
        text("value = ('v'):rep(%zu)\n"
             "function request()\n"
             "    return wrk.format('%s', '/' .. math.random(%d), nil, value)\n"
             "end\n",
             len, method, keys);

    file_write(text("%s.lua", node->name), script, strlen(script));
    process_start("exec wrk -t1 -c%d -d300 --timeout 300 -s %s.lua"
                  " http://127.0.0.1:%d >wrk.log",
                  clients, node->name, node->port);
}

static int response_count(const struct node *node, const char *class) {
    return (int)node_metric(node, text("responses_total{code=\"%s\"}", class));
}

/* Once requests have timed out for a while, expect so many more to succeed. A
 * node that gives its turns to the oldest requests would finish none. */
static void expect_progress_under_overload(const struct node *node, int count) {
    WAIT_UNTIL(response_count(node, "5xx") > 0);
    sleep_ms(RECOVERY_MS);

    int served = response_count(node, "2xx");
    WAIT_UNTIL(response_count(node, "2xx") > served + count);
}

TEST_CASE(lasting_overload_leaves_large_reads_their_rate) {
    enum { KEYS = 700, CLIENTS = 1000 };
    struct node *node = node_run("-sync second");

    file_limit_raise(2 * CLIENTS);
    http_expect_many(node, "PUT /", repeated('v', MIB), KEYS + 1, 200);
    node_fault(node, "cold-disk", true);
    overload_start(node, CLIENTS, "GET", KEYS, 0);
    expect_progress_under_overload(node, 500);
}

TEST_CASE(lasting_overload_leaves_small_writes_their_rate) {
    enum { CLIENTS = 4000 };
    struct node *node = node_run("");

    file_limit_raise(2 * CLIENTS);
    node_fault(node, "slow-disk", true);
    overload_start(node, CLIENTS, "PUT", INT32_MAX, 60000);
    expect_progress_under_overload(node, 1000);
}

/* The three budgets together are more than a disk writes before a timeout. */
TEST_CASE(lasting_overload_of_all_nodes_leaves_uploads_their_rate) {
    cluster_start("abc");
    for (const char *name = "abc"; *name != '\0'; name++) {
        node_fault(node_named(*name), "slow-disk", true);
        overload_start(node_named(*name), 100, "PUT", INT32_MAX, MIB);
    }
    expect_progress_under_overload(a, 20);
}

/* ---- Clients that give up */

/* Send a request on each of `count` connections, and reset them all a moment
 * later. */
static void requests_abandon(char **requests, int count, int patience_ms) {
    struct linger reset = {.l_onoff = 1};
    FILE *clients[count];

    for (int i = 0; i < count; i++) {
        clients[i] = http_connect(a);
        send(fileno(clients[i]), requests[i], strlen(requests[i]),
             MSG_DONTWAIT);
    }
    sleep_ms(patience_ms);
    for (int i = count - 1; i >= 0; i--) {
        int fd = fileno(clients[i]);

        setsockopt(fd, SOL_SOCKET, SO_LINGER, &reset, sizeof reset);
        fclose(clients[i]);
    }
}

/* A client that has gone makes room for the next one, but the work that it has
 * caused must not pile up. The values are more than downloads may hold. */
TEST_CASE(storm_of_retries_ends_with_its_cause) {
    enum { CLIENTS = 400, KEYS = 40, ROUNDS = 4, PATIENCE_OF_CLIENTS_MS = 700 };
    const char *value = repeated('v', 400000);
    char *upload = text("PUT /key HTTP/1.0\r\nContent-Length: %zu\r\n\r\n%s",
                        strlen(value), value);
    char *keys[KEYS], *downloads[CLIENTS], *uploads[CLIENTS];

    cluster_start_with(repeated('v', 16 * MIB), keys, KEYS);
    for (int i = 0; i < CLIENTS; i++) {
        downloads[i] = text("GET %s HTTP/1.0\r\n\r\n", keys[i % KEYS]);
        uploads[i] = upload;
    }
    for (int round = 0; round < ROUNDS; round++) {
        requests_abandon(downloads, CLIENTS, PATIENCE_OF_CLIENTS_MS);
        requests_abandon(uploads, CLIENTS, PATIENCE_OF_CLIENTS_MS);
    }
    flood_finish(CLIENTS);
}

/* ---- Small values */

/* There are always more values for a than its links take at once. */
TEST_CASE(crowd_of_readers_does_not_starve_writes) {
    enum { CLIENTS = 800 };
    char *key;

    cluster_start_with(repeated('v', 65536), &key, 1);
    pid_t wrk = process_start("exec wrk -t1 -c%d -d60 --timeout 10"
                              " http://127.0.0.1:%d%s >wrk.log",
                              CLIENTS, a->port, key);
    sleep_ms(2 * MOMENT_MS);
    load_progress();
    kill(wrk, SIGINT);
    assert_int_equal(process_wait(wrk), 0);
    MUST("grep -q Requests/sec wrk.log && ! grep -Eq 'Non-2xx|errors' wrk.log");
    flood_finish(CLIENTS);
}

/* Node a takes about 10,000 of these clients. The others get 503 and connect
 * again, so thousands are ahead of a peer in a's backlog. */
TEST_CASE(crowd_that_keeps_reconnecting_keeps_no_peer_out) {
    enum { CLIENTS = 13000, REACH_MS = 10000 };
    struct rlimit usual = file_limit_raise(CLIENTS + 1000);

    cluster_start("abc");
    put(a, "/key", "value");
    pid_t wrk = process_start("exec wrk -t1 -c%d -d120 --timeout 30"
                              " http://127.0.0.1:%d/key >wrk.log",
                              CLIENTS, a->port);
    WAIT_UNTIL(http_status(a, "GET /key", nullptr) == 503);
    sleep_ms(10 * MOMENT_MS);
    assert_int_equal(node_logged(b, "is down"), 0);

    /* With c gone, b can serve a key only through a. */
    cluster_kill("bc");
    int64_t started_at = now_ms();
    node_start(b);
    put(b, "/other", "value");
    assert_in_range(now_ms() - started_at, 0, REACH_MS);

    kill(wrk, SIGINT);
    assert_int_equal(process_wait(wrk), 0);
    WAIT_UNTIL(http_status(a, "GET /other", nullptr) == 200);
    setrlimit(RLIMIT_NOFILE, &usual);
}

/* Return the percentage of a core that a node's event loop uses for a while. */
static size_t processor_percent(const struct node *node, size_t duration_ms) {
    size_t before_ns = node_statistic(node, "schedstat", "");

    sleep_ms((int64_t)duration_ms);
    size_t used_ns = node_statistic(node, "schedstat", "") - before_ns;
    return used_ns / 10000 / duration_ms;
}

/* A standalone node takes the keys fastest, and wrk sends them far faster than
 * curl. That node then founds a cluster. */
TEST_CASE(million_keys_move_and_then_cost_nothing) {
    enum { KEYS = 1000000, WALK_PAUSE_MS = 10000, MOVE_MS_MAX = 150000 };
    const char *new_keys =
        "prefix, n = '/key' .. os.time(), 0\n"
        "function request()\n"
        "    n = n + 1\n"
        "    return wrk.format('PUT', prefix .. n, nil, 'value')\n"
        "end\n";

    cluster_create();
    a->can_have_faults = b->can_have_faults = false;
    b->flags = text("%s -sync second", b->flags);
    a->flags = "-sync second";
    node_start(a);
    file_write("new-keys.lua", new_keys, strlen(new_keys));
    while (node_metric(a, "keys") < (double)KEYS)
        MUST("wrk -t1 -c64 -d1 -s new-keys.lua http://127.0.0.1:%d >wrk.log",
             a->port);
    node_stop(a);

    a->flags = b->flags;
    node_spawn(a);
    WAIT_UNTIL(knows(a, a));
    int count = (int)node_metric(a, "keys");
    node_start(b);
    WAIT_UNTIL(is_ready(a));
    load_start("ab", MOVING);
    for (int64_t end = now_ms() + MOVE_MS_MAX; !cluster_is_settled();
         sleep_ms(200))
        assert_true(now_ms() < end);
    load_finish();
    assert_true(node_metric(b, "keys") >= count);
    MUST("test $(curl -fs '127.0.0.1:%d/?list&prefix=key' | wc -l) = %d",
         b->port, count);

    /* The nodes first confirm all keys once more, in the new epoch. */
    WAIT_UNTIL(processor_percent(a, WALK_PAUSE_MS) < 2);
}
