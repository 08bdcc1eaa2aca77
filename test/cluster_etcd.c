/*
 * cluster_etcd.c - etcd fails, forgets, or is not what the nodes expect.
 *
 * Requests never touch etcd, so clients must notice none of this for as long as
 * all nodes stay up.
 */
#include "cluster.h"

#include <arpa/inet.h>
#include <pthread.h>
#include <sys/socket.h>

#define CURE   "put estoraje/view <a/view"
#define ADVICE "etcdctl " CURE

/* ---- etcd is unavailable */

static void test_slow_or_dead_etcd_goes_unnoticed(void) {
    cluster_start("abc");
    load_start("abc");
    kill(etcd->pid, SIGSTOP);
    WAIT_UNTIL(node_logged(a, "etcd is unavailable") > 0);
    assert_true(status_has(a, "\"etcd\":false"));
    etcd_kill(etcd);
    load_progress();

    etcd_start();
    WAIT_UNTIL(node_logged(a, "etcd is back") > 0);
    node_spawn(d);
    cluster_settle("abcd");
    load_finish(SEAMLESS);
    assert_int_equal(node_logged(a, ADVICE), 0);
}

/* Without etcd, the others cannot evict the node, and must not act as if. */
static void test_failover_waits_for_etcd(void) {
    cluster_start("abc");
    load_start("ab");
    etcd_kill(etcd);
    node_kill(c);
    WAIT_UNTIL(http_status(a->port, "GET /_ready", NULL) == 503);
    assert_int_equal(status_chains_with(a, c), PARTITIONS);

    etcd_start();
    load_finish(OUTAGE);
    assert_int_equal(status_chains_with(a, c), 0);
}

static struct member *etcd_leader(void) {
    for (struct member *m = etcd; m < etcd + COUNT(etcd); m++) {
        char *metrics = http(m->port, "GET /metrics", "", NULL).body;
        if (strstr(metrics, "\netcd_server_is_leader 1") != NULL)
            return m;
    }
    return NULL;
}

/* A machine runs a node and a member of etcd, and they die together. */
static void test_node_dies_with_the_leader_of_etcd(void) {
    struct member *leader;

    cluster_create(3);
    etcd_start();
    cluster_spawn("abc");
    cluster_settle("abc");
    load_start("ab");
    WAIT_UNTIL((leader = etcd_leader()) != NULL);
    etcd_kill(leader);
    node_kill(c);
    load_finish(FAILOVER);

    load_start("ab");
    cluster_spawn("cd");
    cluster_settle("abcd");
    load_finish(SEAMLESS);
    load_verify("cd");
    assert_int_equal(node_logged(a, "etcdctl put"), 0);
}

/* ---- etcd goes back in time */

static void etcd_empty(void) {
    etcd_kill(etcd);
    assert_int_equal(shell("rm -r %s", etcd->name), 0);
}

/* Follow the advice in the log. Then d, which has started on the wrong view,
 * starts afresh and joins. */
static void cure_etcd_and_finish(void) {
    WAIT_UNTIL(node_logged(a, ADVICE) > 0);
    assert_true(status_has(a, "\"etcd\":false"));
    node_kill(d);
    cluster_wipe("d");
    etcdctl(etcd, CURE);
    node_spawn(d);
    cluster_settle("abcd");
    load_finish(SEAMLESS);
    load_verify("d");
}

/* Node d finds no view, so it founds a cluster that has no keys. */
static void test_new_node_on_an_emptied_etcd_denies_no_key(void) {
    cluster_start("abc");
    put(a, "/key", "value");
    load_start("abc");
    etcd_empty();
    etcd_start();

    node_spawn(d);
    WAIT_UNTIL(status_view(d) > 0);
    assert_int_equal(http_status(d->port, "GET /key", NULL), 503);
    cure_etcd_and_finish();
}

/* Each start of d extends the old view, until its number is higher than that of
 * the real view. The old view does not know that c has restarted. */
static void test_view_from_a_snapshot_cannot_overtake(void) {
    enum { TWO_READS_OF_ETCD_MS = 2000 };

    cluster_start("abc");
    etcdctl(etcd, "snapshot save snapshot");
    node_stop(c);
    node_spawn(c);
    cluster_settle("abc");
    load_start("abc");

    etcd_empty();
    long view = status_view(a);
    etcdctl(etcd, text("snapshot restore snapshot %s", etcd->flags));
    etcd_start();
    for (;;) {
        node_spawn(d);
        WAIT_UNTIL(status_view(d) > 0);
        if (status_view(d) > view)
            break;
        node_kill(d);
    }

    sleep_ms(TWO_READS_OF_ETCD_MS);
    assert_int_equal(status_view(a), view);
    assert_int_equal(http_status(d->port, "GET /_ready", NULL), 503);
    cure_etcd_and_finish();
}

