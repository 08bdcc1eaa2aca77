/*
 * etcd.c - etcd fails, forgets, or is not what the nodes expect.
 *
 * Requests never touch etcd, so clients must notice none of this.
 */
#include "../support/cluster.h"

#include <netinet/in.h>
#include <sys/socket.h>

#define ADVICE "etcdctl put"

static void await_etcd(const struct node *node, bool is_up) {
    WAIT_UNTIL(is_listening(node));
    WAIT_UNTIL(node_metric(node, "etcd_up") == is_up);
    assert_true(status_has(node, is_up ? "\"etcd\":true" : "\"etcd\":false"));
}

/* ---- etcd is unavailable */

TEST_CASE(nodes_fail_and_restart_while_etcd_is_slow_or_down) {
    cluster_start("abc");
    load_start("ab", SEAMLESS);
    kill(etcd.pid, SIGSTOP);
    FILE *removal = http_start(a, "DELETE /_nodes/delete/c", "", nullptr);
    await_etcd(a, false);
    WAIT_UNTIL(node_logged(a, text("%d: it is silent", etcd.port)) > 0);
    node_restart(c);
    assert_int_equal(http_finish(removal).status, 504);
    etcd_kill();
    node_kill(c);
    load_stop();

    load_start("ab", OUTAGE);
    cluster_kill("ab");
    cluster_add("abc");
    load_stop();

    load_start("abc", MOVING);
    node_spawn(d);
    await_etcd(d, false);
    assert_false(is_ready(d));
    etcd_start();
    cluster_settle();
    await_etcd(a, true);
    load_finish();

    /* Since its restart, a has lost etcd once, and has found it once. */
    assert_in_range(node_logged(a, "etcd"), 2, 3);
    assert_int_equal(node_logged(a, text("%d: it refuses", etcd.port)), 1);
    assert_int_equal(node_logged(a, ADVICE), 0);
}

/* Only etcd can tell the others that c must not vote. Until then, c answers
 * probes and signals, but does not make a majority with b. */
TEST_CASE(node_that_has_lost_a_log_waits_for_etcd) {
    cluster_start("abc");
    node_kill(b);
    put(a, "/key", "precious");
    etcd_kill();
    node_kill(c);
    MUST("rm $(grep -l precious c/*.data)");
    cluster_spawn("bc");
    await_etcd(c, false);
    http_expect(c, "GET /_ready", "", nullptr, 503);
    node_stop(c);

    node_kill(a);
    node_spawn(c);
    await_etcd(c, false);
    http_expect(b, "GET /key", "", nullptr, 503);

    node_start(a);
    WAIT_UNTIL(is_ready(b));
    load_start("ab", MOVING);
    etcd_start();
    cluster_settle();
    assert_true(node_stores(c, "precious"));
    load_finish();
}

/* An etcd that has exceeded its quota serves reads, but refuses writes. */
static void etcd_run_out_of_space(void) {
    MUST("curl -fso /dev/null 127.0.0.1:%d/v3/maintenance/alarm -d"
         " '{\"action\":\"ACTIVATE\",\"memberID\":1,\"alarm\":\"NOSPACE\"}'",
         etcd.port);
}

TEST_CASE(etcd_that_refuses_writes_is_logged_once) {
    cluster_create();
    etcd_run_out_of_space();
    node_spawn(a);
    WAIT_UNTIL(node_logged(a, "cannot use etcd") > 0);
    pass_time(30);
    assert_int_equal(node_logged(a, "etcd is back"), 0);

    etcdctl("alarm disarm");
    cluster_add("b");
    assert_int_equal(node_logged(a, "cannot use etcd"), 1);
    WAIT_UNTIL(node_logged(a, "etcd is back") == 1);
}

static char *etcd_revision(void) {
    return etcdctl("get estoraje/view -w fields | grep '^.Revision'");
}

