/*
 * export.c - Exports and imports on one node: bad files, and slow clients.
 *
 * formats.c pins the format, and cluster/export.c takes all kinds of keys and
 * values from one cluster to another.
 */
#include "../support/harness.h"

#include <time.h>

constexpr size_t VALUE_MAX = 16 * MIB;
#define FIRST_LINE "estoraje export 1\n"
#define LAST_LINE  "end of the export"
#define VERSION    "00060a0b0c0d0e01-a1a2a3a4a5a6a7a8"

/* ---- Making files */

/* Return a record with the right checksum and size in front of the rest. */
static char *sealed(const char *rest) {
    size_t bytes = strlen("12345678 12345678 ") + strlen(rest);
    char *checked = text("%08zx %s", bytes, rest);

    return text("%08x %s", checksum(checked), checked);
}

static char *record(const char *key, const char *value) {
    return sealed(text(VERSION " 00000000 %s \n%s\n", key, value));
}

/* Return a file with these records, and with the last line that fits them. */
#define FILE_OF(...) file_of((const char *[]){__VA_ARGS__, nullptr})

static char *file_of(const char *const *records) {
    char *lines = FIRST_LINE;
    unsigned count = 0, sum = 0;

    for (; records[count] != nullptr; count++) {
        lines = text("%s%s", lines, records[count]);
        sum += (unsigned)strtoul(records[count], nullptr, 16);
    }
    return text("%s" LAST_LINE ": %u keys, sum %08x\n", lines, count, sum);
}

/* ---- Requests */

static struct response import(const struct node *node, const char *file,
                              size_t len) {
    FILE *connection = http_connect(node);

    http_send(connection, "PUT /_import", "", file, len);
    return http_finish(connection);
}

/* Expect an import's response to have a status, and one line with a count. */
static void expect_imported(struct response response, int status, int count) {
    char *start = text("imported %d keys", count);

    EXPECT(response.status == status && is_one_line(response.body) &&
               strstr(response.body, start) == response.body,
           "expected %d \"%s\", but got %d \"%s\"", status, start,
           response.status, response.body);
}

static void expect_import(const struct node *node, const char *file, int status,
                          int count) {
    expect_imported(import(node, file, strlen(file)), status, count);
}

/* Begin an import, and send its file up to the first occurrence of `end`. */
static FILE *import_start(const struct node *node, const char *file,
                          const char *end) {
    char *length = text("Content-Length: %zu\r\n", strlen(file));
    FILE *connection = http_start(node, "PUT /_import", length, nullptr);

    assert_true(
        http_write(connection, file, (size_t)(strstr(file, end) - file)));
    return connection;
}

/* Request an export, and leave it unread once it has begun. */
static FILE *export_start(const struct node *node, const char *version) {
    FILE *connection = http_connect(node);

    http_print(connection, text("GET /_export HTTP/%s\r\n\r\n", version));
    assert_true(http_has_input(connection, PATIENCE_MS));
    return connection;
}

/* Expect an export to be whole and to have so many keys, and free it. */
static void expect_exported(struct response response, int count) {
    assert_int_equal(response.status, 200);
    assert_non_null(strstr(response.body, text(LAST_LINE ": %d keys,", count)));
    response_free(response);
}

/* Store keys in the partition that an export reads last, so that one page of
 * its listing has them all. Each call writes the same keys, in sorted order. */
static void last_page_put(const struct node *node, int count, size_t len) {
    char *value = repeated('v', len);

    for (int number = 0; count > 0; number++) {
        char *key = text("%05d", number);

        if (checksum(key) % 32 == 31) {
            put(node, text("/%s", key), value);
            count--;
        }
    }
    free(value);
}

/* ---- What goes into a file, and what comes out of it */

