/*
 * crowd.c - Thousands of clients keep their connections, and the node parks
 * them. None of them may be able to tell.
 */
#include "../support/harness.h"

#include <sys/socket.h>

constexpr int CROWD_MAX = 10000;
constexpr int FILES = CROWD_MAX + 1000;

static FILE *crowd[CROWD_MAX];
static int crowd_size;

/* The client that asks for the metrics counts too. */
static int client_count(const struct node *node) {
    return (int)node_metric(node, "clients") - 1;
}

static void crowd_connect(const struct node *node, int size) {
    crowd_size = size;
    for (int i = 0; i < size; i++) {
        crowd[i] = http_connect(node);
        assert_non_null(crowd[i]);
    }
    WAIT_UNTIL(client_count(node) == size);
}

static void crowd_close(void) {
    for (int i = 0; i < crowd_size; i++)
        fclose(crowd[i]);
}

/* Let each client read "/key", whose value must be "value". */
static void crowd_read(void) {
    for (int i = 0; i < crowd_size; i++)
        http_send(crowd[i], "GET /key", "", nullptr, 0);
    for (int i = 0; i < crowd_size; i++)
        expect_body(http_receive(crowd[i], false), 200, "value", 5);
}

/* Return whether the loop serves requests without polling the crowd. Between
 * two of them, it must have called poll(). */
static bool is_parked(const struct node *node) {
    node_fault(node, "wide-poll", true);
    http_expect(node, "GET /_health", "", nullptr, 200);
    http_expect(node, "GET /_health", "", nullptr, 200);
    node_fault(node, "wide-poll", false);
    return shell("rm *.wide-poll.met 2>/dev/null") != 0;
}

/* Start a node that has "/key", and let it park a crowd. */
static struct node *node_run_with_crowd(int size) {
    struct node *node = node_run_without_timeouts("");

    put(node, "/key", "value");
    crowd_connect(node, size);
    pass_time(1);
    WAIT_UNTIL(is_parked(node));
    return node;
}

TEST_CASE(idle_clients_are_parked_counted_and_served) {
    struct rlimit usual = file_limit_raise(FILES);
    struct node *node = node_run_with_crowd(CROWD_MAX);

    assert_int_equal(client_count(node), CROWD_MAX);
    crowd_read();

    /* They have paused once, so they are parked although no time passes. */
    WAIT_UNTIL(is_parked(node));
    crowd_close();
    WAIT_UNTIL(client_count(node) == 0);
    WAIT_UNTIL(node_statistic(node, "status", "Threads:") < 60);
    setrlimit(RLIMIT_NOFILE, &usual);
}

/* The clock stands still, so no client pauses after its first request. */
TEST_CASE(clients_that_become_busy_are_no_longer_parked) {
    struct node *node = node_run_with_crowd(320);

    for (int i = 0; i < 3; i++)
        crowd_read();
    assert_false(is_parked(node));
    crowd_close();
}

TEST_CASE(parked_clients_may_pipeline_end_their_side_or_reset) {
    struct node *node = node_run_with_crowd(320);
    struct linger reset = {.l_onoff = 1};

    for (int i = 0; i < crowd_size; i += 2) {
        http_print(crowd[i],
                   "GET /key HTTP/1.1\r\n\r\nGET /x HTTP/1.1\r\n\r\n");
        shutdown(fileno(crowd[i]), SHUT_WR);
        setsockopt(fileno(crowd[i + 1]), SOL_SOCKET, SO_LINGER, &reset,
                   sizeof reset);
    }
    for (int i = 0; i < crowd_size; i += 2) {
        expect_body(http_receive(crowd[i], false), 200, "value", 5);
        expect_body(http_receive(crowd[i], false), 404, "", 0);
        assert_int_equal(fgetc(crowd[i]), EOF);
    }
    crowd_close();
    WAIT_UNTIL(client_count(node) == 0);
}

TEST_CASE(parked_clients_are_disconnected_after_a_minute) {
    struct node *node = node_run_with_crowd(320);

    pass_time(55);
    for (int i = 0; i < crowd_size; i += 2) {
        http_send(crowd[i], "GET /key", "", nullptr, 0);
        expect_body(http_receive(crowd[i], false), 200, "value", 5);
    }
    assert_int_equal(client_count(node), crowd_size);

    pass_time(10);
    WAIT_UNTIL(client_count(node) == crowd_size / 2);
    for (int i = 1; i < crowd_size; i += 2)
        assert_int_equal(fgetc(crowd[i]), EOF);
    crowd_close();
}

/* A starved worker hands its lot back only after the signal has come. */
TEST_CASE(stop_answers_what_parked_clients_have_sent_before_it) {
    struct node *node = node_run_with_crowd(320);

    node_fault(node, "starved", true);
    for (int i = 0; i < crowd_size; i++)
        http_send(crowd[i], "GET /key", "", nullptr, 0);
    kill(node->pid, SIGTERM);
    for (int i = 0; i < crowd_size; i++)
        expect_body(http_receive(crowd[i], false), 200, "value", 5);
    expect_exit(node, 0, "stopped");
    crowd_close();
}

/* Each log gets a large value, and so a sync of its own. The syncs hang, so
 * that they all need a worker at the same time. */
TEST_CASE(crowd_leaves_threads_for_the_syncs_of_all_logs) {
    enum { LOGS = 32, THREADS_MAX = 128 };
    struct rlimit usual = file_limit_raise(FILES);
    struct node *node = node_run_without_timeouts("");
    const char *large = repeated('v', MIB);
    FILE *writers[LOGS];

    node_fault(node, "few-threads", true);
    put(node, "/key", "value");
    crowd_connect(node, CROWD_MAX);
    pass_time(1);
    WAIT_UNTIL(node_statistic(node, "status", "Threads:") >= THREADS_MAX);
    sleep_ms(200);
    MUST("[ $(grep -l poll /proc/%d/task/*/wchan | wc -l) -le %d ]", node->pid,
         THREADS_MAX - LOGS);

    node_fault(node, "hanging-log-sync", true);
    for (int p = 0; p < LOGS; p++)
        writers[p] =
            http_start(node, text("PUT %s", key_in_log(p, 0)), "", large);
    WAIT_UNTIL(shell("[ $(grep -l nanosleep /proc/%d/task/*/wchan | wc -l)"
                     " -ge %d ]",
                     node->pid, LOGS) == 0);
    node_fault(node, "hanging-log-sync", false);
    for (int p = 0; p < LOGS; p++)
        assert_int_equal(http_finish(writers[p]).status, 200);

    crowd_read();
    node_stop(node);
    crowd_close();
    setrlimit(RLIMIT_NOFILE, &usual);
}