/* The nodes have nothing to write, and must find out without a change. */
TEST_CASE(idle_cluster_notices_that_etcd_refuses_writes) {
    const char *message = "database space exceeded";

    cluster_start("ab");
    char *revision = etcd_revision();
    pass_time(60);
    etcd_run_out_of_space();
    pass_time(60);
    await_etcd(a, false);

    /* The reads that succeed meanwhile must not end the condition. */
    for (int i = 0; i < 60; i++) {
        pass_time(1);
        assert_true(node_metric(a, "etcd_up") == 0);
    }
    assert_int_equal(node_logged(a, message), 1);

    etcdctl("alarm disarm");
    pass_time(60);
    await_etcd(a, true);
    assert_string_equal(etcd_revision(), revision);
}

/* ---- etcd goes back in time */

static void etcd_empty(void) {
    etcd_kill();
    MUST("rm -r etcd");
}

/* Run the command that a has logged, and prove that d can join after it. */
static void follow_advice_and_finish(void) {
    WAIT_UNTIL(node_logged(a, ADVICE) > 0);
    await_etcd(a, false);
    assert_int_equal(node_logged(a, ADVICE), 1);

    /* Finding the path for that command must not release the directory. */
    MUST("rm a/lock");
    assert_int_equal(shell("\"$ESTORAJE\" -dataPath a 2>intruder.log"), 1);
    MUST("grep -q 'another process is using' intruder.log");

    char *advice = strstr(file_read("a.log", nullptr), ADVICE);
    etcdctl(strtok(advice + strlen("etcdctl"), "\n"));
    await_etcd(a, true);

    /* A copy from `etcdctl get` has one more newline, which must do no harm. */
    etcdctl("get --print-value-only estoraje/view >saved");
    etcdctl("put estoraje/view <saved");
    cluster_add("d");
    load_finish();
}

/* Only the nodes' directories remember the cluster, even across a restart. */
TEST_CASE(emptied_etcd_gets_its_view_back) {
    cluster_start("abc");
    load_start("abc", OUTAGE);
    etcd_empty();
    etcd_start();
    cluster_kill("abc");
    cluster_add("abc");
    load_stop();

    load_start("abc", MOVING);
    WAIT_UNTIL(strstr(etcd_view(), "no view") != nullptr);
    follow_advice_and_finish();
}

static long etcd_log_length(void) {
    char *line = etcdctl("endpoint status -w fields | grep '^.RaftIndex'");

    return strtol(strchr(line, ':') + 1, nullptr, 10);
}

TEST_CASE(members_rarely_add_to_the_log_of_an_etcd_without_their_view) {
    cluster_start("ab");
    etcdctl("del estoraje/view");
    WAIT_UNTIL(strstr(etcd_view(), "no view") != nullptr);
    await_etcd(b, false);

    int64_t began_at = now_ms();
    long length = etcd_log_length();
    sleep_ms(6 * MOMENT_MS);
    long added = etcd_log_length() - length;
    assert_in_range(added, 0, 2 * (2 + (now_ms() - began_at) / 20000));
}

/* In the snapshot, c has not joined yet. It must not conclude that it has been
 * removed, nor join a second time. */
TEST_CASE(restored_etcd_gets_the_newest_view_back) {
    cluster_start("ab");
    etcdctl("snapshot save snapshot");
    cluster_add("c");
    load_start("ab", MOVING);
    etcd_empty();
    etcdctl(text("snapshot restore snapshot %s", etcd.flags));
    etcd_start();
    node_restart(c);
    follow_advice_and_finish();
}

/* The clock of c stands still, except while c opens its journal. */
TEST_CASE(slow_start_calls_no_running_peer_down) {
    cluster_start("abc");
    node_stop(c);
    node_fault(c, "stopped-clock", true);
    node_fault(c, "timed-syncs", true);
    cluster_add("c");
    assert_int_equal(node_logged(c, "is down"), 0);
}

/* After a restore, two histories may reach one epoch with other nodes, or with
 * other sets. The last two views lack a partition, or name a stranger. */
