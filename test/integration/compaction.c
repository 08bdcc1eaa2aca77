/* Compaction reclaims the disk space of overwritten and deleted values. */

#include "../lib/storage.h"

static void wait_for_log_smaller_than(const struct server *node, int partition,
                                      long bytes) {
    wait_until(log_file_size(node, partition) < bytes, TIMEOUT_MS,
               "the log has %ld bytes, expected less than %ld",
               log_file_size(node, partition), bytes);
}

static void put_keys(const struct server *node, int key_count,
                     const char *value, int expected_status) {
    for (int i = 0; i < key_count; i++)
        check_request(node, "PUT", numbered_key(i), value, expected_status);
}

static void check_keys(const struct server *node, int key_count,
                       const char *value) {
    for (int i = 0; i < key_count; i++)
        check_value(node, numbered_key(i), value);
}

static void test_overwrites_and_deletes_are_reclaimed(void **state) {
    enum { KEY_COUNT = 20, VALUE_BYTES = 100000, ROUNDS = 100 };
    const long live_bytes = KEY_COUNT * VALUE_BYTES;
    struct server *node = standalone_new("node", 1);
    char *large_value = repeated_char('L', 3 * VALUE_BYTES);
    char *value = repeated_char('a', VALUE_BYTES);

    (void)state;
    standalone_start(node);

    /* The chunks of a large value remain for a while after it is replaced. They
     * must not hold up the compaction of the other records. */
    check_request(node, "PUT", numbered_key(0), large_value, 201);
    check_request(node, "PUT", numbered_key(0), value, 204);
    for (int i = 1; i < KEY_COUNT; i++)
        check_request(node, "PUT", numbered_key(i), value, 201);
    for (int round = 1; round < ROUNDS; round++) {
        memset(value, 'a' + round, VALUE_BYTES);
        put_keys(node, KEY_COUNT, value, 204);
    }
    wait_for_log_smaller_than(node, 0, 3 * live_bytes);

    /* The values are intact, both before and after a crash. */
    for (int crash = 0; crash < 2; crash++) {
        check_keys(node, KEY_COUNT, value);
        server_kill(node);
        standalone_start(node);
    }

    for (int i = 0; i < KEY_COUNT; i++)
        check_request(node, "DELETE", numbered_key(i), NULL, 204);
    wait_for_log_smaller_than(node, 0, live_bytes / 2);
    server_stop(node);
    free(large_value);
    free(value);
}

/* ---- Compaction under load */

enum { CLIENT_COUNT = 16, BATCH_KEYS = 100, BATCH_VALUE_BYTES = 1000 };

/* Return BATCH_KEYS pipelined PUT requests, as a static string. */
static const char *format_batch(void) {
    enum { MAX_HEADER_BYTES = 100 };
    static char batch[BATCH_KEYS * (MAX_HEADER_BYTES + BATCH_VALUE_BYTES)];
    char *end = batch;

    for (int i = 0; i < BATCH_KEYS; i++)
        end += sprintf(end,
                       "PUT /key/%d HTTP/1.1\r\nHost: h\r\n"
                       "Content-Length: %d\r\n\r\n%0*d",
                       i, BATCH_VALUE_BYTES, BATCH_VALUE_BYTES, i);
    return batch;
}

/* Send the batch on every connection, and then read all responses. */
static void send_batches(struct client *clients, const char *batch) {
    size_t len = strlen(batch);

    for (int i = 0; i < CLIENT_COUNT; i++)
        check(client_send(&clients[i], batch, len), "cannot send a batch");
    for (int i = 0; i < CLIENT_COUNT; i++) {
        for (int key = 0; key < BATCH_KEYS; key++) {
            int status = client_read_response(&clients[i], false);
            check(status == 201 || status == 204, "PUT returned %d", status);
        }
    }
}