TEST_CASE(export_has_the_existing_keys_with_its_prefix) {
    struct node *node = node_run("");

    assert_string_equal(http(node, "GET /_export", "", nullptr).body,
                        FILE_OF(nullptr));
    put(node, "/my%20photos/kept", "old");
    put(node, "/my%20photos/kept", "new");
    put(node, "/my%20photos/deleted", "old");
    put(node, "/my%20photos/deleted", nullptr);
    put(node, "/not/my%20photos/other", "1");
    http_expect(node, "PUT /my%20photos/expired", "TTL: 1\r\n", "old", 200);
    pass_time(2);

    struct response photos =
        http_expect(node, "GET /_export?prefix=my+photos%2F", "", nullptr, 200);
    assert_non_null(strstr(photos.body, " my%20photos/kept \nnew\n"));
    expect_exported(photos, 1);
    expect_exported(http(node, "GET /_export", "", nullptr), 2);
}

/* wget resumes with a range, and would join the parts of two exports. */
TEST_CASE(export_takes_no_range_and_only_a_prefix) {
    struct node *node = node_run("");

    http_expect(node, "GET /_export", "Range: bytes=10-\r\n", nullptr, 400);
    http_expect(node, "GET /_export?prefx=a", "", nullptr, 400);
    http_expect(node, "GET /_export?prefix=a&sizes", "", nullptr, 400);
    http_expect(node, "GET /_export?limit=1", "", nullptr, 400);
}

TEST_CASE(paths_of_exports_and_imports_are_not_keys) {
    struct node *node = node_run("");

    http_expect(node, "PUT /_export", "", "1", 403);
    http_expect(node, "DELETE /_export", "", nullptr, 403);
    http_expect(node, "DELETE /_import", "", nullptr, 403);
    put(node, "/_export/1", "1");
    put(node, "/_imports", "1");

    /* A PUT of these keys is refused, but an import may bring them. */
    expect_import(node,
                  FILE_OF(record("_import/1", "1"), record("/_nodes/x", "1")),
                  200, 2);
    expect_read(node, "/_import/1", "1");
    expect_exported(http(node, "GET /_export", "", nullptr), 4);
    put(node, "/_import/1", nullptr);
    put(node, "//_nodes/x", nullptr);
    expect_read(node, "//_nodes/x", nullptr);
}

/* The file's versions are older than those of the node. */
TEST_CASE(import_merges_with_new_versions_and_skips_what_has_expired) {
    struct node *node = node_run("");
    char *expired = sealed(
        text(VERSION " %08x expired \nfile\n", (unsigned)time(nullptr) - 9));
    char *file =
        FILE_OF(record("both", "file"), expired, record("deleted", "file"));

    put(node, "/both", "node");
    put(node, "/expired", "node");
    put(node, "/other", "node");
    put(node, "/deleted", nullptr);
    expect_import(node, file, 200, 2);
    expect_read(node, "/both", "file");
    expect_read(node, "/deleted", "file");
    expect_read(node, "/expired", "node");
    expect_read(node, "/other", "node");

    char *etag = response_header(http(node, "GET /both", "", nullptr), "ETag");
    assert_string_equal(http_expect(node, "POST /_import", "", file, 200).body,
                        "imported 2 keys, and skipped 1 that had expired\n");
    http_expect(node, "GET /both", text("If-None-Match: %s\r\n", etag), nullptr,
                200);
}

/* ---- Bad files */

TEST_CASE(query_ttl_or_file_of_another_kind_changes_nothing) {
    struct node *node = node_run("");
    char *key = record("key", "1");
    const char *const bodies[] = {"",
                                  "backup",
                                  "estoraje export 1without newlines",
                                  key,
                                  text("\n%s", FILE_OF(key)),
                                  text("estoraje export 2\n%s", key)};

    struct response refusal =
        http(node, "PUT /_import?prefix=photos/", "", FILE_OF(key));
    expect_imported(refusal, 400, 0);
    assert_null(strstr(refusal.body, "TTL"));
    expect_imported(http(node, "PUT /_import", "TTL: 60\r\n", FILE_OF(key)),
                    400, 0);
    for (size_t i = 0; i < COUNT(bodies); i++) {
        struct response response = http(node, "PUT /_import", "", bodies[i]);

        expect_imported(response, 400, 0);
        assert_non_null(strstr(response.body, "curl -T"));
    }
    assert_true(node_metric(node, "keys") == 0);
}

