/* Disks that run out of space in unusual ways, return errors or become slow. */

#include "../lib/faults.h"
#include "../lib/harness.h"
#include "../lib/wrapped.h"

enum { NODES = 3, MAX_KEY = 32 };

static bool is_success(int status) {
    return status >= 200 && status < 300;
}

/* Send a request for the key that consists of the digits of `number`. */
static int request_key(struct client *c, const char *method, int number,
                       const char *value) {
    char target[MAX_KEY];

    snprintf(target, sizeof target, "/%d", number);
    return client_request_text(c, method, target, value);
}

/* Start a standalone node whose data directory is on the given file system. */
static struct server *start_node_on(const char *disk, const char *wrapper,
                                    int partitions) {
    struct server *node = server_new_wrapped("small-disk", wrapper);

    server_add_args(node, "-dataPath %s/data -partitions %d", disk, partitions);
    server_start_and_wait(node);
    return node;
}

/* ---- A small ext4 file system */

/* Mount a 64 MB file system with 64 inodes, half of whose blocks are reserved
 * for root. */
static const char *mount_small_ext4(void) {
    if (geteuid() != 0)
        skip_because("only root can mount an ext4 image");
    return mount_private("-m", "PATH=$PATH:/sbin; "
                               "truncate -s 64M $0.image; "
                               "mkfs.ext4 -q -F -m 50 -N 64 $0.image; "
                               "mount -o loop $0.image $0");
}

/* Write enough keys to reach every partition. Return false as soon as a write
 * is rejected. */
static bool write_to_every_partition(struct client *c) {
    enum { KEYS = 100 };

    for (int key = 0; key < KEYS; key++) {
        if (!is_success(request_key(c, "PUT", key, "1")))
            return false;
    }
    return true;
}

/* In a container, even root may be unable to use the reserved blocks. */
static void test_reserved_blocks_do_not_count_as_free(void **state) {
    const char *disk = mount_small_ext4();
    struct command_result shell;

    (void)state;
    run_command(&shell, "head -c 36M /dev/zero >%s/filler", disk);
    struct server *node = start_node_on(disk, NO_WRAPPER, 16);
    struct client c = client_make(node->port);

    check_request(&c, "PUT", "/key", "1", 507);
    client_free(&c);
    server_stop(node);
}

/* Every log is created at startup, so a write never needs a new inode. */
static void test_writes_continue_while_inodes_are_exhausted(void **state) {
    const char *disk = mount_small_ext4();
    struct server *node = start_node_on(disk, NO_WRAPPER, 16);
    struct client c = client_make(node->port);
    struct command_result shell;

    (void)state;
    check_request(&c, "PUT", "/key", "1", 201);
    run_command(&shell, "i=0; while : >%s/empty-$i; do i=$((i + 1)); done",
                disk);
    check(shell.err[0] != '\0', "the inodes are not exhausted");

    check(write_to_every_partition(&c), "got %d %s", c.status, c.body);
    check_request(&c, "DELETE", "/missing", NULL, 404);
    check_request(&c, "DELETE", "/key", NULL, 204);
    client_free(&c);
    server_stop(node);
}

/* Repeat a write until it succeeds, and return how often it was rejected. */
static int put_with_retries(struct client *c, int key, const char *value) {
    enum { RETRY_INTERVAL_MS = 10 };
    long deadline = now_ms() + TIMEOUT_MS;
    int rejections = 0;

    while (!is_success(request_key(c, "PUT", key, value))) {
        check(now_ms() < deadline, "key %d is still rejected: %d %s", key,
              c->status, c->body);
        rejections++;
        sleep_ms(RETRY_INTERVAL_MS);
    }
    return rejections;
}

/* The test writes 100 MB in total, but only 4 MB are live at any time.
 * Compaction must free space fast enough that few writes are rejected. */
static void test_overwrites_continue_on_a_small_disk(void **state) {
    enum { VALUE_BYTES = 20000, KEYS = 200, KEY_STRIDE = 7, WRITES = 5000 };
    enum { MAX_REJECTIONS = WRITES / 50 };
    static char value[VALUE_BYTES + 1];
    const char *disk = mount_small_ext4();
    struct server *node = start_node_on(disk, NO_WRAPPER, 16);
    struct client c = client_make(node->port);
    int rejections = 0;

    (void)state;
    memset(value, 'v', VALUE_BYTES);
    for (int i = 0; i < WRITES; i++)
        rejections += put_with_retries(&c, i * KEY_STRIDE % KEYS, value);
    check(rejections < MAX_REJECTIONS, "%d writes were rejected", rejections);
    client_free(&c);
    server_stop(node);
}

