/* A standalone node recovers every acknowledged write after a crash, whatever
 * the crash left at the end of its log. */

#include "../lib/storage.h"

#include <pthread.h>
#include <stdatomic.h>

/* ---- Torn writes */

/* What a power loss may leave after the last byte that reached the disk. */
enum tail { TAIL_NOTHING, TAIL_ZEROS, TAIL_GARBAGE, TAIL_KINDS };

enum { TAIL_BYTES = 100, GARBAGE_BYTE = 0xa5 };

/* Replace a node's log with the first `len` bytes of `log` and a tail. */
static void write_torn_log(const struct server *node, const char *log,
                           size_t len, enum tail tail) {
    size_t tail_len = tail == TAIL_NOTHING ? 0 : TAIL_BYTES;
    char *torn = realloc_or_abort(NULL, len + tail_len);

    memcpy(torn, log, len);
    memset(torn + len, tail == TAIL_GARBAGE ? GARBAGE_BYTE : 0, tail_len);
    log_file_write(node, 0, torn, len + tail_len);
    free(torn);
}

/* Check that a node recovers with `expected` as the value of /b, and that a
 * write made after that recovery survives another crash. */
static void check_recovery(struct server *node, const char *expected) {
    long size = log_file_size(node, 0);

    check(standalone_try_start(node), "cannot recover %ld bytes", size);
    check_value(node, "/a", "one");
    check_value(node, "/b", expected);
    check_request(node, "PUT", "/b", "four", 204);
    server_kill(node);

    check(standalone_try_start(node),
          "cannot restart after recovering %ld bytes and writing", size);
    check_value(node, "/a", "one");
    check_value(node, "/b", "four");
    server_kill(node);
}

/* The last record is torn at each of its bytes. */
static void test_torn_write_is_discarded(void **state) {
    struct server *node = standalone_new("node", 1);
    size_t len;

    (void)state;
    standalone_start(node);
    check_request(node, "PUT", "/a", "one", 201);
    check_request(node, "PUT", "/b", "two", 201);
    long record_start = log_file_size(node, 0);
    check_request(node, "PUT", "/b", "three", 204);
    long record_end = log_file_size(node, 0);
    server_kill(node);

    char *log = log_file_read(node, 0, &len);
    check(record_start > 0 && record_end > record_start,
          "the record is at bytes %ld to %ld", record_start, record_end);
    check((size_t)record_end == len, "the log changed from %ld to %zu bytes",
          record_end, len);
    for (size_t kept = (size_t)record_start; kept < len; kept++) {
        write_torn_log(node, log, kept, (enum tail)(kept % TAIL_KINDS));
        check_recovery(node, "two");
    }
    write_torn_log(node, log, len, TAIL_NOTHING);
    check_recovery(node, "three");
    free(log);
}

/* ---- Crashes under load */

enum { WRITER_COUNT = 64, VALUE_BYTES = 1999 };

/* A thread that writes 1, 2, 3 and so on to a key of its own. */
static struct writer {
    pthread_t thread;
    int port;
    char target[32];
    atomic_long acknowledged; /* The last number that the node accepted. */
} writers[WRITER_COUNT];

/* Write until a request fails. */
static void *writer_main(void *arg) {
    struct writer *writer = arg;
    struct client c = client_make(writer->port);
    char value[VALUE_BYTES + 1];

    for (;;) {
        long number = writer->acknowledged + 1;

        snprintf(value, sizeof value, "%-*ld", VALUE_BYTES, number);
        int status = client_request_text(&c, "PUT", writer->target, value);
        if (status != 201 && status != 204)
            break;
        writer->acknowledged = number;
    }
    client_free(&c);
    return NULL;
}

static void writers_start(const struct server *node) {
    for (int i = 0; i < WRITER_COUNT; i++) {
        struct writer *writer = &writers[i];

        writer->port = node->port;
        strcpy(writer->target, numbered_key(i));
        int error = pthread_create(&writer->thread, NULL, writer_main, writer);
        check(error == 0, "cannot create a thread: %s", strerror(error));
    }
}

static void writers_join(void) {
    for (int i = 0; i < WRITER_COUNT; i++)
        pthread_join(writers[i].thread, NULL);
}

static void writers_snapshot(long acknowledged[WRITER_COUNT]) {
    for (int i = 0; i < WRITER_COUNT; i++)
        acknowledged[i] = writers[i].acknowledged;
}

