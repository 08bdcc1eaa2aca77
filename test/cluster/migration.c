/*
 * migration.c - The upgrade of a cluster from an earlier version, and the way
 * back.
 */
#include "../support/cluster.h"

static const struct batch old_keys = {"/old/", 100, 100};

/* Each node is replaced while clients use the other two. One of them crashes
 * instead of stopping. No node may lose a log, which would change the view. */
TEST_CASE(cluster_is_upgraded_one_node_at_a_time_without_an_error) {
    const char *const others[] = {"bc", "ac", "ab"};
    char *old_prefix = old_server(VERSION_6_3);

    cluster_create();
    a->prefix = b->prefix = c->prefix = old_prefix;
    cluster_add("abc");
    batch_put(a, old_keys);
    char *view = file_read("a/view", nullptr);

    for (size_t i = 0; i < COUNT(others); i++) {
        struct node *node = node_named("abc"[i]);

        load_start(others[i], SEAMLESS);
        if (node == b)
            node_kill(node);
        else
            node_stop(node);
        load_progress();
        node->prefix = "";
        cluster_add(node->name);
        load_finish();
        batch_expect(node, old_keys);
    }
    assert_string_equal(file_read("a/view", nullptr), view);
}

TEST_CASE(cluster_goes_back_one_node_at_a_time_without_an_error) {
    const char *const others[] = {"bc", "ac", "ab"};
    char *old_prefix = old_server(VERSION_6_3);

    cluster_start("abc");
    batch_put(a, old_keys);
    char *view = file_read("a/view", nullptr);

    for (size_t i = 0; i < COUNT(others); i++) {
        struct node *node = node_named("abc"[i]);

        load_start(others[i], SEAMLESS);
        node_stop(node);
        load_progress();
        node->prefix = old_prefix;
        cluster_add(node->name);
        assert_int_equal(node_logged(node, "estoraje 6.3"), 1);
        load_finish();
        batch_expect(node, old_keys);
    }
    assert_string_equal(file_read("a/view", nullptr), view);
}

/* No node of 5.10 runs beside a new one. One of them has crashed. */
TEST_CASE(cluster_of_5_10_is_upgraded_after_a_full_stop) {
    char *old_prefix = old_server(VERSION_5_10);

    cluster_create();
    a->prefix = b->prefix = c->prefix = old_prefix;
    cluster_add("abc");
    batch_put(a, old_keys);
    char *view = file_read("a/view", nullptr);

    node_stop(a);
    node_kill(b);
    node_stop(c);
    MUST("test -e a/00.log");
    a->prefix = b->prefix = c->prefix = "";
    cluster_add("abc");
    MUST("! ls ?/*.log");
    batch_expect(b, old_keys);
    assert_string_equal(file_read("a/view", nullptr), view);

    /* A node that is started with the old program by mistake does no harm. */
    node_stop(c);
    c->prefix = old_prefix;
    expect_refused_start(c, "c/id");
}
