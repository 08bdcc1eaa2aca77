/*
 * cluster_membership.c - Nodes found a cluster, join it, restart and leave it,
 * and any of them answers any request.
 */
#include "cluster.h"

/* During an election, etcd may fail a request. The node then answers 504, and
 * asks the operator to retry. */
static int decommission(const struct node *asked, const char *name) {
    char *line = text("DELETE /_nodes/delete/%s", name);
    int status = http_status(asked->port, line, NULL);

    if (status == 504 && etcd_count > 1)
        WAIT_UNTIL((status = http_status(asked->port, line, NULL)) != 504);
    return status;
}

/* ---- Founding */

TEST_CASE(founder_serves_no_key_until_there_are_two_copies) {
    cluster_create();
    etcd_kill();
    node_spawn(a);
    WAIT_UNTIL(node_logged(a, "etcd is unavailable") > 0);
    etcd_start();
    WAIT_UNTIL(status_view(a) > 0);
    FILE *reader = http_start(a->port, "GET /key", "", NULL);
    assert_int_equal(http_status(a->port, "PUT /key", "refused"), 503);
    assert_int_equal(request_end(reader).status, 503);
    assert_int_equal(http_status(a->port, "GET /_ready", NULL), 503);

    cluster_add("b");
    assert_int_equal(http_status(a->port, "PUT /key", "value"), 201);
    assert_int_equal(decommission(a, "b"), 409);
}

TEST_CASE(standalone_directory_founds_a_cluster_but_joins_none) {
    cluster_create();
    const char *clustered = a->flags;
    a->flags = d->flags = "";
    node_start(a);
    node_start(d);
    bulk_put(a, 100, 100);
    node_stop(a);
    node_stop(d);

    a->flags = d->flags = clustered;
    node_spawn(a);
    WAIT_UNTIL(status_view(a) > 0);
    cluster_add("bc");
    bulk_expect(c, 100, 100);

    node_spawn(d);
    assert_int_equal(node_wait(d), 1);
    assert_int_equal(node_logged(d, "another cluster"), 1);

    /* On its own, a member would serve values that the others replace. */
    node_kill(c);
    c->flags = "";
    node_spawn(c);
    assert_int_equal(node_wait(c), 1);
    assert_int_equal(node_logged(c, "-etcd"), 1);
}

/* ---- A cluster at rest */

TEST_CASE(status_describes_the_cluster) {
    cluster_start("abc");
    MUST("curl -s --noproxy '*' 127.0.0.1:%d/_cluster_status | jq -e '"
         " .view > 0 and .moving == 0 and .etcd == true"
         " and (.nodes | sort_by(.name) | .[1]) =="
         "     {name: \"b\", address: \"127.0.0.1:%d\", status: \"Ready\"}"
         " and (.chains | map(sort | add)) == [range(%d) | \"abc\"]'"
         " | grep -q true",
         a->port, b->port, PARTITIONS);

    for (int rank = 0; rank < REPLICAS; rank++) {
        char *key = key_with_rank(a, "/key", rank);
        assert_string_equal(replicas_of(a, key), replicas_of(b, key));
        assert_int_equal(occurrences(replicas_of(a, key), ":"), REPLICAS);
    }
}

/* Neither clients nor strangers on the peer port cause a write to etcd. */
TEST_CASE(undisturbed_cluster_writes_nothing_to_etcd) {
    static char noise[100000];
    const char *strangers[] = {"", "x", "GET / HTTP/1.1\r\n\r\n", noise};
    const char *query = "get estoraje/view -w fields | grep ModRevision";

    for (size_t i = 0; i < sizeof noise - 1; i++)
        noise[i] = (char)(1 + random() % 255);
    cluster_start("abc");
    load_start("abc", SEAMLESS);
    long view = status_view(a);
    char *revision = etcdctl(query);

    for (size_t i = 0; i < COUNT(strangers); i++) {
        FILE *connection = http_connect(a->peer_port);
        assert_non_null(connection);
        http_write(connection, strangers[i], strlen(strangers[i]));
        assert_int_equal(fgetc(connection), EOF);
        assert_int_not_equal(ferror(connection) ? errno : 0, EAGAIN);
        fclose(connection);
    }
    load_finish();
    assert_int_equal(status_view(a), view);
    assert_string_equal(etcdctl(query), revision);
}

