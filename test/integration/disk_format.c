/* A directory in the previous disk format is converted. Any other format is
 * rejected with an error that names both versions. */

#include "../../ring.c"
#include "../lib/storage.h"

#include <inttypes.h>

enum { PREVIOUS_FORMAT = 2, CURRENT_FORMAT = 3, FUTURE_FORMAT = 7 };

/* Change the format in the file "node". Its first line begins with "estoraje"
 * and the format, and its second line is a checksum of the first. */
static void identity_set_format(const struct server *node, int format) {
    const uint64_t no_secret[2] = {0, 0};
    char path[2 * MAX_PATH], text[MAX_PATH];
    uint64_t hash[2];
    size_t len;

    snprintf(path, sizeof path, "%s/node", node->dir);
    char *old_text = file_read(path, &len);
    check(old_text != NULL, "cannot read %s", path);
    const char *rest = strchr(old_text + strlen("estoraje "), ' ');
    int line_len = sprintf(text, "estoraje %d%.*s\n", format,
                           (int)strcspn(rest, "\n"), rest);
    free(old_text);

    ring_hash(text, (size_t)line_len, no_secret, hash);
    sprintf(text + line_len, "%" PRIx64 "\n", hash[0]);
    check(file_write(path, text, strlen(text)), "cannot write %s", path);
}

static void check_format_is_rejected(struct server *node, int format) {
    char text[100];

    snprintf(text, sizeof text,
             "has disk format %d, but this program uses format %d", format,
             CURRENT_FORMAT);
    check_startup_fails(node, text);
}

static void test_directory_in_another_format_is_rejected(void **state) {
    struct server *node = start_node_with_three_keys();
    struct command_result salvage;

    (void)state;
    server_stop(node);
    identity_set_format(node, PREVIOUS_FORMAT - 1);
    check_format_is_rejected(node, PREVIOUS_FORMAT - 1);
    identity_set_format(node, FUTURE_FORMAT);
    check_format_is_rejected(node, FUTURE_FORMAT);
    run_salvage(&salvage, node->dir);
    check_command_error(&salvage, EXIT_FAILURE, "disk format");

    /* None of this has harmed the data. */
    identity_set_format(node, CURRENT_FORMAT);
    standalone_start(node);
    check_value(node, "/middle", "middle-value");
    server_stop(node);
}

static void test_log_in_another_format_is_rejected(void **state) {
    struct server *node = start_node_with_three_keys();
    size_t len;

    (void)state;
    server_stop(node);
    char *log = log_file_read(node, 0, &len);
    log[strlen("estoraj")] = '0' + FUTURE_FORMAT;
    log_file_write(node, 0, log, len);
    free(log);
    check_format_is_rejected(node, FUTURE_FORMAT);
}

/* The previous format has the same logs, but no files for empty ones, and a
 * single reserve file. */
static void revert_to_previous_format(const struct server *node) {
    run_in_data_dir(node, "find . -name '*.log' -size -64c -delete; "
                          "mv reserve.0 reserve; rm reserve.*");
    identity_set_format(node, PREVIOUS_FORMAT);
}

static void test_previous_format_is_converted_once(void **state) {
    enum { PARTITION_COUNT = 16, LARGE_BYTES = 600000 };
    struct server *node = standalone_new("node", PARTITION_COUNT);
    char *large_value = repeated_char('L', LARGE_BYTES);

    (void)state;
    standalone_start(node);
    check_request(node, "PUT", "/small", "value", 201);
    check_request(node, "PUT", "/large", large_value, 201);
    server_stop(node);
    revert_to_previous_format(node);

    standalone_start(node);
    server_kill(node);
    for (int i = 0; i < PARTITION_COUNT; i++)
        check(log_file_size(node, i) > 0, "partition %d has no log", i);
    run_in_data_dir(node, "test ! -e reserve");

    standalone_start(node);
    check_value(node, "/small", "value");
    check_value(node, "/large", large_value);
    free(large_value);
    server_stop(node);

    /* From now on, a missing log is an error. */
    run_in_data_dir(node, "rm 005.log");
    check_startup_fails(node, "005.log is missing");
}

int main(void) {
    const struct CMUnitTest tests[] = {
        isolated_test(test_directory_in_another_format_is_rejected),
        isolated_test(test_log_in_another_format_is_rejected),
        isolated_test(test_previous_format_is_converted_once),
    };

    harness_init(300);
    return cmocka_run_group_tests(tests, NULL, NULL);
}
