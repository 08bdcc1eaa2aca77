/* A listing is in the order of the keys' hashes. A client that deletes or
 * writes keys in that order leaves the index with hashes from a narrow range,
 * which must neither end a node nor slow it down. */

#include "../lib/storage.h"

enum { BATCH_KEYS = 500, MAX_REQUEST_BYTES = 100 };

/* Send one request with an empty body for each of the first `count` lines of
 * `keys`. Return the remaining lines. */
static const char *request_lines(const struct server *node, const char *method,
                                 const char *keys, int count,
                                 int expected_status) {
    static char batch[BATCH_KEYS * MAX_REQUEST_BYTES];
    struct client c = client_make(node->port);

    check(client_connect(&c), "cannot connect");
    for (; count > 0; count -= BATCH_KEYS) {
        int batch_count = count < BATCH_KEYS ? count : BATCH_KEYS;
        char *end = batch;

        for (int i = 0; i < batch_count; i++) {
            int len = (int)strcspn(keys, "\n");

            end += sprintf(end, "%s /%.*s HTTP/1.1\r\nHost: h\r\n\r\n", method,
                           len, keys);
            keys += len + 1;
        }
        check(client_send(&c, batch, strlen(batch)), "cannot send a batch");
        for (int i = 0; i < batch_count; i++) {
            int status = client_read_response(&c, false);
            check(status == expected_status, "%s: got %d", method, status);
        }
    }
    client_free(&c);
    return keys;
}

/* Return the listing of a node's keys, and check their number. The caller frees
 * the result. */
static char *list_all(const struct server *node, int count) {
    char *keys = list_keys(node->port, "");
    size_t listed_count = text_count(keys, "\n");

    check(listed_count == (size_t)count, "%zu keys are listed instead of %d",
          listed_count, count);
    return keys;
}

enum { KEY_COUNT = 10000, KEPT_COUNT = 150 };

/* Store KEY_COUNT keys in a node's only partition, and return their listing. */
static char *store_and_list(const struct server *node) {
    static char names[KEY_COUNT * MAX_REQUEST_BYTES];
    char *end = names;

    /* The names are long so that the garbage is worth compacting. */
    for (int i = 0; i < KEY_COUNT; i++)
        end += sprintf(end, "%050d\n", i);
    request_lines(node, "PUT", names, KEY_COUNT, 201);
    return list_all(node, KEY_COUNT);
}

static void test_node_restarts_with_the_end_of_a_listing(void **state) {
    enum { COMPACTED_BYTES = 1 << 20 };
    struct server *node = standalone_new("node", 1);

    (void)state;
    standalone_start(node);
    char *keys = store_and_list(node);
    const char *kept =
        request_lines(node, "DELETE", keys, KEY_COUNT - KEPT_COUNT, 204);
    wait_until(log_file_size(node, 0) < COMPACTED_BYTES, TIMEOUT_MS,
               "the log was not compacted");

    /* Make garbage for a second compaction, which leaves only the kept keys. */
    char *value = repeated_char('v', 2 * COMPACTED_BYTES / 10);
    check_request(node, "PUT", "/filler", value, 201);
    for (int i = 0; i < 10; i++)
        check_request(node, "PUT", "/filler", value, 204);
    check_request(node, "DELETE", "/filler", NULL, 204);
    wait_until(log_file_size(node, 0) < 2 * COMPACTED_BYTES, TIMEOUT_MS,
               "the log was not compacted again");

    server_kill(node);
    standalone_start(node);
    request_lines(node, "GET", keys, KEY_COUNT - KEPT_COUNT, 404);
    request_lines(node, "GET", kept, KEPT_COUNT, 200);
    free(list_all(node, KEPT_COUNT));
    server_stop(node);
    free(value);
    free(keys);
}

/* This is what a restore from a listing does. Here the index of an empty log
 * gets the highest hashes first. */
static void test_keys_are_written_in_the_order_of_a_listing(void **state) {
    struct server *node = standalone_new("node", 1);

    (void)state;
    standalone_start(node);
    server_stop(node);
    run_in_data_dir(node, "cp 000.log empty");
    standalone_start(node);
    char *keys = store_and_list(node);
    const char *end =
        request_lines(node, "GET", keys, KEY_COUNT - KEPT_COUNT, 200);

    server_stop(node);
    run_in_data_dir(node, "mv empty 000.log");
    standalone_start(node);
    request_lines(node, "PUT", end, KEPT_COUNT, 201);
    request_lines(node, "PUT", keys, KEY_COUNT - KEPT_COUNT, 201);

    char *keys_again = list_all(node, KEY_COUNT);
    check(strcmp(keys_again, keys) == 0, "the listing has changed");
    server_stop(node);
    free(keys_again);
    free(keys);
}

int main(void) {
    const struct CMUnitTest tests[] = {
        isolated_test(test_node_restarts_with_the_end_of_a_listing),
        isolated_test(test_keys_are_written_in_the_order_of_a_listing),
    };

    harness_init(300);
    return cmocka_run_group_tests(tests, NULL, NULL);
}