TEST_CASE(file_that_is_cut_off_or_changed_at_any_byte_gets_400) {
    struct node *node = node_run_without_timeouts("-sync second");
    char *file = FILE_OF(record("a", "one"), record("b", ""));
    size_t len = strlen(file);

    for (size_t at = 0; at < len; at++) {
        EXPECT(import(node, file, at).status == 400, "cut at %zu", at);
        for (int bit = 0; bit < 8; bit++) {
            char *changed = strdup(file);

            changed[at] ^= (char)(1 << bit);
            EXPECT(import(node, changed, len).status == 400, "%s", changed);
        }
    }
    expect_import(node, text("%s\n", file), 400, 2);
    expect_exported(http(node, "GET /_export", "", nullptr), 2);
    expect_import(node, file, 200, 2);
}

/* Each record is intact, and their number is right. */
TEST_CASE(file_that_is_joined_from_two_exports_gets_400) {
    char *a = record("a", "1"), *b = record("b", "2");
    char *last_line = strstr(FILE_OF(b, a), LAST_LINE);

    expect_import(node_run(""), text(FIRST_LINE "%s%s%s", a, a, last_line), 400,
                  2);
}

TEST_CASE(flipped_bit_in_a_value_costs_only_its_key) {
    struct node *node = node_run("");
    char *file =
        FILE_OF(record("a", "1"), record("b", "damaged"), record("c", "3"));

    *strstr(file, "damaged") ^= 1;
    expect_import(node, file, 400, 2);
    expect_read(node, "/a", "1");
    expect_read(node, "/b", nullptr);
    expect_read(node, "/c", "3");
}

TEST_CASE(damaged_size_costs_at_most_the_next_16_mib) {
    const char *const sizes[] = {"0000004x", "00ffffff", "10000042"};
    struct node *node = node_run_without_timeouts("-sync second");
    char *file =
        FILE_OF(record("damaged", "1"),
                record("large", repeated('v', VALUE_MAX)), record("last", "3"));

    for (size_t i = 0; i < COUNT(sizes); i++) {
        memcpy(file + strlen(FIRST_LINE "12345678 "), sizes[i], 8);
        http_expect(node, "PUT /_import", "", file, 400);
        expect_read(node, "/damaged", nullptr);
        expect_read(node, "/last", "3");
        put(node, "/last", nullptr);
    }
}

/* Anybody can compute a checksum, so each of these has the right one. */
TEST_CASE(file_cannot_store_what_a_put_could_not) {
    const char *const records[] = {
        record("", "1"),
        record("_health", "1"),
        record("_import", "1"),
        record("_nodes/key", "1"),
        record("%5Fhealth", "1"),
        record("%61", "1"),
        record("a?b", "1"),
        record("100%", "1"),
        record(repeated('k', 1025), "1"),
        record("key", repeated('v', VALUE_MAX + 1)),
        sealed("1-1 0 key \n1\n"),
        sealed("1-1 0 key 00000000000000000000000000000000000 _health \n1\n"),
        sealed(VERSION " 00000000 key text/plain\rSet-Cookie: a=b\n1\n"),
        sealed(VERSION " 00000000 key multipart/form-data\n1\n"),
        sealed(text(VERSION " 00000000 key %s\n1\n", repeated('t', 256)))};
    struct node *node = node_run_without_timeouts("");

    for (size_t i = 0; i < COUNT(records); i++)
        expect_import(node, FILE_OF(records[i]), 400, 0);

    /* A NUL would hide the rest of a type from a check of the string. */
    char *file = FILE_OF(sealed(VERSION " 00000000 key a?\rCookie: b\n1\n"));
    char *start = file + strlen(FIRST_LINE);
    char *checked = start + strlen("12345678 ");
    size_t len = strlen(file);
    size_t checked_len = (size_t)(strstr(file, LAST_LINE) - checked);

    *strchr(file, '?') = '\0';
    memcpy(start, text("%08x", checksum_of_bytes(checked, checked_len)), 8);
    expect_imported(import(node, file, len), 400, 0);
    assert_true(node_metric(node, "keys") == 0);
}

/* ---- Imports that fail halfway */

