/*
 * export.c - Exports and imports in clusters, also while nodes fail or join.
 *
 * node/export.c has the bad files and the slow clients.
 */
#include "../support/cluster.h"

constexpr size_t VALUE_MAX = 16 * MIB;
#define LAST_LINE "end of the export"

/* Let curl save an export as the file "backup". */
static void export_save(const struct node *node) {
    MUST("curl -fsSo backup 127.0.0.1:%d/_export", node->port);
}

/* Import that file, and return the response's line followed by its status. */
static char *import_saved(const struct node *node) {
    return output("curl -sS -w '%%{http_code}' -T backup 127.0.0.1:%d/_import",
                  node->port);
}

/* ---- From one cluster to another */

/* Return the time of expiry that a node's export has for a key. */
static char *expiry_of(const struct node *node, const char *key) {
    return output("curl -fsS 127.0.0.1:%d/_export?prefix=%s |"
                  " awk 'NR == 2 { print $4 }'",
                  node->port, key);
}

/* The export has 32 MiB. curl sends a file with a length, a pipe in chunks. */
TEST_CASE(keys_go_from_four_nodes_to_one_and_through_a_pipe_to_three) {
    const struct {
        const char *key, *type, *value;
        size_t len;
    } samples[] = {
        {"/empty", "text/plain", "", 0},
        {"/a%20b%0A%00%FF%25%3F+", "text/html; charset=\"a b\"", "\n", 1},
        {"/%2E%2E", "image/png", "\0\r\n\377\0", 5},
        {"/_export/", "text/plain", LAST_LINE ": 0 keys, sum 00000000\n", 40},
        {text("/%s", repeated('k', 1024)), repeated('t', 255),
         repeated('\n', VALUE_MAX), VALUE_MAX}};
    struct batch small = {"/small/", 100, 100};
    struct batch large = {"/large/", 1, VALUE_MAX};
    struct node *single = node_new("single");
    const char *imported = "imported 107 keys\n";

    cluster_start("abcd");
    for (size_t i = 0; i < COUNT(samples); i++) {
        FILE *writer = http_connect(a);

        http_send(writer, text("PUT %s", samples[i].key),
                  text("Content-Type: %s\r\n", samples[i].type),
                  samples[i].value, samples[i].len);
        assert_int_equal(http_finish(writer).status, 200);
    }
    batch_put(a, small);
    batch_put(a, large);
    http_expect(a, "PUT /expiring", "TTL: 1000\r\n", "1", 200);
    char *expiry = expiry_of(a, "expiring");
    export_save(b);
    cluster_kill("abcd");

    node_start(single);
    assert_string_equal(import_saved(single), text("%s200", imported));

    e->flags = f->flags = g->flags = text("%s/second", e->flags);
    cluster_add("efg");
    assert_string_equal(output("curl -fsS 127.0.0.1:%d/_export |"
                               " curl -sS -T - 127.0.0.1:%d/_import",
                               single->port, e->port),
                        imported);

    for (size_t i = 0; i < COUNT(samples); i++) {
        struct response got =
            http_expect(f, text("GET %s", samples[i].key), "", nullptr, 200);

        assert_string_equal(response_header(got, "Content-Type"),
                            samples[i].type);
        assert_string_equal(response_header(got, "TTL"), "");
        assert_int_equal(got.len, samples[i].len);
        assert_true(memcmp(got.body, samples[i].value, got.len) == 0);
    }
    batch_expect(f, small);
    batch_expect(f, large);
    assert_string_not_equal(expiry, "00000000\n");
    assert_string_equal(expiry_of(f, "expiring"), expiry);
}

/* ---- Exports while nodes fail or join */

/* These are more than the buffers of a socket hold, so an export of them stalls
 * until its client reads. */
static const struct batch stored = {"/stored/", 64, 250000};

static FILE *export_start(const struct node *node) {
    return http_start(node, "GET /_export", "", nullptr);
}

/* Expect an export to have exactly the keys and values of a batch. An empty
 * node imports the file, and shows what it has. */
static void expect_export(struct response response, struct batch batch) {
    static int number;
    struct node *scratch = node_new(text("scratch%d", number++));

    assert_int_equal(response.status, 200);
    file_write("backup", response.body, response.len);
    node_start(scratch);
    assert_string_equal(import_saved(scratch),
                        text("imported %d keys\n200", batch.count));
    batch_expect(scratch, batch);
    node_kill(scratch);
}

/* At first, the others look for d at an address where it does not listen, so
 * the move cannot end. One export lasts from before the move until after it. */
TEST_CASE(export_is_complete_during_a_join) {
    cluster_start("abc");
    batch_put(a, stored);
    FILE *stalled = export_start(a);
    assert_true(http_has_input(stalled, PATIENCE_MS));

    d->flags = text("%s -host 127.0.0.2 -listen 127.0.0.1", a->flags);
    node_spawn(d);
    WAIT_UNTIL(knows(b, d));
    struct response held_up = http_finish(export_start(b));
    assert_true(status_has(b, "\"moving\":true"));

    node_kill(d);
    d->flags = a->flags;
    node_start(d);
    struct response from_joiner = http_finish(export_start(d));
    cluster_settle();
    expect_export(http_finish(stalled), stored);
    expect_export(held_up, stored);
    expect_export(from_joiner, stored);
}

