/* A directory in another disk format is rejected with an error that names both
 * versions. */

#include "../lib/storage.h"

enum { PREVIOUS_FORMAT = 3, CURRENT_FORMAT = 4, FUTURE_FORMAT = 7 };

/* Change the format in the saved views, where it is the second word. */
static void identity_set_format(const struct server *node, int format) {
    char script[100];

    snprintf(script, sizeof script,
             "sed -i '1s/^estoraje [0-9]/estoraje %d/' view view.synced",
             format);
    run_in_data_dir(node, script);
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