/* The rest of this file would pass for a request. */
TEST_CASE(failed_import_ends_its_connection) {
    struct node *node = node_run("");
    const char *rest = "DELETE /key HTTP/1.1\r\n\r\n";

    put(node, "/key", "1");
    node_fault(node, "no-space", true);
    FILE *importer = import_start(
        node, text(FIRST_LINE "%s%s", record("a", "1"), rest), rest);
    expect_imported(http_receive(importer, false), 507, 0);

    node_fault(node, "no-space", false);
    http_print(importer, rest);
    assert_int_equal(http_finish(importer).status, 0);
    expect_read(node, "/key", "1");
}

/* Return an import that has written the first of its two keys. */
static FILE *import_half(const struct node *node, const char *first,
                         const char *second) {
    FILE *importer = import_start(node, FILE_OF(first, second), second);

    WAIT_UNTIL(http_status(node, "GET /first", nullptr) == 200);
    return importer;
}

TEST_CASE(import_whose_write_times_out_gets_504_with_its_count) {
    struct node *node = node_run("");
    char *second = record("second", "2");
    FILE *importer = import_half(node, record("first", "1"), second);

    node_fault(node, "hanging-sync", true);
    http_print(importer, second);
    WITHIN_MINUTES(1, http_has_input(importer, 0));
    expect_imported(http_finish(importer), 504, 1);
}

/* A 503 would claim that nothing has been written. */
TEST_CASE(import_on_a_node_that_stops_gets_504_with_its_count) {
    struct node *node = node_run_without_timeouts("");
    FILE *importer =
        import_half(node, record("first", "1"), record("second", "2"));

    kill(node->pid, SIGTERM);
    struct response response = http_finish(importer);
    expect_imported(response, 504, 1);
    assert_non_null(strstr(response.body, "stopping"));
    assert_int_equal(node_wait(node), 0);
}

/* ---- Slow clients */

/* The node has read all keys, but cannot have sent the last value. HTTP/1.0 has
 * no chunks, so only a reset can show that the rest is missing. */
TEST_CASE(export_that_breaks_off_looks_broken) {
    const char *const versions[] = {"1.1", "1.0"};
    struct node *node = node_run_without_timeouts("");

    last_page_put(node, 1, VALUE_MAX);
    for (size_t i = 0; i < COUNT(versions); i++) {
        expect_exported(http_finish(export_start(node, versions[i])), 1);

        FILE *exporter = export_start(node, versions[i]);
        node_restart(node);
        struct response response = http_finish(exporter);
        assert_int_equal(response.status, 0);
        assert_null(strstr(response.body, LAST_LINE));
    }
}

TEST_CASE(export_whose_client_stalls_is_given_up_and_logged) {
    struct node *node = node_run("");

    last_page_put(node, 1, VALUE_MAX);
    FILE *exporter = export_start(node, "1.1");
    WITHIN_MINUTES(3, node_logged(node, "broken off: its client") == 1);
    assert_int_equal(http_finish(exporter).status, 0);
}

/* Three keys are added for every two that are read. The first keys are more
 * than the buffers of a socket hold. */
TEST_CASE(export_ends_beside_a_faster_writer_of_ascending_keys) {
    enum { FIRST_KEYS = 400, BYTES = 65536 };
    struct node *node = node_run_without_timeouts("-sync second");
    char *value = repeated('v', BYTES), *part = malloc(2 * BYTES);

    http_expect_many(node, "PUT /first", value, FIRST_KEYS, 200);
    FILE *exporter = export_start(node, "1.0");
    for (int round = 0; fread(part, BYTES, 2, exporter) == 2; round++) {
        EXPECT(round < 5 * FIRST_KEYS, "the export does not end");
        for (int i = 0; i < 3; i++)
            put(node, text("/later/%05d/%d", round, i), value);
    }
    assert_true(feof(exporter) && !ferror(exporter));
}

/* Nothing times out, so whoever had to wait for one of these clients would wait
 * for ever. */