TEST_CASE(view_of_our_epoch_with_other_contents_is_not_ours) {
    const char *const cases[][2] = {
        {"2s/Ready/Joining/", ADVICE},
        {"s/05 old 00000007/05 old 3/", ADVICE},
        {"s/new 00000007/new 3/", ADVICE},
        {"/^partition 05/d", "not a view"},
        {"s/05 old 00000007/05 old e/", "not a view"}};

    cluster_start("abc");
    for (size_t i = 0; i < COUNT(cases); i++) {
        int count = node_logged(a, cases[i][1]);

        etcd_fork_view(cases[i][0]);
        WAIT_UNTIL(node_logged(a, cases[i][1]) > count);
        etcdctl("put estoraje/view <a/view");
        await_etcd(a, true);
    }
}

/* Start a node that is not running on a new port, and wait for etcd to know. */
static void node_move(struct node *node) {
    node->port = port_reserve();
    node_spawn(node);
    WAIT_UNTIL(status_has(node, text("127.0.0.1:%d", node->port)));
}

/* Only b itself can tell c where it is now. */
TEST_CASE(node_learns_a_new_address_without_etcd) {
    cluster_start("abc");
    cluster_kill("bc");
    node_move(b);
    etcd_kill();
    node_kill(a);
    node_start(c);
    put(c, "/key", "value");
}

/* Let b begin two epochs on its own, by losing a log twice. It moves as
 * well. */
static void b_begins_two_epochs(void) {
    for (int i = 0; i < 2; i++) {
        if (b->pid != 0)
            node_kill(b);
        MUST("rm b/00.data");
        node_move(b);
    }
}

/* Node c misses a join, and etcd is restored to the view that c knows. However
 * often c now moves, its view must not come to outrank that of the others. */
TEST_CASE(moving_on_a_restored_etcd_does_not_undo_a_join) {
    cluster_start("abc");
    node_kill(c);
    node_start(d);
    WAIT_UNTIL(status_has(d, "\"moving\":false"));
    cluster_kill("abd");
    etcdctl("put estoraje/view <c/view");
    for (int i = 0; i < 3; i++) {
        node_move(c);
        node_kill(c);
    }

    cluster_spawn("acd");
    WAIT_UNTIL(node_logged(d, ADVICE) > 0);
    WAIT_UNTIL(knows(c, d));
}

/* Node c misses two epochs and loses its logs, and etcd is restored to the view
 * that c knows. If c noted its loss in that view, b would never learn of the
 * loss, and c would vote with empty logs. */
TEST_CASE(node_without_logs_stays_out_of_a_restored_etcd) {
    cluster_start("abc");
    cluster_kill("ac");
    MUST("rm c/*.data");
    b_begins_two_epochs();
    char *epoch = strtok(json_get(b, "/_cluster_status"), ",");
    etcdctl("put estoraje/view <c/view");
    char *restored = etcd_view();

    /* Node c hears from etcd first, and then from b. It waits only a second
     * for its peers, which a busy machine could exceed. */
    cluster_signal("b", SIGSTOP);
    node_fault(c, "stopped-clock", true);
    node_spawn(c);
    await_etcd(c, true);
    cluster_signal("b", SIGCONT);
    WAIT_UNTIL(status_has(c, epoch));
    node_fault(c, "stopped-clock", false);

    await_etcd(c, false);
    assert_string_equal(etcd_view(), restored);
    MUST("test ! -e c/00.data");
}

/* As above, but b is down while c notes its loss, which begins a second
 * history. The key is on a and c, so b and an empty c must not call it
 * absent. */
TEST_CASE(node_exits_rather_than_vote_in_a_history_without_its_loss) {
    cluster_start("abc");
    node_kill(b);
    put(a, "/key", "value");
    cluster_kill("ac");
    MUST("rm c/*.data");
    b_begins_two_epochs();
    node_kill(b);
    etcdctl("put estoraje/view <c/view");

    node_spawn(c);
    WAIT_UNTIL(access("c/31.data", F_OK) == 0);
    node_spawn(b);
    expect_exit(c, 1, "empty directory");
    assert_false(is_ready(b));
}

