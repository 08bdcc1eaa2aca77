/*
 * membership.c - Nodes found a cluster, join it, move and leave it.
 */
#include "../support/cluster.h"

static const struct batch old_keys = {"/old/", 100, 100};

/* ---- Founding */

TEST_CASE(founder_serves_no_key_until_there_are_two_nodes) {
    cluster_create();
    node_spawn(a);
    WAIT_UNTIL(knows(a, a));
    FILE *reader = http_start(a, "GET /key", "", nullptr);
    http_expect(a, "PUT /key", "", "refused", 503);
    assert_int_equal(http_finish(reader).status, 503);
    http_expect(a, "GET /_ready", "", nullptr, 503);

    cluster_add("b");
    expect_read(b, "/key", nullptr);
    put(a, "/key", "stored");
    assert_true(node_stores(a, "stored") && node_stores(b, "stored"));
    assert_int_equal(remove_node(a, "b"), 409);
}

TEST_CASE(directory_with_data_founds_a_cluster_but_joins_none) {
    cluster_create();
    const char *clustered = a->flags;
    a->flags = d->flags = "";
    node_start(a);
    node_start(d);
    batch_put(a, old_keys);
    put(d, "/foreign", "value");
    node_stop(a);
    node_stop(d);
    MUST("cp -R a e");

    a->flags = d->flags = clustered;
    node_spawn(a);
    WAIT_UNTIL(knows(a, a));
    cluster_add("bc");
    node_spawn(d);
    expect_exit(d, 1, "empty");
    assert_true(cluster_is_settled());

    /* If the copy passed for a, it would bring deleted keys back. */
    node_kill(a);
    e->flags = text("%s -name a", clustered);
    node_spawn(e);
    expect_exit(e, 1, "empty directory");

    /* On its own, a member would serve values that the others replace. */
    a->flags = "";
    node_spawn(a);
    expect_exit(a, 1, "-etcd");
    batch_expect(c, old_keys);
    expect_read(c, "/foreign", nullptr);
}

TEST_CASE(damaged_id_or_view_and_a_wrong_name_are_refused) {
    const char *const cases[][2] = {
        {"rm b/id", "id is missing or corrupt"},
        {"echo x >b/id", "id is missing or corrupt"},
        {"sed -i s/Ready/Reedy/ b/view", "view is corrupt"},
        {"cp a/id b", "belongs to the node a"}};

    cluster_start("ab");
    node_stop(b);
    MUST("mv b intact");
    for (size_t i = 0; i < COUNT(cases); i++) {
        MUST("cp -R intact b && %s && cp -R b before", cases[i][0]);
        node_spawn(b);
        expect_exit(b, 1, cases[i][1]);
        MUST("diff -r b before && rm -r b before");
    }
}

/* On another port, the second process would pass for b at a new address. b has
 * saved a view since the file was deleted, which must not release its lock. */
TEST_CASE(second_process_cannot_take_the_directory_of_a_member) {
    cluster_start("ab");
    MUST("rm b/lock");
    cluster_add("c");
    load_start("ab", SLOW);
    d->flags = text("%s -name b -dataPath b", d->flags);
    node_spawn(d);
    expect_exit(d, 1, text("process %d\n", (int)b->pid));
    load_finish();
    assert_true(cluster_is_settled());
}

/* Each node stays in the view, although it is killed once it has got in. A
 * stalled value keeps the move from ending, so a and b suffice to confirm the
 * view. The others come in groups, because each newcomer waits a second for the
 * members that are down. */
TEST_CASE(cluster_takes_32_nodes_and_no_more) {
    struct node *group[6];

    cluster_start("ab");
    put(a, "/large", repeated('v', 2 * MIB));
    node_fault(a, "stalled-values", true);
    node_fault(b, "stalled-values", true);
    for (size_t count = 2; count < 32; count += COUNT(group)) {
        for (size_t i = 0; i < COUNT(group); i++) {
            group[i] = node_new(text("node%zu", count + i));
            group[i]->flags = a->flags;
            node_spawn(group[i]);
        }
        for (size_t i = 0; i < COUNT(group); i++) {
            WAIT_UNTIL(node_logged(group[i], "epoch") > 0);
            node_kill(group[i]);
        }
    }
    node_spawn(c);
    expect_exit(c, 1, "has 32 nodes already");
}