TEST_CASE(ten_stalled_exports_and_ten_stalled_imports_hold_up_nobody) {
    struct node *node = node_run_without_timeouts("");
    char *value = repeated('v', VALUE_MAX);
    char *file = FILE_OF(record("imported", value));
    char *end = "v\n" LAST_LINE;
    FILE *exporters[10], *importers[10];

    last_page_put(node, 2, VALUE_MAX);
    for (size_t i = 0; i < COUNT(exporters); i++) {
        exporters[i] = export_start(node, "1.1");
        importers[i] = import_start(node, file, end);
    }
    put(node, "/small", "1");
    expect_read(node, "/small", "1");
    put(node, "/large", value);
    expect_read(node, "/large", value);
    expect_import(node, file, 200, 1);
    expect_exported(http(node, "GET /_export", "", nullptr), 5);

    for (size_t i = 0; i < COUNT(exporters); i++) {
        fclose(exporters[i]);
        fclose(importers[i]);
    }
}

/* ---- Memory */

/* Expect that the node's buffers stay within a limit. Each request makes its
 * event loop turn, so the exports get as far as their clients let them. */
static void expect_buffers_within(const struct node *node, size_t bytes) {
    for (int turn = 0; turn < 100; turn++)
        assert_in_range(node_metric(node, "buffer_bytes"), 0, bytes);
}

/* The first value stalls the export, which has listed the others as empty. */
TEST_CASE(export_needs_no_more_memory_if_values_grow) {
    struct node *node = node_run_without_timeouts("-sync second");
    char *beginning = malloc(VALUE_MAX + MIB);

    last_page_put(node, 7, 0);
    last_page_put(node, 1, VALUE_MAX);
    FILE *exporter = export_start(node, "1.0");
    last_page_put(node, 7, VALUE_MAX);
    assert_int_equal(fread(beginning, VALUE_MAX + MIB, 1, exporter), 1);
    expect_buffers_within(node, 2 * VALUE_MAX);
    fclose(exporter);
}

enum { SLOW_CLIENTS = 27 };

/* Let slow readers take all memory for downloads. Each gets another version of
 * the key "large", which in the end has a version that nobody has read. */
static void buffers_fill(const struct node *node, FILE *clients[SLOW_CLIENTS]) {
    const char *value = repeated('v', VALUE_MAX);

    for (int i = 0; i < SLOW_CLIENTS; i++) {
        put(node, "/large", value);
        clients[i] = http_start(node, "GET /large", "", nullptr);
        assert_true(http_has_input(clients[i], PATIENCE_MS));
    }
    put(node, "/large", value);
}

/* Small values wait for no memory by themselves. But once that is used up, each
 * further client may add only 512 KiB, or hundreds would add gigabytes. */
TEST_CASE(stalled_exports_of_small_values_stay_within_the_memory_limit) {
    struct node *node = node_run_without_timeouts("-sync second");
    FILE *clients[SLOW_CLIENTS], *exporters[4];

    buffers_fill(node, clients);
    put(node, "/large", nullptr);
    last_page_put(node, 200, 65536);
    size_t full_bytes = (size_t)node_metric(node, "buffer_bytes");
    for (size_t i = 0; i < COUNT(exporters); i++)
        exporters[i] = export_start(node, "1.1");
    expect_buffers_within(node, full_bytes + COUNT(exporters) * MIB / 2);

    for (size_t i = 0; i < COUNT(exporters); i++)
        expect_exported(http_finish(exporters[i]), 200);
    for (int i = 0; i < SLOW_CLIENTS; i++)
        fclose(clients[i]);
}

/* One record at a time would take a sync or a round trip for each. The sync
 * hangs, so the import's writes must be under way together. For the export,
 * the trace has an "a" whenever a read begins, and an "r" when it ends. */
TEST_CASE(slow_readers_leave_imports_and_exports_their_batches) {
    struct node *node = node_run_without_timeouts("");
    char *file = FILE_OF(record("a", "1"), record("b", "2"), record("c", "3"));
    FILE *clients[SLOW_CLIENTS];

    last_page_put(node, 20, 100);
    buffers_fill(node, clients);
    node_fault(node, "traced-reads", true);
    expect_exported(http(node, "GET /_export?prefix=0", "", nullptr), 20);
    assert_non_null(strstr(file_read("a.trace", nullptr), "aaaaaaaaaa"));

    double keys = node_metric(node, "keys");
    node_fault(node, "hanging-sync", true);
    FILE *importer = http_start(node, "PUT /_import", "", file);
    WAIT_UNTIL(node_metric(node, "keys") == keys + 3);
    node_fault(node, "hanging-sync", false);
    expect_imported(http_finish(importer), 200, 3);

    for (int i = 0; i < SLOW_CLIENTS; i++)
        fclose(clients[i]);
}