/* Return the number under a writer's key, or 0 if the key is absent. */
static long read_number(struct client *c, const struct writer *writer) {
    int status = client_request_text(c, "GET", writer->target, NULL);

    if (status == 404)
        return 0;
    check(status == 200, "GET %s: %d", writer->target, status);
    check(c->body_len == VALUE_BYTES, "GET %s: the value has %zu bytes",
          writer->target, c->body_len);
    return strtol(c->body, NULL, 10);
}

/* Check that each key holds at least the number in `minimum`, and at most the
 * last number that its writer sent. */
static void check_numbers(const struct server *node,
                          const long minimum[WRITER_COUNT]) {
    struct client c = client_make(node->port);

    for (int i = 0; i < WRITER_COUNT; i++) {
        struct writer *writer = &writers[i];
        long last_sent = writer->acknowledged + 1;
        long stored = read_number(&c, writer);

        check(stored >= minimum[i] && stored <= last_sent,
              "%s holds %ld, expected %ld to %ld", writer->target, stored,
              minimum[i], last_sent);

        /* The write that was in flight took effect, so it must not be lost. */
        if (stored == last_sent)
            writer->acknowledged = stored;
    }
    client_free(&c);
}

/* Copy the directory of a node that is being written to, and kill the node. The
 * copy must have what was acknowledged before copying began, and the node must
 * have everything that it acknowledged. */
static void copy_and_kill_under_load(struct server *node, long delay_ms) {
    struct server *copy = standalone_new("copy", 1);
    struct command_result cp;
    long acknowledged[WRITER_COUNT];

    writers_start(node);
    sleep_ms(delay_ms);
    writers_snapshot(acknowledged);
    run_command(&cp, "cp -r %s %s", node->dir, copy->dir);
    server_kill(node);
    writers_join();

    standalone_start(copy);
    check_numbers(copy, acknowledged);
    server_kill(copy);

    writers_snapshot(acknowledged);
    standalone_start(node);
    check_numbers(node, acknowledged);
}

static void test_acknowledged_writes_survive_kill_and_live_copy(void **state) {
    /* The delays are arbitrary. They only vary the moment of the crash. */
    enum { ROUNDS = 10, FIRST_DELAY_MS = 50, DELAY_STEP_MS = 37 };
    struct server *node = standalone_new("node", 1);

    (void)state;
    standalone_start(node);
    for (int round = 0; round < ROUNDS; round++)
        copy_and_kill_under_load(node, FIRST_DELAY_MS + round * DELAY_STEP_MS);
    server_stop(node);
}

/* ---- Inspecting a log */

/* One key contains a newline, which must not add a line to the output. */
static void test_dump_prints_one_line_per_record(void **state) {
    struct server *node = standalone_new("node", 1);
    struct command_result dump;

    (void)state;
    standalone_start(node);
    check_request(node, "PUT", "/some/key", "1", 201);
    check_request(node, "PUT", "/a%0Ab", "1", 201);
    check_request(node, "DELETE", "/some/key", NULL, 204);
    server_stop(node);

    run_command(&dump, "%s -dump %s", sandbox.binary, log_file_path(node, 0));
    check(dump.exit_code == 0, "exit code %d: %s", dump.exit_code, dump.err);
    check(text_count(dump.out, "\n") == 3, "%s", dump.out);
    check(text_count(dump.out, "some/key") == 2, "%s", dump.out);
}

static void test_dump_of_an_empty_log_prints_nothing(void **state) {
    struct server *node = server_new("node");
    struct command_result dump;

    (void)state;
    server_add_args(node, "-port 0 -peerPort 0");
    server_start(node);
    server_wait_ready(node);
    server_stop(node);

    run_command(&dump, "%s -dump %s", sandbox.binary, log_file_path(node, 0));
    check(dump.exit_code == 0, "exit code %d: %s", dump.exit_code, dump.err);
    check(dump.out[0] == '\0', "%s", dump.out);
}

int main(void) {
    const struct CMUnitTest tests[] = {
        isolated_test(test_torn_write_is_discarded),
        isolated_test(test_dump_of_an_empty_log_prints_nothing),
        isolated_test(test_acknowledged_writes_survive_kill_and_live_copy),
        isolated_test(test_dump_prints_one_line_per_record),
    };

    harness_init(1200);
    return cmocka_run_group_tests(tests, NULL, NULL);
}
