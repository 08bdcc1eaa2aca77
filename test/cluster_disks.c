/*
 * cluster_disks.c - A cluster with a bad disk, a full disk, or much to store.
 */
#include "cluster.h"

#include <pthread.h>
#include <sys/stat.h>

/* ---- A bad disk */

/* Start a, b and c, and make it possible to give c a bad disk. */
static void cluster_start_with_faults(void) {
    cluster_create(1);
    c->can_have_faults = true;
    etcd_start();
    cluster_spawn("abc");
    cluster_settle("abc");
}

static void test_node_with_a_hanging_disk_retires(void) {
    cluster_start_with_faults();
    load_start("ab");
    node_fault(c, "hanging-sync", true);
    WAIT_UNTIL(status_chains_with(a, c) == 0);
    load_progress();

    node_fault(c, "hanging-sync", false);
    cluster_settle("abc");
    load_finish(FAILOVER);
    load_verify("c");
}

/* Each sync does finish. If the node came back whenever one had, its clients
 * would pause again and again. */
static void test_node_with_a_slow_disk_stays_out(void) {
    enum { TWO_SYNCS_MS = 6000 };

    cluster_start_with_faults();
    load_start("ab");
    node_fault(c, "slow-sync", true);
    WAIT_UNTIL(status_chains_with(a, c) == 0);
    int returns = node_logged(a, "c has begun to catch up");
    sleep_ms(TWO_SYNCS_MS);
    assert_int_equal(node_logged(a, "c has begun to catch up"), returns);

    node_fault(c, "slow-sync", false);
    cluster_settle("abc");
    load_finish(FAILOVER);
}

static void test_node_with_a_disk_error_exits(void) {
    cluster_start_with_faults();
    load_start("ab");
    node_fault(c, "failing-sync", true);
    assert_int_equal(node_wait(c), 1);
    assert_true(node_logged(c, strerror(EIO)) > 0);
    load_finish(FAILOVER);
}

static long file_size(const char *path) {
    struct stat status;

    assert_int_equal(stat(path, &status), 0);
    return status.st_size;
}

/* When the tail restarts, it names its last record, and the head cannot read
 * its own copy of that record. If the head took that for a mismatch, the tail
 * would give up the only good log. The large value keeps the head busy, so that
 * it does not run into the damage again at once. */
static void test_corrupt_head_does_not_erase_the_tail(void) {
    cluster_start("ab");
    bulk_put(a, 1, 5 * MIB);
    char *replicas = replicas_of(a, text("/bulk/%zu/00000", 5 * MIB));
    bool a_is_head = atoi(strchr(replicas, ':') + 1) == a->port;
    struct node *head = a_is_head ? a : b;
    struct node *tail = a_is_head ? b : a;
    shell("printf %%s $(ls -S %s/*.log | head -n 1) >largest", head->name);
    char *log = file_read("largest", NULL);

    /* Write keys until one lands in the same log, and erase its record. */
    long size = file_size(log);
    char *key = NULL;
    for (int i = 0; file_size(log) == size; i++) {
        key = text("/key%d", i);
        put(a, key, "precious");
    }
    shell("dd if=/dev/zero of=%s bs=1 seek=%ld count=%ld conv=notrunc 2>dd.log",
          log, size, file_size(log) - size);

    node_kill(tail);
    node_spawn(tail);
    assert_int_equal(node_wait(head), 1);
    assert_int_equal(node_logged(head, text("%s is corrupt", log)), 1);
    assert_int_equal(unlink(log), 0);
    node_spawn(head);
    cluster_settle("ab");
    expect_read(head, key, "precious");
    bulk_expect(head, 1, 5 * MIB);
}

/* ---- A full disk */

/* Make a request about the key with this number, and return the status. The
 * key is so long that a tombstone is nearly as large as the record. */
static int long_key_request(FILE *connection, const char *method, int number,
                            const char *body) {
    char line[1100];

    snprintf(line, sizeof line, "%s /%01000d", method, number);
    http_send(connection, line, "", body, body != NULL ? strlen(body) : 0);
    struct response response = http_receive(connection, false);
    response_free(response);
    return response.status;
}

/* Write keys until the disk is full, and return how many there are. */
static int disk_fill(FILE *connection) {
    for (int count = 0;; count++) {
        int status = long_key_request(connection, "PUT", count, "value");
        if (status == 507)
            return count;
        assert_int_equal(status, 201);
    }
}

/* Start etcd, and arrange for c to have a disk of 16 MiB. */
static void cluster_create_with_small_disk(void) {
    if (shell("mkdir c && unshare -rm mount -t tmpfs none c 2>mount.log") != 0)
        test_skip("this system does not allow `unshare -rm mount`");
    cluster_create(1);
    a->flags = b->flags = c->flags = text("%s -sync second", a->flags);
    c->prefix = "unshare -rm sh -c"
                " 'mount -t tmpfs -o size=16m none c && exec \"$@\"' sh";
    etcd_start();
}

