/*
 * cluster_etcd.c - etcd fails, forgets, or is not what the nodes expect.
 *
 * Requests never touch etcd, so clients must notice none of this for as long as
 * all nodes stay up.
 */
#include "cluster.h"

#include <arpa/inet.h>
#include <sys/socket.h>

#define CURE   "put estoraje/view <a/view"
#define ADVICE "etcdctl " CURE

/* ---- etcd is unavailable */

static void etcd_signal(int signal_number) {
    for (int i = 0; i < etcd_count; i++) {
        if (etcd[i].pid != 0)
            kill(etcd[i].pid, signal_number);
    }
}

TEST_CASE(slow_or_dead_etcd_goes_unnoticed) {
    cluster_start("abc");
    load_start("abc", SEAMLESS);
    etcd_signal(SIGSTOP);
    WAIT_UNTIL(node_logged(a, "etcd is unavailable") > 0);
    assert_true(status_has(a, "\"etcd\":false"));
    etcd_kill();
    load_progress();

    etcd_start();
    WAIT_UNTIL(node_logged(a, "etcd is back") > 0);
    cluster_add("d");
    load_finish();
    assert_int_equal(node_logged(a, ADVICE), 0);
}

/* Without etcd, the others cannot evict the node, and must not act as if. */
TEST_CASE(failover_waits_for_etcd) {
    cluster_start("abc");
    load_start("ab", OUTAGE);
    etcd_kill();
    node_kill(c);
    WAIT_UNTIL(http_status(a->port, "GET /_ready", NULL) == 503);
    assert_int_not_equal(node_logged(a, "no longer ready"), 0);
    assert_int_equal(status_chains_with(a, c), PARTITIONS);

    etcd_start();
    load_finish();
    assert_int_equal(status_chains_with(a, c), 0);
}

/* The head c can neither commit nor retire, and would answer only after five
 * seconds. Node a does not wait that long, so it must answer by itself. */
TEST_CASE(stopping_node_answers_a_write_that_it_has_forwarded) {
    cluster_create();
    c->can_have_faults = true;
    cluster_add("abc");
    char *key = key_with_rank(c, "/key", 0);
    etcd_kill();
    node_fault(c, "hanging-sync", true);

    double log_bytes = node_metric(c, "log_bytes");
    FILE *writer = http_start(a->port, text("PUT %s", key), "", "value");
    WAIT_UNTIL(node_metric(c, "log_bytes") > log_bytes);
    node_stop(a);
    assert_int_equal(request_end(writer).status, 504);
}

/* ---- etcd goes back in time */

static void etcd_empty(void) {
    etcd_kill();
    MUST("rm -r etcd?");
}

/* Follow the advice in the log. Then d, which has started on the wrong view,
 * starts afresh and joins. */
static void cure_etcd_and_finish(void) {
    WAIT_UNTIL(node_logged(a, ADVICE) > 0);
    assert_true(status_has(a, "\"etcd\":false"));
    node_kill(d);
    MUST("rm -r d");
    etcdctl(CURE);
    etcd_kill_leader();
    cluster_add("d");
    load_finish();
}

/* Node d finds no view, so it founds a cluster that has no keys. */
TEST_CASE(new_node_on_an_emptied_etcd_denies_no_key) {
    cluster_start("abc");
    put(a, "/key", "value");
    load_start("abc", SEAMLESS);
    etcd_empty();
    etcd_start();

    node_spawn(d);
    WAIT_UNTIL(status_view(d) > 0);
    assert_int_equal(http_status(d->port, "GET /key", NULL), 503);
    cure_etcd_and_finish();
}

/* Each start of d extends the old view, until its number is higher than that of
 * the real view. The old view does not know that c has restarted. */
