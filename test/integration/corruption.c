/* A standalone node never serves corrupt data. It either refuses to start and
 * says why, or responds with 500 to reads of the affected keys. */

#include "../lib/storage.h"

#include <limits.h>

/* This program forks a thousand times. AddressSanitizer normally retains 256 MB
 * of freed memory, whose page tables each fork would have to copy. The setting
 * does not affect the server. */
const char *__asan_default_options(void) {
    return "quarantine_size_mb=1";
}

/* ---- Every bit of a log */

/* Check the response for a key whose record may have a flipped bit. The last
 * record may also be missing, because it looks like a torn write. */
static void check_intact_or_error(const struct server *node, const char *target,
                                  const char *value, bool is_last_record,
                                  size_t flipped_bit) {
    struct client c = client_make(node->port);
    int status = client_request_text(&c, "GET", target, NULL);
    bool is_intact = status == 200 && strcmp(c.body, value) == 0;
    bool is_discarded = status == 404 && is_last_record;

    check(is_intact || is_discarded || status == 500,
          "with bit %zu of byte %zu flipped, GET %s returned %d %s",
          flipped_bit % CHAR_BIT, flipped_bit / CHAR_BIT, target, status,
          c.body);
    client_free(&c);
}

/* A node, and the contents of its log before any bit was flipped. */
struct specimen {
    struct server *node;
    char *log;
    size_t log_len;
};

static struct specimen specimen_create(void) {
    struct specimen specimen = {.node = standalone_new("node", 1)};

    standalone_start(specimen.node);
    check_request(specimen.node, "PUT", "/a", "one", 201);
    check_request(specimen.node, "PUT", "/b", "two", 201);
    server_stop(specimen.node);
    specimen.log = log_file_read(specimen.node, 0, &specimen.log_len);
    return specimen;
}

static void specimen_start(const struct specimen *specimen, size_t bit) {
    struct server *node = specimen->node;

    log_file_write(node, 0, specimen->log, specimen->log_len);
    file_flip_bit(log_file_path(node, 0), bit / CHAR_BIT, bit % CHAR_BIT);
    server_start(node);
}

/* Check the node's values and kill it. Return false if it refused to start. */
static bool specimen_check(const struct specimen *specimen, size_t bit) {
    struct server *node = specimen->node;

    if (!standalone_wait_startup(node))
        return false;
    check_intact_or_error(node, "/a", "one", false, bit);
    check_intact_or_error(node, "/b", "two", true, bit);
    server_kill(node);
    return true;
}

/* Each bit takes one start of a node, so several nodes start in parallel. */
static void test_no_flipped_bit_yields_a_wrong_value(void **state) {
    enum { PARALLEL = 16 };
    struct specimen specimens[PARALLEL];
    size_t started = 0;

    (void)state;
    for (size_t i = 0; i < PARALLEL; i++)
        specimens[i] = specimen_create();

    size_t bits = specimens[0].log_len * CHAR_BIT;
    for (size_t first = 0; first < bits; first += PARALLEL) {
        size_t count = bits - first < PARALLEL ? bits - first : PARALLEL;

        for (size_t i = 0; i < count; i++)
            specimen_start(&specimens[i], first + i);
        for (size_t i = 0; i < count; i++) {
            if (specimen_check(&specimens[i], first + i))
                started++;
        }
    }
    check(started > 0 && started < bits,
          "expected both outcomes, but %zu of %zu starts succeeded", started,
          bits);
    for (size_t i = 0; i < PARALLEL; i++)
        free(specimens[i].log);
}

/* ---- Corrupt records */

static void test_corrupt_value_is_500_until_overwritten(void **state) {
    struct server *node = start_node_with_three_keys();

    (void)state;
    corrupt_text(node, "middle-value");
    check_request(node, "GET", "/middle", NULL, 500);
    check_value(node, "/first", "first-value");
    check_request(node, "PUT", "/middle", "middle-again", 204);
    check_value(node, "/middle", "middle-again");
    server_stop(node);
}

static void test_corrupt_key_prevents_startup(void **state) {
    struct server *node = start_node_with_three_keys();
    size_t old_len, new_len;

    (void)state;
    server_stop(node);
    corrupt_text(node, "first");
    char *old_log = log_file_read(node, 0, &old_len);

    check_startup_fails(node, "-salvage");

    char *new_log = log_file_read(node, 0, &new_len);
    check(new_len == old_len && memcmp(new_log, old_log, old_len) == 0,
          "the node modified the corrupt log");
    free(old_log);
    free(new_log);
}

/* ---- Wrong files */

static void test_log_of_another_cluster_prevents_startup(void **state) {
    struct server *source = start_node_with_three_keys();
    struct server *node = standalone_new("other", 1);
    size_t len;

    (void)state;
    server_stop(source);
    standalone_start(node);
    server_stop(node);

    char *log = log_file_read(source, 0, &len);
    log_file_write(node, 0, log, len);
    free(log);
    check(!standalone_try_start(node), "the node started");
}

static void test_swapped_logs_prevent_startup(void **state) {
    enum { KEY_COUNT = 40 }; /* Enough for both partitions to get a key. */
    struct server *node = standalone_new("node", 2);
    struct command_result swap;

    (void)state;
    standalone_start(node);
    for (int i = 0; i < KEY_COUNT; i++)
        check_request(node, "PUT", numbered_key(i), "value", 201);
    server_stop(node);

    run_command(&swap,
                "cd %s && mv 000.log tmp && mv 001.log 000.log && "
                "mv tmp 001.log",
                node->dir);
    check(swap.exit_code == 0, "%s", swap.err);
    check(!standalone_try_start(node), "the node started");
}

/* The saved views hold the node's identity. If both are lost, not even -salvage
 * can repair them. */
static void test_corrupt_identity_prevents_startup(void **state) {
    enum { STRIDE = 7 }; /* Sample the bytes, to save time. */
    struct server *node = start_node_with_three_keys();
    struct command_result salvage;
    char path[2 * MAX_PATH];

    (void)state;
    server_stop(node);
    run_in_data_dir(node, "rm view.synced");
    snprintf(path, sizeof path, "%s/view", node->dir);
    long size = file_size(path);
    check(size > 0, "%s is missing or empty", path);

    size_t final_newline = (size_t)size - 1;
    for (size_t offset = 0; offset < final_newline; offset += STRIDE) {
        file_flip_bit(path, offset, 0);
        check(!standalone_try_start(node),
              "the node started although byte %zu is wrong", offset);
        run_salvage(&salvage, node->dir);
        check_command_error(&salvage, EXIT_FAILURE, path);
        file_flip_bit(path, offset, 0);
    }
}

int main(void) {
    const struct CMUnitTest tests[] = {
        isolated_test(test_no_flipped_bit_yields_a_wrong_value),
        isolated_test(test_corrupt_value_is_500_until_overwritten),
        isolated_test(test_corrupt_key_prevents_startup),
        isolated_test(test_log_of_another_cluster_prevents_startup),
        isolated_test(test_swapped_logs_prevent_startup),
        isolated_test(test_corrupt_identity_prevents_startup),
    };

    sandbox_prefer_memory(1);
    harness_init(1200);
    return cmocka_run_group_tests(tests, NULL, NULL);
}
