/*
 * copies.c - Copies of a node's directory, by the tools that operators use.
 *
 * journal.c has the states that such a copy can be in. COPIES sets how many
 * copies of a busy node each tool makes:
 *
 *     make test-copies COPIES=20
 */
#include "../support/harness.h"

#define RSYNC "rsync -a --delete a/ b"

TEST_CASE(second_pass_of_rsync_after_a_stop_gives_a_whole_copy) {
    test_needs("rsync");
    struct node *node = node_new("a"), *copy = node_new("b");

    for (int round = 0; round < 3; round++) {
        const char *value = text("value-%d", round);

        node_start(node);
        MUST(RSYNC);
        second_await();
        http_expect_many(node, "PUT /key", value, 100, 200);
        MUST(RSYNC);
        node_stop(node);
        MUST(RSYNC " && diff -r a b");

        node_start(copy);
        expect_read(copy, "/key99", value);
        node_kill(copy);
    }
}

/* A member may rewrite any of these just before its stop, at the same size. */
TEST_CASE(stop_gives_each_file_a_second_that_it_has_never_had) {
    struct node *node = node_new("a");

    node->flags = text("-etcd http://127.0.0.1:%d", port_reserve());
    node_spawn(node);
    WAIT_UNTIL(is_listening(node));
    second_await();
    MUST("touch a/* a/view && stat -c '%%Y %%n' a/* | grep -v lock >before");
    node_stop(node);
    assert_string_equal(
        output("stat -c '%%Y %%n' a/* | sort - before | uniq -d"), "");
}

/* Let curl overwrite other keys until the file "done" exists. The large values
 * bypass the journal, and cause compactions. */
static pid_t load_start(const struct node *node) {
    file_write("small", repeated('s', 1000), 1000);
    file_write("large", repeated('l', 100000), 100000);
    return process_start(
        "until [ -e done ]; do curl -fs --parallel --parallel-max 8"
        " -T small '127.0.0.1:%d/small/[1-500]'"
        " -T large '127.0.0.1:%d/large/[1-40]' >/dev/null 2>&1; done",
        node->port, node->port);
}

/* Each copy begins just after some writes and a delete. A tool may complain of
 * files that change or vanish, so its exit code does not count. */
static void expect_whole_copies(const char *command) {
    const char *wanted = getenv("COPIES");
    long count = wanted != nullptr ? strtol(wanted, nullptr, 10) : 1;
    struct node *node = node_run(""), *copy = node_new("b");
    pid_t load = load_start(node);

    for (int round = 0; round < count; round++) {
        const char *value = text("value-%d", round);

        test_extend();
        http_expect_many(node, "PUT /key", value, 100, 200);
        put(node, "/key0", nullptr);
        put(node, "/big", text("%s%s", value, repeated('v', MIB)));
        shell("exec 2>>copy.log; rm -rf b && mkdir b && %s", command);

        MUST("touch b/accept-loss");
        node_start(copy);
        expect_read(copy, "/key0", nullptr);
        for (int i = 1; i < 100; i++)
            expect_read(copy, text("/key%d", i), value);
        expect_read(copy, "/big", text("%s%s", value, repeated('v', MIB)));
        node_kill(copy);
    }
    MUST("touch done");
    process_wait(load);
}

TEST_CASE(slow_tar_of_a_busy_node_opens_with_accept_loss) {
    expect_whole_copies(
        "tar cz -C a --checkpoint=100"
        " --checkpoint-action='exec=sleep 0.05' . | tar xz -C b");
}

TEST_CASE(slow_cp_of_a_busy_node_opens_with_accept_loss) {
    expect_whole_copies("ls a | shuf | while read -r name; do"
                        " cp -a a/$name b; sleep 0.05; done");
}

TEST_CASE(slow_rsync_of_a_busy_node_opens_with_accept_loss) {
    test_needs("rsync");
    expect_whole_copies(RSYNC " --bwlimit=20m");
}
