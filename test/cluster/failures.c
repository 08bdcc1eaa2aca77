/*
 * failures.c - Nodes fail and return, and clients check the guarantees.
 *
 * kill -9 leaves the kernel's cache intact, so power failures are left to the
 * simulation. Here we check that a write is acknowledged only after two syncs.
 */
#include "../support/cluster.h"

static const struct batch deleted = {"/deleted/", 50, 100};
static const struct batch missed = {"/missed/", 50, 100};

/* Wait until node a has logged that a peer is down for this reason. */
static void await_down(const struct node *peer, const char *reason) {
    WAIT_UNTIL(node_logged(a, text(":%d is down: %s", peer->port, reason)) > 0);
}

/* ---- One node fails. With four nodes, some requests go to a node that is not
 * a replica of their key, and that has to fetch the value from another node. */

TEST_CASE(killed_node_goes_unnoticed_and_catches_up) {
    struct batch unread = {"/unread/", 50, 100};

    cluster_start("abcd");
    char *address = text("127.0.0.1:%d", c->port);
    batch_put(a, deleted);
    load_start("abd", SEAMLESS);
    int mentions = node_logged(a, address);
    node_kill(c);
    await_unreachable(a, 1);
    assert_true(status_has(a, "\"reachable\":false"));
    await_down(c, "it refuses connections");
    batch_delete(a, deleted);
    batch_put(b, missed);
    batch_put(d, unread);

    /* The node serves at once, although its own logs are behind. */
    node_start(c);
    expect_read(c, "/deleted/00000", nullptr);
    batch_expect(c, missed);

    batch_await(c, unread);
    load_finish();

    /* One line says that c is lost, and one that it is back. */
    assert_in_range(node_logged(a, address) - mentions, 1, 2);
}

/* Uploads that stall must not take the memory that repairs need. A node writes
 * nothing but messages here, so its count shows how often it sends a value. */
TEST_CASE(refill_passes_slow_uploads_and_sends_most_values_once) {
    struct batch large = {"/large/", 200, MIB / 4};

    cluster_start("abc");
    batch_put(a, large);
    batch_await(b, large);
    for (int i = 0; i < 80; i++)
        http_start(i % 2 ? a : b, "PUT /slow", "Content-Length: 16777216\r\n",
                   nullptr);
    node_kill(c);
    size_t bytes = cluster_io("ab", "wchar:");
    MUST("rm c/*.data");
    cluster_add("c");
    assert_in_range(cluster_io("ab", "wchar:") - bytes, 50 * MIB, 80 * MIB);
}

/* When c wakes up, it has a request, and a log that is out of date. */
TEST_CASE(frozen_or_starved_node_goes_unnoticed) {
    enum { ROUNDS = 3, STARVED_MS = 2000, RUNNING_MS = 20 };
    struct batch large = {"/large/", 12, MIB};

    cluster_start("abcd");
    char *key = key_placed("c", "");
    put(a, key, "old");
    batch_put(a, large);
    FILE *reader = http_connect(c);
    load_start("abd", SEAMLESS);

    kill(c->pid, SIGSTOP);
    batch_expect(a, large);
    batch_expect_listed(b, large);
    await_down(c, "it is silent");
    put(a, key, "new");
    assert_true(http_send(reader, text("GET %s", key), "", nullptr, 0));
    kill(c->pid, SIGCONT);
    assert_string_equal(http_finish(reader).body, "new");
    cluster_settle();

    /* The node runs just often enough to keep its links. */
    for (int i = 0; i < ROUNDS; i++) {
        kill(c->pid, SIGSTOP);
        sleep_ms(STARVED_MS);
        kill(c->pid, SIGCONT);
        sleep_ms(RUNNING_MS);
    }
    cluster_settle();
    load_finish();
}

/* Each dial to c, and each call to etcd, holds a worker for as long as it
 * takes. The load needs the syncs of both a and b. */
TEST_CASE(silent_peer_goes_unnoticed_after_threads_have_run_out) {
    cluster_start("abc");
    node_fault(a, "no-threads", true);
    node_fault(a, "silent-hosts", true);
    node_kill(c);
    node_await_hang(a, "silent-hosts");
    load_start("ab", SEAMLESS);
    await_unreachable(a, 1);
    load_finish();
}

/* A clock that is ahead must not make the value expire for good, and must not
 * give a write a version that later ones cannot beat. */