/* ---- A quota */

/* Under a quota, writes fail although the disk reports free space. */
static void test_hidden_quota_gives_507_until_it_is_raised(void **state) {
    enum { DISK_MEGABYTES = 8, VALUE_BYTES = 100000 };
    static char value[VALUE_BYTES + 1];
    const char *disk = mount_tmpfs(DISK_MEGABYTES);
    struct server *node =
        start_node_on(disk, faults_wrapper(NORMAL_CLOCK_SPEED), 2);
    struct client c = client_make(node->port);
    struct command_result shell;
    int keys = 0;

    (void)state;
    run_command(&shell, "head -c 2000000 /dev/zero >%s/filler", disk);
    memset(value, 'v', VALUE_BYTES);
    while (request_key(&c, "PUT", keys, value) == 201)
        keys++;
    check(c.status == 507, "expected 507, got %d", c.status);
    check(strstr(c.body, node->name) != NULL, "no node is named: %s", c.body);

    server_kill(node);
    client_disconnect(&c);
    server_start_and_wait(node);
    for (int key = 0; key < keys; key++)
        check(request_key(&c, "GET", key, NULL) == 200, "key %d is lost", key);

    run_command(&shell, "rm %s/filler", disk);
    check_request(&c, "PUT", "/key", value, 201);
    client_free(&c);
    server_stop(node);
}

/* ---- Compaction, with a clock that makes a log idle within two seconds */

enum { FAST_CLOCK_SPEED = 30, GARBAGE_KEYS = 90 };

/* Start a node with one log, and store GARBAGE_KEYS values. */
static struct server *start_node_with_fast_clock(struct client *c) {
    static char value[1000];
    struct server *node =
        server_new_wrapped("node", faults_wrapper(FAST_CLOCK_SPEED));

    server_add_args(node, "-partitions 1");
    server_start_and_wait(node);
    *c = client_make(node->port);
    memset(value, 'v', sizeof value - 1);
    for (int key = 0; key < GARBAGE_KEYS; key++)
        check(request_key(c, "PUT", key, value) == 201, "got %d", c->status);
    return node;
}

static void delete_a_third(struct client *c) {
    for (int key = 0; key < GARBAGE_KEYS / 3; key++)
        check(request_key(c, "DELETE", key, NULL) == 204, "got %d", c->status);
}

static void test_idle_log_gives_back_a_third(void **state) {
    struct client c;
    struct server *node = start_node_with_fast_clock(&c);
    char path[2 * MAX_PATH];

    (void)state;
    snprintf(path, sizeof path, "%s/000.log", node->dir);
    long full_size = file_size(path);
    delete_a_third(&c);
    wait_until(file_size(path) < full_size * 3 / 4, TIMEOUT_MS,
               "the log still has %ld bytes", file_size(path));
    client_free(&c);
    server_stop(node);
}

static void test_failing_compaction_says_why_once(void **state) {
    enum { TIME_FOR_RETRIES_MS = 200 };
    struct client c;
    struct server *node = start_node_with_fast_clock(&c);

    (void)state;
    fault_enable(node, FAULT_NO_FILE_DESCRIPTORS);
    delete_a_third(&c);
    server_wait_log(node, "cannot compact 000.log: Too many open files");
    sleep_ms(TIME_FOR_RETRIES_MS);
    fault_disable(node, FAULT_NO_FILE_DESCRIPTORS);
    server_wait_log(node, "compaction works again");

    char *log = server_log(node);
    check(text_count(log, "cannot compact") == 1, "%s", log);
    free(log);
    client_free(&c);
    server_stop(node);
}

/* ---- Disk errors */

static void check_exit_on_disk_error(struct server *node) {
    int exit_code = process_wait(node->pid, TIMEOUT_MS);

    check(exit_code == EXIT_FAILURE, "the exit code is %d", exit_code);
    node->pid = 0;
    char *log = server_log(node);
    check(strstr(log, ".log: Input/output error") != NULL,
          "the node does not say why it exited: %s", log);
    free(log);
}

/* With -sync always, the write that meets the fault must not be acknowledged,
 * and the one before it must survive. */
static void check_fault_ends_the_node(const char *fault) {
    struct server *node =
        server_new_wrapped("node", faults_wrapper(NORMAL_CLOCK_SPEED));
    struct client c = client_make(node->port);

    server_add_args(node, "-partitions 1 -sync always");
    server_start_and_wait(node);
    check_request(&c, "PUT", "/before", "1", 201);
    fault_enable(node, fault);
    int status = client_request_text(&c, "PUT", "/key", "1");
    check(!is_success(status), "the write was acknowledged");
    check_exit_on_disk_error(node);

    fault_disable(node, fault);
    client_disconnect(&c);
    server_start_and_wait(node);
    check_request(&c, "GET", "/before", NULL, 200);
    client_free(&c);
    server_stop(node);
}