/* Each slow client that leaves makes room for one more value. The export has
 * come after one reader and before another, and each wants a key of its own. */
TEST_CASE(export_takes_its_turn_among_waiting_readers) {
    const char *const requests[] = {"GET /first", "GET /_export?prefix=second",
                                    "GET /third"};
    struct node *node = node_run_without_timeouts("");
    FILE *clients[SLOW_CLIENTS], *waiting[COUNT(requests)];

    put(node, "/first", large_value(1));
    put(node, "/second", large_value(2));
    put(node, "/third", large_value(3));
    buffers_fill(node, clients);
    for (size_t i = 0; i < COUNT(requests); i++) {
        waiting[i] = http_start(node, requests[i], "", nullptr);
        expect_buffers_within(node, (SLOW_CLIENTS + 1) * VALUE_MAX);
    }
    for (size_t next = 0; next < COUNT(requests); next++) {
        for (size_t i = next; i < COUNT(requests); i++)
            assert_false(http_has_input(waiting[i], 50));
        fclose(clients[next]);
        assert_true(http_has_input(waiting[next], PATIENCE_MS));
    }
    expect_exported(http_finish(waiting[1]), 1);

    for (size_t i = COUNT(requests); i < SLOW_CLIENTS; i++)
        fclose(clients[i]);
}

/* Copies for all of these clients would be more than a node may use. */
TEST_CASE(stalled_exports_of_one_large_value_share_it) {
    struct node *node = node_run_without_timeouts("");
    FILE *exporters[70];

    put(node, "/large", large_value(0));
    for (size_t i = 0; i < COUNT(exporters); i++)
        exporters[i] = export_start(node, "1.1");
    expect_buffers_within(node, VALUE_MAX + MIB);
    expect_exported(http_finish(exporters[0]), 1);
    for (size_t i = 1; i < COUNT(exporters); i++)
        fclose(exporters[i]);
}

/* No turn ever comes, as the ordinary read shows. The export's first read times
 * out too, and the next one uses the budget of the exports. */
TEST_CASE(export_outlasts_an_overload) {
    struct node *node = node_run("");
    FILE *clients[SLOW_CLIENTS];

    buffers_fill(node, clients);
    FILE *exporter = http_start(node, "GET /_export", "", nullptr);
    assert_int_equal(http_status(node, "GET /large", nullptr), 503);
    expect_exported(http_finish(exporter), 1);
    assert_true(node_metric(node, "buffer_bytes") > 400 * MIB);

    for (int i = 0; i < SLOW_CLIENTS; i++)
        fclose(clients[i]);
}

/* Nothing times out, so a record that needed a turn would wait for ever. */
TEST_CASE(export_of_middle_sizes_needs_no_turn_for_each_record) {
    struct node *node = node_run_without_timeouts("-sync second");
    FILE *clients[SLOW_CLIENTS];

    last_page_put(node, 100, 300000);
    buffers_fill(node, clients);
    expect_exported(http(node, "GET /_export?prefix=0", "", nullptr), 100);
    for (int i = 0; i < SLOW_CLIENTS; i++)
        fclose(clients[i]);
}

/* Send a GET over a socket that takes almost nothing. */
static FILE *narrow_get(const struct node *node, const char *target) {
    FILE *client = http_connect_narrow(node);

    http_send(client, text("GET %s", target), "", nullptr, 0);
    return client;
}

/* Each slow client asks for a value just as an export sends it. Together, those
 * values are more than the budget of the exports. Nothing times out. */