TEST_CASE(node_with_a_wrong_clock_is_left_out) {
    cluster_start("abc");
    load_start("ab", SEAMLESS);
    http_expect(a, "PUT /key", "TTL: 100\r\n", "value", 200);
    node_fault(c, "wrong-clock", true);
    WAIT_UNTIL(is_unready_with(c, "clock"));
    http_expect(c, "PUT /key", "", "refused", 503);
    assert_int_equal(remove_node(c, "a"), 409);
    await_down(c, "our clocks differ");
    load_progress();

    node_fault(c, "wrong-clock", false);
    cluster_settle();
    expect_read(c, "/key", "value");
    load_finish();
}

/* A name with an empty label fails without a query to DNS. Like an HTTP proxy,
 * the standalone node on b's port answers a greeting with 400. */
TEST_CASE(log_names_an_unknown_hostname_and_a_proxy_once) {
    cluster_start("ab");
    c->flags = text("%s -host no..where -listen 127.0.0.1", c->flags);
    node_spawn(c);
    WAIT_UNTIL(knows(a, c));
    cluster_kill("abc");
    d->flags = "";
    d->port = b->port;
    node_start(d);

    node_spawn(a);
    await_down(c, "its hostname does not resolve");
    await_down(b, "a proxy");
    pass_time(20);
    assert_int_equal(node_logged(a, "is down"), 2);
}

/* ---- Several nodes fail */

TEST_CASE(partition_without_two_replicas_waits_for_one_of_them) {
    cluster_start("abcd");
    char *stranded = key_placed("cd", "");
    char *absent = key_placed("cd", "");
    char *unharmed = key_placed("ab", "");
    put(a, stranded, "value");
    load_start("ab", OUTAGE);
    cluster_kill("cd");
    await_unreachable(a, 2);

    FILE *requests[] = {
        http_start(a, text("GET %s", stranded), "", nullptr),
        http_start(a, text("GET %s", absent), "", nullptr),
        http_start(a, text("PUT %s", stranded), "", "refused"),
        http_start(a, text("DELETE %s", stranded), "", nullptr),
    };
    FILE *listing = http_start(a, "GET /?list", "", nullptr);
    put(a, unharmed, "value");
    expect_read(b, unharmed, "value");
    WAIT_UNTIL(!is_ready(a));
    pass_time(2);
    FILE *late_reader = http_start(a, text("GET %s", stranded), "", nullptr);
    FILE *late_listing = http_start(a, "GET /?list", "", nullptr);
    for (size_t i = 0; i < COUNT(requests); i++)
        assert_int_equal(http_finish(requests[i]).status, 503);

    /* A listing that lacks a partition must not look complete. */
    assert_int_not_equal(http_finish(listing).status, 200);

    /* From now on, such requests do not tie up their clients' connections.
     * The two late ones would otherwise wait for three more seconds. */
    int64_t given_up_at = now_ms();
    assert_int_equal(http_finish(late_reader).status, 503);
    assert_int_not_equal(http_finish(late_listing).status, 200);
    struct response refusal = http(a, text("PUT %s", stranded), "", "refused");
    assert_in_range(now_ms() - given_up_at, 0, 2 * MOMENT_MS);
    assert_int_equal(refusal.status, 503);
    assert_null(strstr(refusal.body, "too slow"));
    expect_read(a, unharmed, "value");

    node_start(d);
    WAIT_UNTIL(is_ready(a) && is_ready(b));
    expect_read(a, stranded, "value");
    load_finish();
}

/* A read must wait too. A power failure could undo the value that it saw. */
TEST_CASE(write_counts_only_when_it_is_on_two_disks) {
    cluster_start("abc");
    node_fault(b, "hanging-sync", true);
    node_fault(c, "hanging-sync", true);
    FILE *writer = http_start(a, "PUT /key", "", "precious");
    WAIT_UNTIL(node_stores(b, "precious") && node_stores(c, "precious"));
    FILE *reader = http_start(b, "GET /key", "", nullptr);
    assert_false(http_has_input(reader, MOMENT_MS));
    assert_false(http_has_input(writer, 0));

    node_fault(c, "hanging-sync", false);
    assert_int_equal(http_finish(writer).status, 200);
    assert_string_equal(http_finish(reader).body, "precious");

    /* A node that stops answers even a write that cannot finish. */
    node_fault(c, "hanging-sync", true);
    writer = http_start(a, "PUT /key", "", "doubtful");
    WAIT_UNTIL(node_stores(c, "doubtful"));
    node_stop(a);
    assert_int_equal(http_finish(writer).status, 504);
}