/* The tombstone reaches only node a, and is lost with it. So the key exists
 * throughout, and an export that lacks it must not look whole. */
TEST_CASE(failed_delete_hides_no_key_from_an_export) {
    cluster_start("abc");
    put(a, "/key", "precious");
    WAIT_UNTIL(node_stores(b, "precious") && node_stores(c, "precious"));
    node_fault(b, "no-space", true);
    node_fault(c, "no-space", true);
    http_expect(a, "DELETE /key", "", nullptr, 504);

    FILE *exporter = export_start(a);
    http_has_input(exporter, MOMENT_MS);
    node_kill(a);
    expect_read(b, "/key", "precious");
    assert_null(strstr(http_finish(exporter).body, LAST_LINE ": 0 keys"));
}

/* ---- Too few nodes, and too little space */

/* The two keys are in one partition, so the export has listed the second when
 * the first stalls it. If it tried that read again and again, its client would
 * give up before the log has the reason. */
TEST_CASE(without_a_quorum_exports_break_off_and_imports_get_504) {
    cluster_start("abc");
    put(a, "/x", "1");
    export_save(a);
    put(a, "/x", repeated('v', VALUE_MAX));
    put(a, "/y142", repeated('v', VALUE_MAX));
    FILE *exporter = export_start(a);
    assert_true(http_has_input(exporter, PATIENCE_MS));
    cluster_kill("bc");
    pass_time(10);

    struct response broken = http_finish(exporter);
    assert_int_equal(broken.status, 0);
    assert_null(strstr(broken.body, LAST_LINE));
    MUST("grep -q 'broken off: .*b is unreachable' a.log");

    http_expect(a, "GET /_export", "", nullptr, 503);
    char *refusal = import_saved(a);
    assert_non_null(strstr(refusal, "imported 0 keys"));
    assert_non_null(strstr(refusal, "b is unreachable"));
    assert_non_null(strstr(refusal, "\n504"));
}

/* Give the last partition two pages of keys with a prefix. Those of the first
 * page have more bytes than the buffers of a socket hold. */
static void last_partition_fill(const char *prefix, int count) {
    char *padding = repeated('k', 900), *value = repeated('v', MIB);

    for (int number = 0; count > 0; number++) {
        char *key = text("%s%s%d", prefix, padding, number);

        if (ring_hash(0, key, strlen(key)) % PARTITIONS == PARTITIONS - 1) {
            put(a, text("/%s", key), value);
            count--;
        }
    }
}

/* The export stalls in the last partition, which keeps its quorum. The one that
 * its prefix would have as a key loses its quorum, and must not matter. */
TEST_CASE(export_ends_although_a_finished_partition_has_no_quorum) {
    enum { KEYS = 24 };
    char replicas[REPLICAS + 1] = "", outsider = 0;

    cluster_start("abcd");
    char *last = json_get(a, text("/_nodes%s", key_in_log(PARTITIONS - 1, 0)));
    for (const char *name = "abcd"; *name != '\0'; name++) {
        if (strstr(last, text("\"name\":\"%c\"", *name)) != nullptr)
            replicas[strlen(replicas)] = *name;
        else
            outsider = *name;
    }
    char *victims = text("%c%c", outsider, replicas[0]);
    char *prefix = key_placed(victims, "") + strlen("/");
    last_partition_fill(prefix, KEYS);

    FILE *exporter =
        http_start(node_named(replicas[1]),
                   text("GET /_export?prefix=%s", prefix), "", nullptr);
    assert_true(http_has_input(exporter, PATIENCE_MS));
    cluster_kill(victims);
    pass_time(10);

    struct response response = http_finish(exporter);
    assert_int_equal(response.status, 200);
    assert_non_null(strstr(response.body, text(LAST_LINE ": %d keys", KEYS)));
}

TEST_CASE(import_onto_full_disks_gets_507_and_may_be_repeated) {
    cluster_create();
    disk_create(b, 128);
    disk_create(c, 128);
    cluster_add("abc");
    batch_put(a, stored);
    export_save(a);
    batch_delete(a, stored);

    disk_leave(b, 20);
    disk_leave(c, 20);
    WAIT_UNTIL(http_status(a, "PUT /probe", "1") == 507);
    char *refusal = import_saved(a);
    assert_non_null(strstr(refusal, "imported 0 keys"));
    assert_non_null(strstr(refusal, "\n507"));

    MUST("rm [bc]/other.*");
    WAIT_UNTIL(http_status(a, "PUT /probe", "1") == 200);
    assert_string_equal(import_saved(a), "imported 64 keys\n200");
    batch_expect(b, stored);
}