/* The image has a directory with an id, which must not become a member's. */
TEST_CASE(machines_from_one_image_become_different_members) {
    cluster_create();
    f->flags = "";
    node_start(f);
    node_stop(f);
    MUST("printf '0123456789abcdef ' >f/id");
    MUST("cp -r f a && cp -r f b && cp -r f c");
    cluster_add("ab");
    cluster_add("c");
}

/* ---- A cluster at rest */

/* Fail the test unless jq finds that the filter holds for the response. */
static void expect_json(const char *path, const char *filter) {
    char *json = http_expect(a, text("GET %s", path), "", nullptr, 200).body;

    file_write("json", json, strlen(json));
    EXPECT(shell("jq -e '%s' json >jq.log 2>&1", filter) == 0, "%s is %s", path,
           json);
}

TEST_CASE(status_describes_the_cluster) {
    test_needs("jq");
    cluster_start("abcd");
    char *entry = text("{name: \"b\", address: \"127.0.0.1:%d\","
                       " status: \"Ready\", reachable: true,"
                       " bytes: 0, missing_bytes: 0}",
                       b->port);

    expect_json("/_nodes_discovery", text("sort_by(.name)[1] == %s", entry));
    expect_json("/_cluster_status",
                text(".epoch > 0 and .moving == false and .etcd == true"
                     " and (.nodes | sort_by(.name)[1]) == %s"
                     " and (.partitions | map(unique | length))"
                     "     == [range(%d) | %d]",
                     entry, PARTITIONS, REPLICAS));
    char *plain = http(a, "GET /_nodes_discovery_plain", "", nullptr).body;
    assert_int_equal(occurrences(plain, "\n"), 4);
    assert_int_equal(occurrences(plain, text("127.0.0.1:%d\n", d->port)), 1);

    /* A value is on the nodes that /_nodes names, and on no other. */
    char *key = key_placed("abc", "");
    expect_json(text("/_nodes%s", key),
                text("length == 3 and sort_by(.name)[1] == %s", entry));
    put(d, key, "stored");
    for (const char *name = "abc"; *name != '\0'; name++)
        WAIT_UNTIL(node_stores(node_named(*name), "stored"));
    assert_false(node_stores(d, "stored"));
}

TEST_CASE(node_serves_keys_of_which_it_is_no_replica) {
    enum { TTL = 60 };

    cluster_start("abcd");
    char *key = key_placed("", "d");
    char *get = text("GET %s", key);
    struct response written =
        http_expect(d, text("POST %s", key),
                    text("Content-Type: a/b\r\nTTL: %d\r\n", TTL), "one", 200);
    char *etag = response_header(written, "ETag");
    struct response head =
        http_expect(d, text("HEAD %s", key), "", nullptr, 200);
    assert_string_equal(response_header(head, "ETag"), etag);
    assert_string_equal(response_header(head, "Content-Type"), "a/b");
    assert_string_equal(response_header(head, "Content-Length"), "3");
    http_expect(d, get, text("If-None-Match: %s\r\n", etag), nullptr, 304);
    pass_time(TTL / 2);
    expect_read(d, key, "one");
    pass_time(TTL / 2 + 1);
    expect_read(d, key, nullptr);

    /* A very busy machine may need over five seconds for three copies. */
    char *value = repeated('v', 16 * MIB);
    WAIT_UNTIL(http_status(d, text("PUT %s", key), value) == 200);
    expect_read(d, key, value);
    put(d, key, "");
    expect_read(d, key, "");
    put(d, key, nullptr);
    expect_read(d, key, nullptr);
}

/* Node a allows few descriptors. When b and c restart, they need new links to
 * a. So do the nodes that join, which a did not know when the clients came. */
TEST_CASE(idle_clients_do_not_keep_other_nodes_out) {
    FILE *idlers[600];

    cluster_create();
    a->prefix = "sh -c 'ulimit -n 512 && exec \"$@\"' sh";
    cluster_add("abc");
    cluster_kill("bc");

    /* Half of the clients have made a request, and half have sent nothing. */
    for (size_t i = 0; i < COUNT(idlers); i++) {
        idlers[i] = http_connect(a);
        if (i % 2 == 0)
            http_send(idlers[i], "GET /_health", "", nullptr, 0);
    }

    node_start(b);
    load_start("b", SEAMLESS);
    load_stop();

    /* We cannot ask a, which has no room for another client. */
    cluster_spawn("cdef");
    for (const char *name = "bcdef"; *name != '\0'; name++)
        WAIT_UNTIL(node_is_settled(node_named(*name), 6));
    for (size_t i = 0; i < COUNT(idlers); i++)
        fclose(idlers[i]);
}