/* ---- Listings, against a sorted model */

constexpr int KEY_MAX = 1024;
constexpr int ABSENT = -1;

static struct sample {
    char *key; /* In its stored form. */
    int size;  /* Of its value, or ABSENT. */
} model[1000];

/* Return a key of so many bytes. With so few to choose from, many keys are
 * prefixes of others. Some keys are then filled up to the greatest length. */
static char *random_key(long len) {
    const char *const bytes[] = {"%00", "%20", "%25", "%FF",
                                 "+",   "/",   "k",   "~"};
    char *key = "";

    while (len-- > 0)
        key = text("%s%s", key, bytes[(size_t)random() % COUNT(bytes)]);
    if (random() % 6 == 0)
        key = text("%s%s", key, repeated('k', KEY_MAX - strlen(key)));
    return key;
}

/* Return a key as a query and a listing have it. */
static const char *encoded(const char *key) {
    for (const char *plus; (plus = strchr(key, '+')) != nullptr;)
        key = text("%.*s%%2B%s", (int)(plus - key), key, plus + 1);
    return key;
}

static int sample_compare(const void *x, const void *y) {
    return strcmp(((const struct sample *)x)->key,
                  ((const struct sample *)y)->key);
}

/* Write or delete about half of the keys. Of equal keys, only one is used. */
static void model_change(void) {
    for (struct sample *s = model + 1; s < model + COUNT(model); s++) {
        if (random() % 2 == 0 || sample_compare(s, s - 1) == 0)
            continue;
        s->size = random() % 4 == 0 ? ABSENT : (int)(random() % 100);
        put(a, text("/%s", s->key),
            s->size == ABSENT ? nullptr : repeated('v', (size_t)s->size));
    }
}

/* Compare one listing with the model. Return its last key, or null if it has
 * fewer lines than its limit. */
static char *expect_listing(const struct node *node, const char *prefix,
                            char *after, long limit) {
    char *request = text("GET /?list&sizes&prefix=%s&after=%s&limit=%ld",
                         encoded(prefix), encoded(after), limit);
    char *rest = http_expect(node, request, "", nullptr, 200).body;

    for (struct sample *s = model; s < model + COUNT(model) && limit > 0; s++) {
        bool has_prefix = strncmp(s->key, prefix, strlen(prefix)) == 0;

        if (s->size == ABSENT || !has_prefix || strcmp(s->key, after) <= 0)
            continue;
        assert_string_equal(strsep(&rest, "\n"),
                            text("%d %s", s->size, encoded(s->key)));
        after = s->key;
        limit--;
    }
    assert_string_equal(rest, "");
    return limit == 0 ? after : nullptr;
}

/* Through each named node, page through all keys, and list random parts. */
static void expect_model(const char *names) {
    for (; *names != '\0'; names++) {
        struct node *node = node_named(*names);

        for (char *after = ""; after != nullptr;)
            after = expect_listing(node, "", after, 1 + random() % 100);
        for (int i = 0; i < 30; i++)
            expect_listing(node, random_key(random() % 3),
                           random_key(random() % 4), 1L << random() % 11);
    }
}

TEST_CASE(listings_match_a_model_while_nodes_lag_fail_and_join) {
    for (size_t i = 0; i < COUNT(model); i++)
        model[i] = (struct sample){random_key(1 + random() % 5), ABSENT};
    qsort(model, COUNT(model), sizeof *model, sample_compare);
    cluster_start("abcde");
    model_change();
    expect_model("abcde");

    /* Node c misses the changes, and the listings then have to hear from c. */
    node_fault(c, "no-space", true);
    model_change();
    node_kill(b);
    expect_model("acde");
    node_fault(c, "no-space", false);
    cluster_add("b");

    /* The move cannot end while the others look for f at the wrong address. */
    f->flags = text("%s -host 127.0.0.2 -listen 127.0.0.1", a->flags);
    node_start(f);
    model_change();
    expect_model("af");
    assert_true(status_has(a, "\"moving\":true"));
    f->flags = a->flags;
    node_restart(f);
    WAIT_UNTIL((expect_model("af"), cluster_is_settled()));
    expect_model("abcdef");
}