/* Only the files named "view" remember the cluster. */
static void test_nodes_that_restart_on_an_emptied_etcd_wait(void) {
    cluster_start("abc");
    bulk_put(a, 100, 100);
    cluster_kill("abc");
    etcd_empty();
    etcd_start();

    cluster_spawn("abc");
    WAIT_UNTIL(node_logged(a, ADVICE) > 0);
    assert_int_equal(http_status(a->port, "PUT /key", "refused"), 503);
    etcdctl(etcd, CURE);
    cluster_settle("abc");
    bulk_expect(b, 100, 100);
}

/* ---- What -etcd names */

static void test_key_in_the_url_names_the_cluster(void) {
    cluster_create(1);
    etcd_start();
    c->flags = d->flags = text("-etcd http://localhost:%d/second", etcd->port);
    cluster_spawn("abcd");
    cluster_settle("ab");
    cluster_settle("cd");

    put(a, "/key", "value");
    assert_int_equal(http_status(c->port, "GET /key", NULL), 404);
    assert_string_equal(etcdctl(etcd, "get '' --prefix --keys-only"),
                        "estoraje/view\n\nsecond/view\n\n");
}

static void test_etcd_without_its_gateway_is_explained(void) {
    cluster_create(1);
    etcd->flags = text("%s --enable-grpc-gateway=false", etcd->flags);
    etcd_start();
    node_spawn(a);
    WAIT_UNTIL(node_logged(a, "enable-grpc-gateway") > 0);
    assert_int_equal(http_status(a->port, "GET /_ready", NULL), 503);
}

/* Act as a member of etcd that dies in the middle of each reply. It is faster
 * than the real one. Return when the listening socket is shut down. */
static void *dying_member_main(void *listener) {
    static const char reply[] =
        "HTTP/1.0 200 OK\r\nContent-Type: application/json\r\n\r\n"
        "{\"header\":{\"revision\":\"9\"},\"succeeded\":true,\"responses\":"
        "[{\"response_range\":{\"header\":{\"revision\":\"9\"},\"kvs\":"
        "[{\"key\":\"ZXN0b3JhamUvdmlldw==\",\"value\":\"AAAAAAAA";
    size_t lengths[] = {strlen(reply),
                        (size_t)(strstr(reply, ",\"kvs") - reply)};
    char request[4096];

    for (size_t i = 0;; i++) {
        int fd = accept(*(int *)listener, NULL, NULL);
        if (fd < 0)
            return NULL;
        send(fd, reply, lengths[i % COUNT(lengths)], 0);
        shutdown(fd, SHUT_WR);
        while (read(fd, request, sizeof request) > 0)
            continue;
        close(fd);
    }
}

/* Half a reply has no view, and yet etcd has not lost it. */
static void test_reply_that_is_cut_off_is_not_a_rollback(void) {
    static int listener;
    pthread_t thread;
    int port = port_reserve();
    struct sockaddr_in address = {.sin_family = AF_INET,
                                  .sin_port = htons((uint16_t)port),
                                  .sin_addr.s_addr = htonl(INADDR_LOOPBACK)};

    cluster_create(1);
    etcd_start();
    a->flags = text("-etcd http://127.0.0.1:%d,%s", port, etcd_url(etcd));
    cluster_spawn("abc");
    cluster_settle("abc");

    listener = socket(AF_INET, SOCK_STREAM, 0);
    assert_int_equal(bind(listener, (void *)&address, sizeof address), 0);
    assert_int_equal(listen(listener, SOMAXCONN), 0);
    assert_int_equal(
        pthread_create(&thread, NULL, dying_member_main, &listener), 0);
    node_spawn(d);
    cluster_settle("abcd");
    shutdown(listener, SHUT_RDWR);
    close(listener);
    pthread_join(thread, NULL);
    assert_int_equal(node_logged(a, "etcdctl put"), 0);
    assert_true(status_has(a, "\"etcd\":true"));
}

int main(void) {
    static const struct test tests[] = {
        TEST(test_slow_or_dead_etcd_goes_unnoticed),
        TEST(test_failover_waits_for_etcd),
        TEST(test_node_dies_with_the_leader_of_etcd),
        TEST(test_new_node_on_an_emptied_etcd_denies_no_key),
        TEST(test_view_from_a_snapshot_cannot_overtake),
        TEST(test_nodes_that_restart_on_an_emptied_etcd_wait),
        TEST(test_key_in_the_url_names_the_cluster),
        TEST(test_etcd_without_its_gateway_is_explained),
        TEST(test_reply_that_is_cut_off_is_not_a_rollback),
    };

    return tests_run(tests, COUNT(tests));
}