/* Without its view, a member looks like a standalone node, which accept-loss
 * lets go on with an empty log. It must not get its vote back that way. */
TEST_CASE(member_without_view_cannot_accept_a_loss_on_its_own) {
    cluster_start("abc");
    put(c, "/key", "value");
    WAIT_UNTIL(node_stores(c, "value"));
    node_kill(c);
    MUST("rm c/view $(grep -L value c/*.data) && touch c/accept-loss");
    node_spawn(c);
    expect_exit(c, 1, "empty directory");
}

/* A new node that finds etcd empty leaves such a view there. */
TEST_CASE(view_of_another_cluster_is_left_alone) {
    cluster_start("abc");
    load_start("abc", SEAMLESS);
    d->flags = text("%s/other", d->flags);
    node_spawn(d);
    WAIT_UNTIL(knows(d, d));
    etcdctl("put estoraje/view <d/view");
    char *view = etcd_view();

    await_etcd(a, false);
    WAIT_UNTIL(node_logged(a, "another cluster") > 0);

    /* Only a node without keys or peers is advised to give its data up. */
    etcdctl("put other/view <a/view");
    WAIT_UNTIL(node_logged(d, "founded a cluster by mistake") > 0);
    assert_int_equal(node_logged(a, "by mistake"), 0);
    node_kill(d);
    load_finish();
    assert_int_equal(node_logged(a, ADVICE), 0);
    assert_string_equal(etcd_view(), view);
}

/* An operator who was told of corruption would throw away intact data. */
TEST_CASE(view_or_log_of_another_version_is_refused_as_that) {
    const char *const files[][2] = {{"view", "estoraje 6 and so on"},
                                    {"view", "estoraje 50 and so on"},
                                    {"07.data", "estoraje 7 and so on"}};
    const char *advice = "or see the changelog, which `man estoraje` names";

    cluster_create();
    for (size_t i = 0; i < COUNT(files); i++) {
        const char *name = files[i][0], *contents = files[i][1];

        MUST(
            "mkdir a && touch a/accept-loss && echo %s >a/%s && cp -R a before",
            contents, name);
        node_spawn(a);
        expect_exit(a, 1, advice);
        MUST("diff -r a before && rm -r a before");

        etcdctl(text("put estoraje/view '%s'", contents));
        node_spawn(b);
        expect_exit(b, 1, advice);
        assert_int_equal(node_logged(b, ADVICE), 0);
        assert_string_equal(etcd_view(), text("%s\n", contents));
    }
}

/* ---- What -etcd names */

/* Return a port on which a connect() hangs, because its backlog is full. */
static int silent_port(void) {
    struct node *silent = node_new("silent");

    assert_int_equal(listen(port_listen(silent->port), 0), 0);
    assert_non_null(http_connect(silent));
    return silent->port;
}

/* The second cluster's first URL is silent, and its second refuses. Its node d
 * takes the address that b had in the first cluster, and must not pass for b.
 * TCP would wait on that first URL for longer than the test does. */
TEST_CASE(key_in_the_url_names_the_cluster) {
    cluster_create();
    c->flags = d->flags =
        text("-etcd http://127.0.0.1:%d/second,http://127.0.0.1:%d/second,"
             "http://127.0.0.1:%d/second",
             silent_port(), port_reserve(), etcd.port);
    cluster_add("ab");
    put(a, "/key", "first");
    node_kill(b);
    d->port = b->port;
    node_spawn(c);
    node_start(d);

    expect_read(d, "/key", nullptr);
    put(d, "/key", "second");
    assert_string_equal(etcdctl("get '' --prefix --keys-only"),
                        "estoraje/view\n\nsecond/view\n\n");
    sleep_ms(MOMENT_MS);
    WAIT_UNTIL(!is_ready(a));
    assert_false(node_stores(a, "second") || node_stores(d, "first"));
}