/* ---- Joining and leaving */

/* Check a listing, and then probe a node as fast as possible for a while. */
static void watch(const struct node *node) {
    enum { PROBING_MS = 100 };
    struct batch deleted = {.prefix = "/deleted/"};

    batch_expect_listed(node, old_keys);
    batch_expect_listed(node, deleted);
    for (int64_t end = now_ms() + PROBING_MS; now_ms() < end; sleep_ms(1))
        assert_true(is_ready(node));
}

/* Expect that a node exits with 0, and does so again at its next start. */
static void expect_dismissal(struct node *node, const char *reason) {
    assert_int_equal(node_wait(node), 0);
    assert_int_equal(node_logged(node, reason), 1);
    node_spawn(node);
    expect_exit(node, 0, reason);
}

/* In the end, the keys are only on nodes that were not there at first. */
TEST_CASE(all_nodes_are_exchanged_unnoticed) {
    struct batch deleted = {"/deleted/", 20, 100};

    cluster_start("abc");
    batch_put(a, old_keys);
    batch_put(a, deleted);
    batch_delete(a, deleted);
    load_start("abc", MOVING);
    cluster_spawn("de");
    WAIT_UNTIL((watch(a), cluster_is_settled()));
    load_stop();

    load_start("de", MOVING);
    node_spawn(f);
    assert_int_equal(remove_node(d, "nobody"), 404);
    assert_int_equal(remove_node(d, "a"), 200);
    assert_int_equal(remove_node(b, "b"), 200);
    assert_int_equal(remove_node(e, "c"), 200);
    for (const char *name = "abc"; *name != '\0'; name++) {
        WAIT_UNTIL((watch(d), !process_is_running(node_named(*name)->pid)));
        expect_dismissal(node_named(*name), "removed from the cluster");
    }
    cluster_settle();
    batch_expect(f, old_keys);

    assert_int_equal(remove_node(d, "f"), 200);
    assert_int_equal(remove_node(d, "e"), 409);
    expect_dismissal(f, "removed from the cluster");
    load_finish();
}

/* Node d learns only at its next start that it has been removed. */
TEST_CASE(dead_node_is_removed_before_any_other) {
    cluster_start("abcd");
    batch_put(a, old_keys);
    load_start("abc", MOVING);
    node_kill(d);
    await_unreachable(a, 1);
    sleep_ms(2 * MOMENT_MS);
    assert_int_equal(remove_node(a, "b"), 409);
    assert_int_equal(remove_node(a, "d"), 200);
    WAIT_UNTIL((watch(b), cluster_is_settled()));
    assert_int_equal(remove_node(a, "d"), 404);
    for (const char *name = "abc"; *name != '\0'; name++)
        batch_await(node_named(*name), old_keys);

    node_spawn(d);
    expect_dismissal(d, "removed from the cluster");

    /* With an empty directory, it is a new node. */
    MUST("rm -r d");
    cluster_add("d");
    load_finish();
}

TEST_CASE(full_or_dead_newcomer_holds_up_all_moves_until_it_is_removed) {
    cluster_start("abc");
    disk_create(d, 20);
    batch_put(a, old_keys);
    load_start("abc", MOVING);
    node_start(d);
    node_start(e);
    sleep_ms(2 * MOMENT_MS);
    batch_expect_listed(e, old_keys);

    node_kill(d);
    sleep_ms(2 * MOMENT_MS);
    assert_int_equal(occurrences(json_get(a, "/_nodes_discovery"), "Joining"),
                     2);
    assert_int_equal(remove_node(a, "d"), 200);
    cluster_settle();
    batch_await(e, old_keys);
    load_finish();
}