static void test_compaction_keeps_up_with_writes(void **state) {
    enum { DURATION_MS = 6000 };
    struct server *node = standalone_new("node", 1);
    const char *batch = format_batch();
    struct client clients[CLIENT_COUNT];
    long written_bytes = 0;
    long peak_bytes = 0;

    (void)state;
    standalone_start(node);
    for (int i = 0; i < CLIENT_COUNT; i++) {
        clients[i] = client_make(node->port);
        check(client_connect(&clients[i]), "cannot connect");
    }

    long deadline = now_ms() + DURATION_MS;
    while (now_ms() < deadline) {
        send_batches(clients, batch);
        written_bytes += CLIENT_COUNT * BATCH_KEYS * BATCH_VALUE_BYTES;
        long size = log_file_size(node, 0);
        if (size > peak_bytes)
            peak_bytes = size;
    }
    for (int i = 0; i < CLIENT_COUNT; i++)
        client_free(&clients[i]);
    check(peak_bytes < written_bytes / 2,
          "the log reached %ld bytes while %ld were written", peak_bytes,
          written_bytes);
    server_stop(node);
}

/* ---- Compaction of a corrupt log */

/* A log with a corrupt key cannot be compacted, even if that record has been
 * overwritten. /_ready reports this, and the other logs are still compacted. */
static void test_corrupt_log_does_not_block_other_logs(void **state) {
    enum { KEY_COUNT = 40, VALUE_BYTES = 50000, OVERWRITES = 4 };
    enum { MEBIBYTE = 1 << 20 };
    enum { CORRUPT_PARTITION, INTACT_PARTITION, PARTITION_COUNT };
    struct server *node = standalone_new("node", PARTITION_COUNT);
    char *value = repeated_char('v', VALUE_BYTES);

    (void)state;
    standalone_start(node);
    put_keys(node, KEY_COUNT, value, 201);
    long live_bytes = log_file_size(node, INTACT_PARTITION);
    corrupt_text(node, "key/");
    for (int round = 0; round < OVERWRITES; round++)
        put_keys(node, KEY_COUNT, value, 204);
    free(value);

    /* A log may keep as much garbage as live data, or else up to 1 MiB. */
    wait_for_log_smaller_than(node, INTACT_PARTITION,
                              2 * live_bytes + MEBIBYTE);
    server_wait_response(node, "/_ready", 200, "corrupt", TIMEOUT_MS);
    server_stop(node);
}

static void test_corrupt_value_does_not_block_compaction(void **state) {
    enum { KEY_COUNT = 20, VALUE_BYTES = 100000, OVERWRITES = 4 };
    struct server *node = standalone_new("node", 1);
    char *value = repeated_char('v', VALUE_BYTES);

    (void)state;
    standalone_start(node);
    check_request(node, "PUT", "/victim", "victim-value", 201);
    put_keys(node, KEY_COUNT, value, 201);
    corrupt_text(node, "victim-value");
    check_request(node, "GET", "/victim", NULL, 500);
    for (int round = 0; round < OVERWRITES; round++)
        put_keys(node, KEY_COUNT, value, 204);
    wait_for_log_smaller_than(node, 0, 3 * KEY_COUNT * VALUE_BYTES);

    server_kill(node);
    standalone_start(node);
    check_keys(node, KEY_COUNT, value);
    check_request(node, "GET", "/victim", NULL, 500);
    check_request(node, "PUT", "/victim", "new-value", 204);
    check_value(node, "/victim", "new-value");
    check_value(node, "/_ready", "ready\n");
    free(value);
    server_stop(node);
}

int main(void) {
    const struct CMUnitTest tests[] = {
        isolated_test(test_overwrites_and_deletes_are_reclaimed),
        isolated_test(test_compaction_keeps_up_with_writes),
        isolated_test(test_corrupt_log_does_not_block_other_logs),
        isolated_test(test_corrupt_value_does_not_block_compaction),
    };

    harness_init(600);
    return cmocka_run_group_tests(tests, NULL, NULL);
}