TEST_CASE(view_from_a_snapshot_cannot_overtake) {
    enum { TWO_READS_OF_ETCD_MS = 2000 };

    cluster_start("abc");
    etcdctl("snapshot save snapshot");
    node_stop(c);
    cluster_add("c");
    load_start("abc", SEAMLESS);

    etcd_empty();
    long view = status_view(a);
    for (int i = 0; i < etcd_count; i++)
        MUST("etcdctl snapshot restore snapshot %s >restore.log 2>&1",
             etcd[i].flags);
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
TEST_CASE(nodes_that_restart_on_an_emptied_etcd_wait) {
    cluster_start("abc");
    bulk_put(a, 100, 100);
    cluster_kill("abc");
    etcd_empty();
    etcd_start();

    cluster_spawn("abc");
    WAIT_UNTIL(node_logged(a, ADVICE) > 0);
    assert_int_equal(http_status(a->port, "PUT /key", "refused"), 503);
    etcdctl(CURE);
    cluster_settle();
    bulk_expect(b, 100, 100);
}

/* etcdctl prints a newline after the value. The nodes expect the view without
 * it, so none of their proposals could succeed, and c would never be
 * evicted. */
TEST_CASE(view_with_an_extra_byte_counts_as_lost) {
    cluster_start("abc");
    etcdctl("get --print-value-only estoraje/view");
    MUST("mv etcdctl.out saved");
    etcdctl("put estoraje/view <saved");
    WAIT_UNTIL(node_logged(a, ADVICE) > 0);
    assert_true(status_has(a, "\"etcd\":false"));

    node_kill(c);
    etcdctl(CURE);
    WAIT_UNTIL(status_chains_with(a, c) == 0);
}

/* ---- What -etcd names */

TEST_CASE(key_in_the_url_names_the_cluster) {
    cluster_create();
    c->flags = d->flags = text("-etcd %s/second", etcd_urls("localhost"));
    cluster_spawn("ac");
    node_start(b);
    node_start(d);

    put(b, "/key", "value");
    assert_int_equal(http_status(d->port, "GET /key", NULL), 404);
    assert_string_equal(etcdctl("get '' --prefix --keys-only"),
                        "estoraje/view\n\nsecond/view\n\n");
}

/* The fifth byte of a view is the number of its format. */
TEST_CASE(view_in_another_format_is_refused_as_such) {
    cluster_create();
    node_spawn(a);
    WAIT_UNTIL(status_view(a) > 0);
    node_kill(a);
    MUST("printf '\\177' | dd of=a/view bs=1 seek=4 conv=notrunc 2>dd.log");
    etcdctl(CURE);

    node_spawn(b);
    assert_int_equal(node_wait(b), 1);
    assert_int_equal(node_logged(b, "is in data format 127"), 1);
}

TEST_CASE(etcd_without_its_gateway_is_explained) {
    cluster_create();
    etcd_kill();
    for (int i = 0; i < etcd_count; i++)
        etcd[i].flags = text("%s --enable-grpc-gateway=false", etcd[i].flags);
    etcd_start();
    node_spawn(a);
    WAIT_UNTIL(node_logged(a, "enable-grpc-gateway") > 0);
    assert_int_equal(http_status(a->port, "GET /_ready", NULL), 503);
}

/* Act as a member of etcd that dies before it has sent all of a reply. */
static void answer_in_part(int listener, const char *part) {
    char request[4096];
    int fd;

    WAIT_UNTIL((fd = accept(listener, NULL, NULL)) >= 0);
    send(fd, part, strlen(part), 0);
    shutdown(fd, SHUT_WR);
    while (read(fd, request, sizeof request) > 0)
        continue;
    close(fd);
}

/* Half a reply has no view, and yet etcd has not lost it. The real members are
 * paused, so that half a reply is the first thing that the node receives. */
TEST_CASE(reply_that_is_cut_off_is_not_a_rollback) {
    static const char beginning[] =
        "HTTP/1.0 200 OK\r\nContent-Type: application/json\r\n\r\n"
        "{\"header\":{\"revision\":\"9\"},\"succeeded\":true,\"responses\":"
        "[{\"response_range\":{\"header\":{\"revision\":\"9\"}";
    int port = port_reserve();
    int listener = socket(AF_INET, SOCK_STREAM | SOCK_NONBLOCK, 0);
    struct sockaddr_in address = {.sin_family = AF_INET,
                                  .sin_port = htons((uint16_t)port),
                                  .sin_addr.s_addr = htonl(INADDR_LOOPBACK)};

    cluster_create();
    a->flags = text("%s,http://127.0.0.1:%d", a->flags, port);
    cluster_add("ab");

    etcd_signal(SIGSTOP);
    assert_int_equal(bind(listener, (void *)&address, sizeof address), 0);
    assert_int_equal(listen(listener, SOMAXCONN), 0);
    answer_in_part(listener, beginning);
    answer_in_part(listener, text("%s,\"kvs\":[{\"value\":\"AAAA", beginning));
    close(listener);
    etcd_signal(SIGCONT);
    cluster_add("c");
    assert_int_equal(node_logged(a, "etcdctl put"), 0);
    assert_true(status_has(a, "\"etcd\":true"));
}