/* To a node, a request that is meant for etcd looks much like a write. */
TEST_CASE(node_that_is_named_as_etcd_stores_nothing) {
    cluster_start("ab");
    c->flags = text("-etcd http://127.0.0.1:%d", a->port);
    node_spawn(c);
    WAIT_UNTIL(node_logged(c, "cannot use etcd") > 0);
    expect_read(b, "/?list", "");
    assert_int_equal(node_logged(c, "is not etcd"), 1);
}

/* Act as a member of etcd that sends some bytes, and closes the connection. */
static void impostor_send(int listener, const char *answer, size_t len) {
    char request[4096];
    int fd;

    WAIT_UNTIL((fd = accept(listener, nullptr, nullptr)) >= 0);
    send(fd, answer, len, 0);
    shutdown(fd, SHUT_WR);
    while (read(fd, request, sizeof request) > 0)
        continue;
    close(fd);
}

static void impostor_answer(int listener, const char *answer) {
    impostor_send(listener, answer, strlen(answer));
}

/* Each byte comes well within the timeout, but the reply would never end. */
TEST_CASE(url_that_trickles_does_not_keep_a_node_from_the_next) {
    int port = port_reserve(), listener = port_listen(port), fd;

    cluster_create();
    a->flags =
        text("-etcd http://127.0.0.1:%d,http://127.0.0.1:%d", port, etcd.port);
    node_spawn(a);
    WAIT_UNTIL((fd = accept(listener, nullptr, nullptr)) >= 0);
    WAIT_UNTIL(is_listening(a));
    WAIT_UNTIL(send(fd, " ", 1, MSG_NOSIGNAL) < 0);
    await_etcd(a, true);
}

TEST_CASE(silent_address_of_a_hostname_leaves_time_for_the_next) {
    cluster_create();
    int listener = socket(AF_INET, SOCK_STREAM, 0);
    int filler = socket(AF_INET, SOCK_STREAM, 0);
    struct sockaddr_in silent = {.sin_family = AF_INET,
                                 .sin_port = htons((uint16_t)etcd.port),
                                 .sin_addr = {htonl(INADDR_LOOPBACK + 1)}};

    assert_int_equal(bind(listener, (void *)&silent, sizeof silent), 0);
    assert_int_equal(listen(listener, 0), 0);
    assert_int_equal(connect(filler, (void *)&silent, sizeof silent), 0);
    a->flags = text("-etcd http://twins:%d", etcd.port);
    a->prefix = "env ADDRESSES=127.0.0.2,127.0.0.1";
    node_spawn(a);
    WAIT_UNTIL(access("a/view", F_OK) == 0);
}

/* Return the first line in which a node says that it cannot use etcd. Expect
 * that this line does not call etcd silent. */
static char *expect_complaint(const struct node *node) {
    WAIT_UNTIL(node_logged(node, "cannot use etcd") > 0);
    char *line = output("grep -m 1 'cannot use etcd' %s.log", node->name);

    EXPECT(strstr(line, "silent") == nullptr, "the log says: %s", line);
    return line;
}

/* Start a node whose etcd sends these bytes, and return its complaint. */
static char *complaint_about(const char *name, const char *answer, size_t len) {
    struct node *node = node_new(name);
    int port = port_reserve(), listener = port_listen(port);

    node->flags = text("-etcd http://127.0.0.1:%d", port);
    node_spawn(node);
    impostor_send(listener, answer, len);
    close(listener);
    return expect_complaint(node);
}