/* Node d has a copy of c's configuration, and an empty directory. */
TEST_CASE(empty_node_takes_over_a_name_only_with_replace) {
    cluster_start("abc");
    batch_put(a, old_keys);
    load_start("ab", MOVING);
    char *view = etcdctl("get estoraje/view");
    d->flags = text("%s -name c", d->flags);
    node_spawn(d);
    expect_exit(d, 1, "-replace");
    assert_string_equal(etcdctl("get estoraje/view"), view);

    d->flags = text("%s -replace", d->flags);
    node_spawn(d);
    expect_dismissal(c, "replaced");
    WAIT_UNTIL((watch(a), cluster_is_settled()));
    assert_true(node_stores(d, "/old/00000"));
    assert_true(status_has(a, text("127.0.0.1:%d", d->port)));
    load_finish();
}

/* The test does what each error says. */
TEST_CASE(errors_lead_out_of_the_removal_of_two_dead_nodes) {
    cluster_start("abcde");
    char *key = key_placed("ade", "");
    put(a, key, "value");
    cluster_kill("de");
    WAIT_UNTIL(node_logged(a, "is down") >= 2);
    assert_int_equal(remove_node(a, "d"), 200);
    assert_int_equal(remove_node(a, "e"), 200);
    char *error = http_expect(a, text("GET %s", key), "", nullptr, 503).body;
    assert_non_null(strstr(error, "d is unreachable"));
    assert_non_null(strstr(error, "e is unreachable"));
    assert_non_null(strstr(error, "-replace"));

    MUST("rm -r d e");
    d->flags = e->flags = text("%s -replace", d->flags);
    cluster_spawn("de");
    WAIT_UNTIL(is_unready_with(d, "accept-loss"));
    WAIT_UNTIL(is_unready_with(e, "accept-loss"));
    MUST("touch d/accept-loss e/accept-loss");
    cluster_settle();
    assert_true(node_logged(d, "cancels the removal") > 0);
    expect_read(b, key, "value");
}

/* The others look for d and e at an address where those do not listen. */
TEST_CASE(unreachable_joiners_are_visible_and_leave_the_others_ready) {
    cluster_start("abc");
    batch_put(a, old_keys);
    d->flags = e->flags =
        text("%s -host 127.0.0.2 -listen 127.0.0.1", d->flags);
    cluster_spawn("de");
    WAIT_UNTIL(node_metric(a, "unavailable_partitions") > 0);
    WAIT_UNTIL(node_metric(a, "unconfirmed_records") > 1);
    char *reason = http_expect(a, "GET /_ready", "", nullptr, 200).body;
    assert_int_equal(occurrences(reason, "is unreachable"), 2);

    /* A joiner that works may go, although others are down. */
    node_spawn(f);
    WAIT_UNTIL(knows(a, f));
    assert_int_equal(remove_node(a, "f"), 200);
    assert_int_equal(node_wait(f), 0);
}

/* Each address in the saved views leads to the wrong node. */
TEST_CASE(nodes_may_swap_their_addresses) {
    cluster_start("abc");
    batch_put(a, old_keys);
    cluster_kill("abc");
    int first_port = a->port;
    a->port = b->port;
    b->port = c->port;
    c->port = first_port;
    cluster_add("abc");
    batch_expect(b, old_keys);
}

/* ---- Progress. A move stands still while its partitions have no quorum. */

static const struct batch stored = {"/stored/", 100, 10000};

/* Return whether the status of node a has these sizes for the named node. */
static bool status_has_sizes(const char *name, double bytes, double missing) {
    char *json = json_get(a, "/_cluster_status");
    char *entry = strstr(json, text("\"name\":\"%s\"", name));
    char *sizes = text("\"bytes\":%.0f,\"missing_bytes\":%.0f", bytes, missing);

    if (entry == nullptr)
        return false;
    *strchr(entry, '}') = '\0';
    return strcmp(strstr(entry, "\"bytes\""), sizes) == 0;
}

/* Wait until that status and a node's own metrics both have these sizes. */
static void await_sizes(const struct node *node, double bytes, double missing) {
    WAIT_UNTIL(status_has_sizes(node->name, bytes, missing));
    WAIT_UNTIL(node_metric(node, "live_bytes") == bytes &&
               node_metric(node, "missing_bytes") == missing);
}