static void test_failed_write_ends_the_node(void **state) {
    (void)state;
    check_fault_ends_the_node(FAULT_FAILING_WRITES);
}

static void test_failed_sync_ends_the_node(void **state) {
    (void)state;
    check_fault_ends_the_node(FAULT_FAILING_SYNC);
}

/* ---- One bad disk in a cluster */

static bool no_partition_is_moving(struct client *c) {
    int status = client_request_text(c, "GET", "/_cluster_status", NULL);

    return status == 200 && number_after(c->body, "\"moving\"") == 0;
}

static void wait_for_rebalancing(struct client *c) {
    wait_until(no_partition_is_moving(c), TIMEOUT_MS,
               "partitions are still moving: %s", c->body);
}

/* Start three nodes, of which the last one can be given disk faults. With
 * -sync always, every write waits for the disks of all replicas. */
static void start_cluster(struct server *nodes[NODES]) {
    nodes[0] = server_new_wrapped("a", NO_WRAPPER);
    nodes[1] = server_new_wrapped("b", NO_WRAPPER);
    nodes[2] = server_new_wrapped("c", faults_wrapper(NORMAL_CLOCK_SPEED));
    servers_start_cluster(nodes, NODES, "-partitions 4 -sync always");

    struct client c = client_make(nodes[0]->port);
    wait_for_rebalancing(&c);
    client_free(&c);
}

/* Write enough keys that node c leads the partitions of some of them. */
static void write_keys_eventually(struct client *c) {
    enum { KEYS = 16 };

    for (int key = 0; key < KEYS; key++) {
        wait_until(is_success(request_key(c, "PUT", key, "1")), TIMEOUT_MS,
                   "key %d: %d %s", key, c->status, c->body);
    }
}

/* The others carry on without a node that cannot write, and it becomes a
 * replica again when it is restarted with a working disk. */
static void test_cluster_survives_a_failing_disk(void **state) {
    struct server *nodes[NODES];

    (void)state;
    start_cluster(nodes);
    struct client c = client_make(nodes[0]->port);

    fault_enable(nodes[2], FAULT_FAILING_WRITES);
    write_keys_eventually(&c);
    check_exit_on_disk_error(nodes[2]);
    fault_disable(nodes[2], FAULT_FAILING_WRITES);
    server_start_and_wait(nodes[2]);
    wait_for_rebalancing(&c);

    client_free(&c);
    servers_stop_cluster(nodes, NODES);
}

/* A replica with a slow disk is evicted, but it soon catches up. If it were
 * promoted again every time, it would delay every one of these writes. */
static void test_replica_with_a_slow_disk_rarely_delays_writes(void **state) {
    enum { WRITES = 6, DELAY_THRESHOLD_MS = 1000, TIME_TO_CATCH_UP_MS = 4000 };
    struct server *nodes[NODES];
    int delayed = 0;

    (void)state;
    start_cluster(nodes);
    struct client c = client_make(nodes[0]->port);
    write_keys_eventually(&c);

    fault_enable(nodes[2], FAULT_SLOW_SYNC);
    for (int i = 0; i < WRITES; i++) {
        long started_at = now_ms();

        client_request_text(&c, "PUT", "/key", "1");
        if (now_ms() - started_at > DELAY_THRESHOLD_MS)
            delayed++;
        sleep_ms(TIME_TO_CATCH_UP_MS);
    }
    print_step("%d of %d writes were delayed", delayed, WRITES);
    check(delayed < WRITES / 2, "too many writes were delayed");

    client_free(&c);
    servers_stop_cluster(nodes, NODES);
}

int main(void) {
    const struct CMUnitTest tests[] = {
        isolated_test(test_reserved_blocks_do_not_count_as_free),
        isolated_test(test_writes_continue_while_inodes_are_exhausted),
        isolated_test(test_overwrites_continue_on_a_small_disk),
        isolated_test(test_hidden_quota_gives_507_until_it_is_raised),
        isolated_test(test_idle_log_gives_back_a_third),
        isolated_test(test_failing_compaction_says_why_once),
        isolated_test(test_failed_write_ends_the_node),
        isolated_test(test_failed_sync_ends_the_node),
        isolated_test(test_cluster_survives_a_failing_disk),
        isolated_test(test_replica_with_a_slow_disk_rarely_delays_writes),
    };

    harness_init(300);
    return cmocka_run_group_tests(tests, NULL, NULL);
}