TEST_CASE(etcd_that_answers_with_an_error_is_not_called_silent) {
    const char *error = "HTTP/1.0 503 Service Unavailable\r\n\r\n"
                        "{\"message\":\"etcdserver: no leader\",\"code\":14}";
    const char *bare = "HTTP/1.0 502 Bad Gateway\r\n\r\n";
    char *line = complaint_about("a", error, strlen(error));

    assert_non_null(strstr(line, "etcdserver: no leader"));
    complaint_about("b", bare, strlen(bare));
}

/* With --listen-client-http-urls, which etcd 3.4.23 lacks, the usual port only
 * has gRPC. It sends the settings of HTTP/2, and hangs up on our request. */
TEST_CASE(etcd_that_has_only_grpc_is_not_called_silent) {
    static const char settings[] = {0, 0, 6, 4, 0, 0,  0, 0,
                                    0, 0, 5, 0, 0, 64, 0};
    char *line = complaint_about("a", settings, sizeof settings);

    assert_non_null(strstr(line, "gRPC"));
}

TEST_CASE(etcd_that_wants_tls_is_not_called_silent) {
    cluster_create();
    etcd_empty();
    char *url = text("https://127.0.0.1:%d", etcd.port);
    process_start("exec etcd %s --auto-tls --listen-client-urls %s"
                  " --advertise-client-urls %s"
                  " --listen-peer-urls http://127.0.0.1:%d >>etcd.log 2>&1",
                  etcd.flags, url, url, etcd.peer_port);
    WAIT_UNTIL(shell("curl -fsk -o /dev/null %s/health", url) == 0);
    node_spawn(a);
    assert_non_null(strstr(expect_complaint(a), "TLS"));
}

/* Half a reply has no view, and yet etcd has not lost it. In the third reply, a
 * bit of "kvs" has flipped. The 404 is what etcd says without its gateway. */
TEST_CASE(reply_that_is_damaged_is_not_an_empty_etcd) {
    static const char beginning[] =
        "HTTP/1.0 200 OK\r\nContent-Type: application/json\r\n\r\n"
        "{\"header\":{\"revision\":\"9\"},\"succeeded\":true,\"responses\":"
        "[{\"response_range\":{\"header\":{\"revision\":\"9\"}";
    int port = port_reserve();

    cluster_create();
    a->flags = text("%s,http://127.0.0.1:%d", a->flags, port);
    cluster_add("ab");
    etcd_kill();

    int listener = port_listen(port);
    impostor_answer(listener, beginning);
    impostor_answer(listener, text("%s,\"kvs\":[{\"value\":\"AAAA", beginning));
    impostor_answer(listener, text("%s,\"jvs\":[{\"value\":\"%s\"}]}}]}",
                                   beginning, output("base64 -w 0 a/view")));
    impostor_answer(listener, "HTTP/1.0 404 Not Found\r\n\r\nnot found\n");
    close(listener);

    etcd_start();
    await_etcd(a, true);
    assert_int_equal(node_logged(a, ADVICE), 0);
}

/* A proposal may succeed late, so the next process must keep its id. The test
 * plays an etcd without a view, and hangs up on each proposal. */
TEST_CASE(founder_keeps_its_id_while_its_proposal_is_in_doubt) {
    struct node *node = node_new("a");
    int port = port_reserve();
    int listener = port_listen(port);
    const char *no_view =
        "HTTP/1.0 200 OK\r\n\r\n{\"responses\":[{\"response_range\":{}}]}";
    char *ids[2];

    node->flags = text("-etcd http://127.0.0.1:%d", port);
    node_fault(node, "stopped-clock", true); /* It asks when we say. */
    for (size_t i = 0; i < COUNT(ids); i++) {
        node_spawn(node);
        impostor_answer(listener, no_view);
        await_etcd(node, true);
        MUST("printf %%5s >>time-passed");
        impostor_answer(listener, no_view);
        impostor_answer(listener, "");
        node_kill(node);
        ids[i] = file_read("a/id", nullptr);
    }
    assert_true(strtoull(ids[0], nullptr, 16) != 0);
    assert_string_equal(ids[1], ids[0]);
}