/* Start three nodes with the same records, and return the size of those. */
static double cluster_start_with_records(void) {
    cluster_start("abc");
    batch_put(a, stored);
    batch_put(a, stored); /* The first values are now garbage. */
    batch_await(a, stored);

    double bytes = node_metric(a, "live_bytes");
    assert_in_range(bytes, 1000000, 1020000);
    await_sizes(b, bytes, 0);
    await_sizes(c, bytes, 0);
    return bytes;
}

TEST_CASE(sizes_show_what_a_join_and_a_removal_have_yet_to_bring) {
    double all_bytes = cluster_start_with_records();

    node_fault(d, "root-reserve", true); /* A full disk holds the join up. */
    node_spawn(d);
    WAIT_UNTIL(is_listening(d) && node_metric(d, "missing_bytes") > 0);
    double share_bytes = node_metric(d, "missing_bytes");
    await_sizes(d, 0, share_bytes);
    await_sizes(a, all_bytes, 0);
    node_fault(d, "root-reserve", false);
    cluster_settle();
    await_sizes(d, share_bytes, 0);

    /* The partitions that d gains are on a, b and c. */
    cluster_kill("bc");
    assert_int_equal(remove_node(a, "b"), 200);
    await_sizes(d, share_bytes, all_bytes - share_bytes);
    cluster_add("c");
    await_sizes(d, all_bytes, 0);
}

/* Nodes b and c both lose log 10, so that part of the refill stays stuck. */
TEST_CASE(sizes_and_the_log_show_what_a_refill_has_yet_to_bring) {
    double all_bytes = cluster_start_with_records();

    cluster_kill("bc");
    MUST("rm b/10.data c/1?.data");
    node_spawn(b);
    WAIT_UNTIL(access("b/10.data", F_OK) == 0);
    node_kill(b);
    node_spawn(c);
    WAIT_UNTIL(is_listening(c));
    double kept_bytes = node_metric(c, "live_bytes");
    assert_in_range(kept_bytes, 1, all_bytes - 1);
    await_sizes(c, kept_bytes, all_bytes - kept_bytes);

    pass_time(25);
    assert_int_equal(node_logged(c, "receiving data"), 0);
    node_spawn(b);
    WAIT_UNTIL(node_logged(c, "receiving data") > 0);
    WAIT_UNTIL(node_metric(c, "keys") == node_metric(b, "keys"));
    pass_time(2);
    int count = node_logged(c, "receiving data");
    pass_time(25);
    assert_int_equal(node_logged(c, "receiving data"), count);

    MUST("touch b/accept-loss");
    await_sizes(c, all_bytes, 0);
    assert_int_equal(node_logged(a, "receiving data"), 0);
}

/* Node a never hears from d, which does not listen at its address. */
TEST_CASE(dead_node_keeps_its_size_and_its_replacement_does_not_inherit_it) {
    double all_bytes = cluster_start_with_records();

    node_kill(c);
    await_unreachable(a, 1);
    put(a, "/missed", "value");
    WAIT_UNTIL(node_stores(a, "missed"));
    assert_true(status_has_sizes("c", all_bytes, 0));

    d->flags =
        text("%s -name c -replace -host 127.0.0.2 -listen 127.0.0.1", d->flags);
    node_spawn(d);
    WAIT_UNTIL(status_has_sizes("c", 0, node_metric(a, "live_bytes")));
}

/* The links to c need descriptors, which idle clients must give up. */
TEST_CASE(join_at_the_limit_on_clients_spares_an_old_upload) {
    FILE *idle[440];

    cluster_create();
    a->prefix = "sh -c 'ulimit -n 400 && exec \"$@\"' sh";
    cluster_add("ab");
    FILE *upload = http_start(a, "PUT /key", "Content-Length: 2\r\n", nullptr);
    http_print(upload, "1");
    for (size_t i = 0; i < 400; i++)
        idle[i] = http_connect(a);
    sleep_ms(MOMENT_MS);
    node_start(c);
    sleep_ms(2 * MOMENT_MS);
    for (size_t i = 400; i < COUNT(idle); i++)
        idle[i] = http_connect(a);
    sleep_ms(MOMENT_MS);

    http_print(upload, "2");
    assert_int_equal(http_receive(upload, false).status, 200);
    http_send(upload, "GET /key", "", nullptr, 0);
    expect_body(http_finish(upload), 200, "12", 2);
    for (size_t i = 0; i < COUNT(idle); i++)
        fclose(idle[i]);
}