TEST_CASE(slow_clients_get_nothing_from_the_budget_of_the_exports) {
    struct node *node = node_run_without_timeouts("-sync second");
    FILE *clients[SLOW_CLIENTS];

    last_page_put(node, 20, 300000);
    for (int i = 0; i < 3; i++)
        put(node, text("/shared%d", i), repeated('v', 4000 * KIB));
    buffers_fill(node, clients);
    for (int i = 0; i < 3; i++) {
        FILE *exporter = narrow_get(node, text("/_export?prefix=shared%d", i));

        assert_true(http_has_input(exporter, PATIENCE_MS));
        narrow_get(node, text("/shared%d", i));
        expect_buffers_within(node, (SLOW_CLIENTS + 1) * VALUE_MAX);
        fclose(exporter);
    }
    expect_exported(http(node, "GET /_export?prefix=0", "", nullptr), 20);
    for (int i = 0; i < SLOW_CLIENTS; i++)
        fclose(clients[i]);
}

/* No turn ever comes for the clients, and nothing times out. */
TEST_CASE(export_does_not_wait_with_the_clients_of_the_same_key) {
    struct node *node = node_run_without_timeouts("-sync second");
    FILE *clients[SLOW_CLIENTS];

    put(node, "/wanted", repeated('v', MIB));
    buffers_fill(node, clients);
    FILE *waiting = http_start(node, "GET /wanted", "", nullptr);
    assert_false(http_has_input(waiting, 300));
    expect_exported(http(node, "GET /_export?prefix=wanted", "", nullptr), 1);
    assert_false(http_has_input(waiting, 0));
    for (int i = 0; i < SLOW_CLIENTS; i++)
        fclose(clients[i]);
}

/* The export stalls in a value that it has fetched alone. */
TEST_CASE(record_that_an_export_fetches_alone_counts_until_it_is_sent) {
    struct node *node = node_run_without_timeouts("-sync second");
    FILE *clients[SLOW_CLIENTS];

    put(node, "/alone", repeated('v', 4000 * KIB));
    buffers_fill(node, clients);
    double full_bytes = node_metric(node, "buffer_bytes");
    FILE *exporter = narrow_get(node, "/_export?prefix=alone");
    assert_true(http_has_input(exporter, PATIENCE_MS));
    assert_true(node_metric(node, "buffer_bytes") > full_bytes + 4000 * KIB);
    fclose(exporter);
    WAIT_UNTIL(node_metric(node, "buffer_bytes") < full_bytes + KIB);
    for (int i = 0; i < SLOW_CLIENTS; i++)
        fclose(clients[i]);
}

/* Each export has dozens of tasks that wait for its client. The sync hangs, so
 * the import's writes must be under way together. */
TEST_CASE(stalled_exports_leave_an_import_its_share_of_the_tasks) {
    struct node *node = node_run_without_timeouts("");
    char *file = FILE_OF(record("a", "1"), record("b", "2"), record("c", "3"));
    FILE *exporters[5];

    last_page_put(node, 200, 70000);
    for (size_t i = 0; i < COUNT(exporters); i++) {
        exporters[i] = export_start(node, "1.1");
        expect_buffers_within(node, 2 * VALUE_MAX);
    }
    node_fault(node, "hanging-sync", true);
    FILE *importer = http_start(node, "PUT /_import", "", file);
    WAIT_UNTIL(node_metric(node, "keys") == 200 + 3);
    node_fault(node, "hanging-sync", false);
    expect_imported(http_finish(importer), 200, 3);
    for (size_t i = 0; i < COUNT(exporters); i++)
        fclose(exporters[i]);
}

/* The export's read waits for a sync that never ends. */
TEST_CASE(export_gives_up_after_about_a_minute) {
    struct node *node = node_run_without_timeouts("");

    node_fault(node, "hanging-sync", true);
    http_start(node, "PUT /key", "", "1");
    WAIT_UNTIL(node_metric(node, "keys") == 1);
    FILE *exporter = http_start(node, "GET /_export", "", nullptr);
    pass_time(45);
    assert_false(http_has_input(exporter, 0));
    WITHIN_MINUTES(1, http_has_input(exporter, 0));
    assert_int_equal(http_finish(exporter).status, 503);
}
