/* A directory in another disk format is rejected with an error that names both
 * versions. */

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
    identity_set_format(node, PREVIOUS_FORMAT);
    check_format_is_rejected(node, PREVIOUS_FORMAT);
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

int main(void) {
    const struct CMUnitTest tests[] = {
        isolated_test(test_directory_in_another_format_is_rejected),
    };

    harness_init(300);
    return cmocka_run_group_tests(tests, NULL, NULL);
}