TEST_CASE(node_forwards_every_kind_of_request) {
    cluster_start("abcd");
    char *key = key_with_rank(d, "/key", -1);
    char *get = text("GET %s", key);
    char *post = text("POST %s", key);
    char *delete = text("DELETE %s", key);

    /* A wait of over five seconds has to be forwarded a second time. */
    FILE *waiter = http_start(d->port, text("%s?wait=25", get), "", NULL);
    assert_false(http_has_input(waiter, 6000));
    assert_int_equal(http_status(d->port, get, NULL), 404);
    struct response created =
        http(d->port, post, "Content-Type: a/b\r\nTTL: 1000\r\n", "one");
    char *etag = response_header(created, "ETag");
    assert_int_equal(created.status, 201);
    assert_string_equal(request_end(waiter).body, "one");

    struct response head = http(d->port, text("HEAD %s", key), "", NULL);
    assert_string_equal(response_header(head, "ETag"), etag);
    assert_string_equal(response_header(head, "Content-Type"), "a/b");
    assert_string_equal(response_header(head, "Content-Length"), "3");
    assert_in_range(atoi(response_header(head, "TTL")), 900, 1001);

    char *if_match = text("If-Match: %s\r\n", etag);
    char *if_none_match = text("If-None-Match: %s\r\n", etag);
    assert_int_equal(http(d->port, get, if_none_match, NULL).status, 304);
    assert_int_equal(http(d->port, post, if_none_match, "no").status, 412);
    assert_int_equal(http(d->port, post, if_match, "two").status, 204);
    assert_int_equal(http(d->port, get, if_match, NULL).status, 412);
    assert_int_equal(http(d->port, delete, if_match, NULL).status, 412);
    expect_read(d, key, "two");
    assert_int_equal(http_status(d->port, delete, NULL), 204);
    assert_int_equal(http_status(d->port, delete, NULL), 404);

    /* Node d has no replica of about a quarter of these keys. */
    bulk_put(d, 100, 100);
    bulk_put(d, 30, 200000);
    bulk_expect(d, 30, 200000);
    char *listing = http(d->port, "GET /?list&prefix=bulk/100/", "", NULL).body;
    assert_int_equal(occurrences(listing, "\n"), 100);
    for (int i = 0; i < 100; i++)
        assert_int_equal(occurrences(listing, text("/%05d\n", i)), 1);
}

/* The values that d fetches for its readers share a link with the records of
 * other partitions, and there are always more of them than the link takes. */
TEST_CASE(forwarded_reads_do_not_starve_writes) {
    cluster_create();
    a->prefix = b->prefix = c->prefix = d->prefix = PLAIN_SERVER;
    cluster_add("abcd");
    load_start("abc", BUSY);
    char *key = key_with_rank(d, "/key", -1);
    put(a, key, repeated('v', 60000));

    process_start("exec wrk -t1 -c200 -d60 http://127.0.0.1:%d%s >wrk.log",
                  d->port, key);
    WAIT_UNTIL(strstr(http(d->port, "GET /_metrics", "", NULL).body,
                      "\nestoraje_clients 20") != NULL);
    load_finish();
}

/* ---- Joining and leaving */

TEST_CASE(nodes_join_and_leave_unnoticed) {
    cluster_start("abc");
    load_start("bc", SEAMLESS);
    cluster_add("de");
    assert_int_equal(decommission(b, "nobody"), 404);

    etcd_kill_leader();
    assert_int_equal(decommission(b, "a"), 202);
    assert_int_equal(decommission(d, "d"), 202);
    assert_int_equal(node_wait(a), 0);
    assert_int_equal(node_wait(d), 0);
    cluster_settle();
    load_finish();
    assert_int_equal(node_logged(b, "a is leaving"), 1);
    assert_int_equal(node_logged(b, "a has been decommissioned"), 1);
}

/* While partitions move, all nodes propose views, and one of them may lose for
 * many seconds in a row. The head b is due to retire once its chain has four
 * replicas, but must not keep its writes waiting until it wins. */
TEST_CASE(head_that_keeps_losing_in_etcd_takes_writes) {
    cluster_create();
    b->can_have_faults = true;
    cluster_add("abcd");
    char *key = key_with_rank(b, "/key", 0);
    load_start("acd", SEAMLESS);

    node_fault(b, "lost-race", true);
    assert_int_equal(decommission(a, "b"), 202);
    WAIT_UNTIL(occurrences(replicas_of(b, key), ":") == REPLICAS + 1);
    put(a, key, "forwarded");
    put(b, key, "direct");
    assert_int_equal(rank_of(b, key), 0);

    node_fault(b, "lost-race", false);
    assert_int_equal(node_wait(b), 0);
    expect_read(a, key, "direct");
    load_finish();
}

/* A head that is stopping has only seconds to leave its chains. It must not
 * start more writes, because it would have to wait for them. */
TEST_CASE(stopping_head_leaves_its_writes_to_the_next_head) {
    enum { LOSING_MS = 500 };

    cluster_create();
    b->can_have_faults = true;
    cluster_add("abc");
    char *key = key_with_rank(b, "/key", 0);

    /* A listing waits until all epochs are active, so that b can hand over. */
    http_expect(b->port, "GET /?list", "", NULL, 200);
    node_fault(b, "lost-race", true);
    kill(b->pid, SIGTERM);
    WAIT_UNTIL(node_logged(b, "stopping") > 0);
    FILE *writer = http_start(a->port, text("PUT %s", key), "", "value");
    assert_false(http_has_input(writer, LOSING_MS));

    node_fault(b, "lost-race", false);
    assert_int_equal(request_end(writer).status, 201);
    assert_int_equal(node_wait(b), 0);
}