/* If the node went on copying until a write failed, it would have to exit. So
 * would all nodes that take over from a decommissioned one on tight disks. */
static void test_new_node_takes_only_what_fits(void) {
    cluster_create_with_small_disk();
    cluster_spawn("ab");
    cluster_settle("ab");
    bulk_put(a, 400, 60000);
    cluster_spawn("c");
    WAIT_UNTIL(node_logged(a, "c retires") > 0);
    assert_in_range(status_chains_with(c, c), 1, PARTITIONS - 1);
    bulk_expect(c, 400, 60000);
}

/* Only c has a small disk. The others must refuse writes on its behalf. */
static void test_deletes_free_the_full_disk_of_one_node(void) {
    cluster_create_with_small_disk();
    cluster_spawn("abc");
    cluster_settle("abc");
    load_start("ab");

    FILE *connection = http_connect(a->port);
    int count = disk_fill(connection);
    assert_in_range(count, 1000, 16000);
    assert_int_equal(long_key_request(connection, "GET", 0, NULL), 200);
    for (int i = 0; i < count; i++)
        assert_int_equal(long_key_request(connection, "DELETE", i, NULL), 204);

    /* At least half of the space comes back. */
    WAIT_UNTIL(long_key_request(connection, "PUT", 0, "value") == 201);
    char *value = text("%100000s", "");
    for (int i = 1; i < count / 200; i++)
        WAIT_UNTIL(long_key_request(connection, "PUT", i, value) == 201);
    fclose(connection);
    load_stop(FULL_DISK);
    load_verify("abc");
}

/* ---- Large values */

#define TRANSFERS 30
#define VALUE_LEN (16 * MIB)

static char large_value[VALUE_LEN];

struct transfer {
    pthread_t thread;
    const char *line;
    bool is_upload;
    int status;
    bool is_intact; /* The response has large_value as its body. */
};

static void *transfer_main(void *argument) {
    struct transfer *transfer = argument;
    const char *body = transfer->is_upload ? large_value : NULL;
    FILE *connection = http_connect(a->port);

    http_send(connection, transfer->line, "", body, body ? VALUE_LEN : 0);
    struct response response = http_receive(connection, false);
    transfer->status = response.status;
    transfer->is_intact = response.len == VALUE_LEN &&
                          memcmp(response.body, large_value, VALUE_LEN) == 0;
    response_free(response);
    if (connection != NULL)
        fclose(connection);
    return NULL;
}

/* Upload or download all values at the same time, through node a. */
static void transfers_run(bool is_upload) {
    struct transfer transfers[TRANSFERS];

    for (int i = 0; i < TRANSFERS; i++) {
        transfers[i] = (struct transfer){.is_upload = is_upload};
        transfers[i].line = text("%s /%d", is_upload ? "PUT" : "GET", i);
        pthread_create(&transfers[i].thread, NULL, transfer_main,
                       &transfers[i]);
    }
    for (int i = 0; i < TRANSFERS; i++)
        pthread_join(transfers[i].thread, NULL);
    for (int i = 0; i < TRANSFERS; i++) {
        assert_int_equal(transfers[i].status, is_upload ? 201 : 200);
        assert_true(is_upload || transfers[i].is_intact);
    }
}

/* Return the most memory that a node has ever used. Only Linux tells. */
static size_t peak_memory_bytes(const struct node *node) {
    char *status = file_read(text("/proc/%d/status", (int)node->pid), NULL);
    char *peak = strstr(status, "VmHWM:");

    return peak != NULL ? strtoul(peak + strlen("VmHWM:"), NULL, 10) * 1024 : 0;
}

static void test_thirty_clients_transfer_the_largest_values(void) {
    for (size_t i = 0; i < VALUE_LEN; i++)
        large_value[i] = (char)(i % 251);
    cluster_create(1);
    a->prefix = b->prefix = c->prefix = PLAIN_SERVER;
    etcd_start();
    cluster_spawn("abc");
    cluster_settle("abc");
    long view = status_view(a);

    load_start("abc");
    transfers_run(true);
    transfers_run(false);
    assert_int_equal(status_view(a), view);
    load_finish(BUSY);
    for (const char *name = "abc"; *name != '\0'; name++)
        assert_in_range(peak_memory_bytes(node_named(*name)), 0,
                        TRANSFERS * VALUE_LEN * 3 / 4);
}

int main(void) {
    static const struct test tests[] = {
        TEST(test_node_with_a_hanging_disk_retires),
        TEST(test_node_with_a_slow_disk_stays_out),
        TEST(test_node_with_a_disk_error_exits),
        TEST(test_corrupt_head_does_not_erase_the_tail),
        TEST(test_new_node_takes_only_what_fits),
        TEST(test_deletes_free_the_full_disk_of_one_node),
        TEST(test_thirty_clients_transfer_the_largest_values),
    };

    return tests_run(tests, COUNT(tests));
}