TEST_CASE(dead_node_is_decommissioned) {
    cluster_start("abcd");
    load_start("bcd", FAILOVER);
    node_kill(a);
    WAIT_UNTIL(status_has(b, "\"Down\""));
    assert_int_equal(decommission(b, "a"), 202);
    cluster_settle();
    load_finish();
}

/* When c wakes up, it reads the request while its view still has d. In the next
 * view that c sees, e has the slot of d. */
TEST_CASE(late_decommission_spares_the_next_node_in_the_slot) {
    cluster_start("abcd");
    node_kill(d);
    WAIT_UNTIL(status_chains_with(c, d) == 0);

    /* No newer view may reach c before the request. So the old links have to
     * close, and the new ones have to queue behind a few strangers. */
    kill(c->pid, SIGSTOP);
    for (int i = 0; i < 3; i++)
        assert_non_null(http_connect(c->peer_port));
    WAIT_UNTIL(node_logged(a, "c is down") && node_logged(b, "c is down"));
    FILE *late = http_start(c->port, "DELETE /_nodes/delete/d", "", NULL);
    assert_int_equal(decommission(a, "d"), 202);
    WAIT_UNTIL(node_logged(a, "d has been decommissioned"));
    node_spawn(e);
    WAIT_UNTIL(status_view(e) > 0);

    kill(c->pid, SIGCONT);
    assert_int_equal(request_end(late).status, 404);
    cluster_settle();
    assert_int_equal(node_logged(a, "e is leaving"), 0);
}

/* The second process has another address and an empty directory. */
TEST_CASE(new_process_takes_over_a_name) {
    cluster_start("abc");
    load_start("ab", FAILOVER);
    d->flags = text("%s -name c", d->flags);
    node_spawn(d);
    assert_int_equal(node_wait(c), 3);
    assert_int_equal(node_logged(c, "taken over"), 1);
    cluster_settle();
    load_finish();
}

/* ---- Restarting */

/* The saved views have only addresses that are no longer right. */
TEST_CASE(all_nodes_move_to_new_addresses) {
    cluster_start("abc");
    bulk_put(a, 100, 100);
    assert_int_equal(http(a->port, "PUT /lock", "TTL: 1\r\n", "").status, 201);
    cluster_kill("abc");
    for (const char *name = "abc"; *name != '\0'; name++) {
        node_named(*name)->port = port_reserve();
        node_named(*name)->peer_port = port_reserve();
    }
    cluster_add("abc");
    bulk_expect(b, 100, 100);
    WAIT_UNTIL(http_status(b->port, "GET /lock", NULL) == 404);
}

TEST_CASE(rolling_restart_goes_unnoticed) {
    static const char *const others[] = {"bc", "ac", "ab"};

    cluster_start("abc");
    for (size_t i = 0; i < COUNT(others); i++) {
        struct node *node = node_named("abc"[i]);

        load_start(others[i], SEAMLESS);
        node_stop(node);
        load_progress();
        node_spawn(node);
        cluster_settle();
        load_finish();
    }
}

/* Node a is the head of both keys when it dies, and b is not a replica. */
TEST_CASE(waiting_and_expiry_outlive_the_head) {
    enum { TTL = 3 };
    char *key;
    int attempt = 0;

    cluster_start("abcd");
    do {
        assert_true(attempt < 1000);
        key = key_with_rank(a, text("/%d-", attempt++), 0);
    } while (rank_of(b, key) >= 0);
    char *lock = key_with_rank(a, "/lock", 0);

    FILE *waiter = http_start(b->port, text("GET %s?wait=25", key), "", NULL);
    int64_t locked_at = now_ms();
    struct response old =
        http(b->port, text("PUT %s", lock), text("TTL: %d\r\n", TTL), "mine");
    assert_int_equal(old.status, 201);
    node_kill(a);

    struct response expired = http(c->port, text("GET %s?wait=25", lock),
                                   "If-None-Match: *\r\n", NULL);
    assert_int_equal(expired.status, 404);
    assert_true(now_ms() - locked_at >= TTL * 1000);
    put(c, key, "news");
    assert_string_equal(request_end(waiter).body, "news");

    /* An ETag is a fencing token, so it increases under the new head too. */
    struct response new = http(b->port, text("PUT %s", lock), "", "yours");
    assert_true(
        strcmp(response_header(new, "ETag"), response_header(old, "ETag")) > 0);
}

/* `make test` builds $ESTORAJE_NEXT with the next protocol number. */
TEST_CASE(node_with_another_protocol_is_refused_in_one_line) {
    cluster_start("abc");
    load_start("ab", FAILOVER);
    node_kill(c);
    c->prefix = "sh -c 'exec \"$ESTORAJE_NEXT\" \"$@\"'";
    node_spawn(c);
    WAIT_UNTIL(status_chains_with(a, c) == 0);
    WAIT_UNTIL(node_logged(c, "is unavailable: it") > 0);

    assert_int_equal(node_logged(a, "c speaks protocol"), 1);
    assert_int_equal(node_logged(c, "a speaks protocol"), 1);
    assert_int_equal(node_logged(c, "we hear nothing"), 0);

    node_stop(c);
    c->prefix = "";
    cluster_add("c");
    load_finish();
}
