/*
 * load.c - Large values, and clients that are slow, greedy or too many.
 *
 * A node holds a value in memory while it travels. No number of clients may
 * make that memory grow without bound, or keep small values from being served.
 * The readers of one key share its value, so here each reads a key of its own.
 * sharing.c tests the readers of one key.
 */
#include "../support/harness.h"

#include <sys/socket.h>

constexpr size_t VALUE_MAX = 16 * MIB;
#define CHUNKED "Transfer-Encoding: chunked\r\n"

static char noise[VALUE_MAX + 1]; /* Random bytes. */

[[gnu::constructor]]
static void noise_create(void) {
    for (size_t i = 0; i < sizeof noise; i++)
        noise[i] = (char)random();
}

/* Store the first `len` bytes of the noise, and return the status. Like many
 * real clients, this one gives up if it cannot send the whole request. */
static int upload(const struct node *node, const char *line, size_t len) {
    FILE *connection = http_connect(node);

    assert_true(http_send(connection, line, "", noise, len));
    return http_finish(connection).status;
}

/* Expect a response to have the first `len` bytes of the noise, and free it. */
static void expect_noise(struct response response, size_t len) {
    expect_body(response, 200, noise, len);
}

TEST_CASE(values_have_up_to_16_mib) {
    struct node *node = node_run("");
    FILE *chunked = http_start(node, "PUT /key", CHUNKED, nullptr);

    for (size_t at = 0; at < VALUE_MAX; at += 0x1000) {
        http_print(chunked, "1000\r\n");
        http_write(chunked, noise + at, 0x1000);
        http_print(chunked, "\r\n");
    }
    http_print(chunked, "0\r\n\r\n");
    assert_int_equal(http_receive(chunked, false).status, 200);
    assert_int_equal(upload(node, "PUT /key", VALUE_MAX + 1), 413);
    assert_int_equal(upload(node, "PUT /_ready", VALUE_MAX), 403);

    node_restart(node);
    expect_noise(http(node, "GET /key", "", nullptr), VALUE_MAX);
}

/* The responses add up to 1 GB, so the node has to wait for the client. */
TEST_CASE(unread_responses_hold_up_nobody_else) {
    enum { REQUESTS = 16000, VALUE_BYTES = 64000 };
    struct node *node = node_run_without_timeouts("");
    FILE *greedy = http_connect(node), *other = http_connect(node);
    const char *request = "GET /k HTTP/1.1\r\n\r\n";

    assert_int_equal(upload(node, "PUT /k", VALUE_BYTES), 200);
    for (int i = 0; i < REQUESTS; i++)
        send(fileno(greedy), request, strlen(request), MSG_DONTWAIT);
    for (int i = 0; i < REQUESTS; i++) {
        http_send(other, "GET /x", "", nullptr, 0);
        assert_int_equal(http_receive(other, false).status, 404);
    }
    assert_in_range(node_statistic(node, "io", "rchar:"), 0, 512 * MIB);
    for (int i = 0; i < 500; i++)
        expect_noise(http_receive(greedy, false), VALUE_BYTES);
}

TEST_CASE(stalled_clients_are_disconnected_after_a_minute) {
    const char *const beginnings[] = {
        "", "GET /ke", "GET /key HTTP/1.1\r\n",
        "PUT /key HTTP/1.1\r\nContent-Length: 2\r\n\r\n1",
        "PUT /key HTTP/1.1\r\nContent-Length: 2000000\r\n\r\n1"};
    FILE *stalled[COUNT(beginnings)];
    struct node *node = node_run("");

    assert_int_equal(upload(node, "PUT /large", VALUE_MAX), 200);
    FILE *reader = http_start(node, "GET /large", "", nullptr);
    FILE *slow = http_start(node, "PUT /slow", CHUNKED, nullptr);
    assert_true(http_has_input(reader, PATIENCE_MS));
    for (size_t i = 0; i < COUNT(stalled); i++) {
        stalled[i] = http_connect(node);
        http_print(stalled[i], beginnings[i]);
    }

    /* A clock that steps back must not make a short pause look endless. */
    http_expect(node, "GET /_health", "", nullptr, 200);
    node_fault(node, "backward-clock", true);
    http_expect(node, "GET /_health", "", nullptr, 200);

    pass_time(45);
    for (size_t i = 0; i < COUNT(stalled); i++)
        assert_false(http_has_input(stalled[i], 0));
    http_print(slow, "1\r\nx\r\n");
    http_print(reader, "G"); /* That is no excuse for reading nothing. */

    pass_time(45);
    for (size_t i = 0; i < COUNT(stalled); i++) {
        assert_true(http_has_input(stalled[i], 0));
        assert_int_equal(fgetc(stalled[i]), EOF);
    }
    assert_int_equal(http_receive(reader, false).status, 0);

    /* The limit is on a pause, not on the time that a request takes. */
    http_print(slow, "0\r\n\r\n");
    assert_int_equal(http_receive(slow, false).status, 200);
    expect_read(node, "/key", nullptr);
}

/* These uploads need more memory than a node may use, so the last one waits. */
TEST_CASE(upload_may_wait_for_its_turn_while_other_requests_pass) {
    struct node *node = node_run("");
    FILE *uploads[40];
    FILE **last = &uploads[COUNT(uploads) - 1];
    size_t sent = 300000;

    assert_int_equal(upload(node, "PUT /large", MIB), 200);
    for (FILE **u = uploads; u <= last; u++) {
        *u = http_start(node, "PUT /key", "Content-Length: 16777216\r\n",
                        nullptr);
        assert_true(http_write(*u, noise, sent));
    }
    assert_int_equal(upload(node, "PUT /small", 65536), 200);
    expect_noise(http(node, "GET /small", "", nullptr), 65536);
    expect_noise(http(node, "GET /large", "", nullptr), MIB);

    pass_time(30);
    for (FILE **u = uploads; u < last; u++)
        fclose(*u);
    assert_true(http_write(*last, noise + sent, VALUE_MAX - sent));
    assert_int_equal(http_receive(*last, false).status, 200);
    expect_noise(http(node, "GET /key", "", nullptr), VALUE_MAX);
}

/* ---- Slow clients */

/* Uploads and downloads each have a budget of 424 MiB. A value gets in while
 * any room is left. So this many of the largest values get into each. */
constexpr int BUDGET_VALUES = 27;

#define NO_BUFFERS "large values fill this node's buffers; retry later\n"

enum transfer { UPLOAD, CHUNKED_UPLOAD, DOWNLOAD, TRANSFERS };

/* Start a node that has so many of the largest values, and no timeouts. */
static struct node *node_run_with_values(int count) {
    struct node *node = node_run_without_timeouts("");

    for (int i = 0; i < count; i++)
        assert_int_equal(upload(node, text("PUT /large%d", i), VALUE_MAX), 200);
    return node;
}

/* Return a client that has asked for one of those values, and reads nothing. */
static FILE *reader_begin(const struct node *node, int number) {
    return http_start(node, text("GET /large%d", number), "", nullptr);
}

/* Begin a reader of each of the first `count` values. Return once downloads
 * have all their memory, and the node has the requests that have to wait. */
static void readers_fill_memory(const struct node *node, FILE **readers,
                                int count) {
    for (int i = 0; i < count; i++) {
        readers[i] = reader_begin(node, i);
        if (i < BUDGET_VALUES)
            assert_true(http_has_input(readers[i], PATIENCE_MS));
        http_expect(node, "GET /_health", "", nullptr, 200);
    }
}

/* Return a client that has begun to upload 16 MiB, and then pauses. */
static FILE *upload_begin(const struct node *node, enum transfer kind) {
    if (kind == UPLOAD)
        return http_start(node, "PUT /key", "Content-Length: 16777216\r\n",
                          nullptr);

    FILE *client = http_start(node, "PUT /key", CHUNKED, nullptr);
    http_print(client, "1000000\r\n");
    return client;
}

/* Begin so many of those uploads, and return once the node knows of them. */
static void uploads_begin(const struct node *node, FILE **uploads,
                          size_t count) {
    for (size_t i = 0; i < count; i++) {
        uploads[i] = upload_begin(node, UPLOAD);
        http_expect(node, "GET /_health", "", nullptr, 200);
    }
}

static void clients_close(FILE **clients, size_t count) {
    for (size_t i = 0; i < count; i++)
        fclose(clients[i]);
}

static void transfer_finish(FILE *client, enum transfer kind) {
    if (kind == DOWNLOAD) {
        expect_noise(http_finish(client), VALUE_MAX);
        return;
    }
    assert_true(http_write(client, noise, VALUE_MAX));
    if (kind == CHUNKED_UPLOAD)
        http_print(client, "\r\n0\r\n\r\n");
    assert_int_equal(http_finish(client).status, 200);
}

/* There is a round for each kind, and one for a mix. Nothing times out, so
 * whoever had to wait for one of these clients would wait for ever. */
TEST_CASE(twenty_five_slow_transfers_hold_up_nobody) {
    enum { CLIENTS = 25, MIX = TRANSFERS };
    struct node *node = node_run_with_values(CLIENTS);
    enum transfer kinds[CLIENTS];
    FILE *clients[CLIENTS];

    for (unsigned round = 0; round <= MIX; round++) {
        for (unsigned i = 0; i < CLIENTS; i++) {
            kinds[i] = round == MIX ? i % TRANSFERS : round;
            if (kinds[i] == DOWNLOAD)
                clients[i] = download_begin(node, text("/large%u", i), "");
            else
                clients[i] = upload_begin(node, kinds[i]);
        }
        assert_int_equal(upload(node, "PUT /other", MIB), 200);
        expect_noise(http(node, "GET /other", "", nullptr), MIB);
        transfer_finish(clients[CLIENTS - 1], kinds[CLIENTS - 1]);
        for (int i = 0; i < CLIENTS - 1; i++)
            fclose(clients[i]);
    }
}

static void expect_no_buffers(FILE *reader) {
    struct response refusal = http_receive(reader, false);

    assert_int_equal(refusal.status, 503);
    assert_string_equal(refusal.body, NO_BUFFERS);
    assert_string_equal(response_header(refusal, "Retry-After"), "1");
}

/* The readers want more memory than there is, so the last ones are refused once
 * they have waited for three seconds. */
TEST_CASE(refusal_and_a_metric_name_the_buffers_that_slow_readers_fill) {
    enum { READERS = BUDGET_VALUES + 8 };
    struct node *node = node_run_with_values(READERS);
    FILE *readers[READERS];

    readers_fill_memory(node, readers, READERS);
    assert_in_range(node_metric(node, "buffer_bytes"),
                    BUDGET_VALUES * VALUE_MAX, (BUDGET_VALUES + 1) * VALUE_MAX);
    pass_time(2);
    for (int i = BUDGET_VALUES; i < READERS; i++)
        assert_false(http_has_input(readers[i], 0));
    pass_time(1);
    for (int i = BUDGET_VALUES; i < READERS; i++)
        expect_no_buffers(readers[i]);

    for (int i = 0; i < READERS; i++)
        fclose(readers[i]);
    WAIT_UNTIL(node_metric(node, "buffer_bytes") == 0);
}

/* Each slow reader that leaves makes room for one more. The first reader that
 * waits ends its side of the connection, and so gets only a second. */
TEST_CASE(waiting_readers_take_turns_in_order_unless_their_clients_go) {
    enum { READERS = BUDGET_VALUES + 4 };
    struct node *node = node_run_with_values(READERS);
    FILE *readers[READERS];

    readers_fill_memory(node, readers, READERS);
    shutdown(fileno(readers[BUDGET_VALUES]), SHUT_WR);
    assert_false(http_has_input(readers[BUDGET_VALUES], 300));
    pass_time(1);
    expect_no_buffers(readers[BUDGET_VALUES]);

    for (int next = BUDGET_VALUES + 1; next < READERS; next++) {
        for (int i = next; i < READERS; i++)
            assert_false(http_has_input(readers[i], 50));
        fclose(readers[next - BUDGET_VALUES - 1]);
        assert_true(http_has_input(readers[next], PATIENCE_MS));
    }
    expect_noise(http_receive(readers[READERS - 1], false), VALUE_MAX);
    for (int i = READERS - BUDGET_VALUES - 1; i < READERS; i++)
        fclose(readers[i]);
}

/* The readers take all the memory for downloads, and more wait for it. */
TEST_CASE(slow_readers_leave_uploads_their_whole_budget) {
    enum { READERS = BUDGET_VALUES + 3 };
    struct node *node = node_run_with_values(READERS);
    FILE *uploads[25], *readers[READERS];

    readers_fill_memory(node, readers, READERS);
    uploads_begin(node, uploads, COUNT(uploads));
    assert_int_equal(upload(node, "PUT /other", MIB), 200);
    transfer_finish(uploads[0], UPLOAD);

    clients_close(uploads + 1, COUNT(uploads) - 1);
    clients_close(readers, READERS);
}

/* Each range is more than the buffers of a socket hold. */
TEST_CASE(slow_ranges_and_slow_uploads_together_hold_up_nobody) {
    enum { RANGES = 25 };
    struct node *node = node_run_with_values(RANGES);
    FILE *uploads[10], *ranges[RANGES];

    for (int i = 0; i < RANGES; i++)
        ranges[i] = download_begin(node, text("/large%d", i),
                                   "Range: bytes=0-9999999\r\n");
    uploads_begin(node, uploads, COUNT(uploads));
    assert_int_equal(upload(node, "PUT /other", MIB), 200);
    expect_noise(http(node, "GET /other", "", nullptr), MIB);

    clients_close(uploads, COUNT(uploads));
    clients_close(ranges, RANGES);
}

/* The uploads take all their memory, and more wait for it. */
TEST_CASE(slow_uploads_leave_readers_their_whole_budget) {
    struct node *node = node_run_with_values(BUDGET_VALUES);
    FILE *uploads[48], *readers[BUDGET_VALUES];

    uploads_begin(node, uploads, COUNT(uploads));
    readers_fill_memory(node, readers, BUDGET_VALUES);
    assert_int_equal((size_t)node_metric(node, "buffer_bytes") / VALUE_MAX,
                     2 * BUDGET_VALUES);
    transfer_finish(uploads[0], UPLOAD);
    transfer_finish(readers[0], DOWNLOAD);

    clients_close(uploads + 1, COUNT(uploads) - 1);
    clients_close(readers + 1, BUDGET_VALUES - 1);
}

/* The longest key and type make the largest record that such a value can have.
 * Nothing times out, so a request that needed a budget would wait for ever. */
TEST_CASE(value_of_64_kib_passes_while_the_budgets_are_used_up) {
    struct node *node = node_run_with_values(BUDGET_VALUES);
    const char *value = repeated('v', 64 * KIB);
    char *key = text("/%s", repeated('k', 1024));
    char *type = text("Content-Type: a/%s\r\n", repeated('b', 253));
    FILE *uploads[BUDGET_VALUES], *readers[BUDGET_VALUES];

    readers_fill_memory(node, readers, BUDGET_VALUES);
    uploads_begin(node, uploads, COUNT(uploads));

    http_expect(node, text("PUT %s", key), type, value, 200);
    FILE *chunked = http_start(node, text("PUT %s", key),
                               text("%s" CHUNKED, type), nullptr);
    http_print(chunked, "10000\r\n");
    assert_true(http_write(chunked, value, 64 * KIB));
    http_print(chunked, "\r\n0\r\n\r\n");
    assert_int_equal(http_finish(chunked).status, 200);
    expect_read(node, key, value);

    for (size_t i = 0; i < COUNT(uploads); i++)
        fclose(uploads[i]);
    for (int i = 0; i < BUDGET_VALUES; i++)
        fclose(readers[i]);
}

/* The readers want more memory than downloads may have. Whenever one has got
 * its value, it asks again, so none of that gets free. The upload must get
 * through meanwhile, even beside the write of a value that is almost large. */
TEST_CASE(clients_that_keep_reading_do_not_lock_uploads_out) {
    enum { TURNS_MAX = 10, READERS = BUDGET_VALUES + TURNS_MAX };
    struct node *node = node_run_with_values(READERS);
    FILE *readers[READERS];

    node_fault(node, "hanging-sync", true);
    http_start(node, "PUT /mid", "", repeated('v', 67400));
    WAIT_UNTIL(node_metric(node, "keys") == READERS + 1);
    readers_fill_memory(node, readers, READERS);
    FILE *writer = http_start(node, "PUT /key", "", repeated('v', 300000));
    for (int i = 0; node_metric(node, "keys") < READERS + 2; i++) {
        EXPECT(i < TURNS_MAX, "the upload is still waiting");
        expect_noise(http_receive(readers[i], false), VALUE_MAX);
        http_send(readers[i], text("GET /large%d", i), "", nullptr, 0);
    }
    node_fault(node, "hanging-sync", false);
    assert_int_equal(http_finish(writer).status, 200);
    for (int i = 0; i < READERS; i++)
        fclose(readers[i]);
}

/* Four uploads keep the disk busy, so the other two wait for their turns. */
TEST_CASE(waiting_upload_gets_503_if_its_client_goes_or_the_node_stops) {
    struct node *node = node_run_without_timeouts("");
    const char *value = repeated('v', VALUE_MAX);
    FILE *writers[4];

    node_fault(node, "hanging-sync", true);
    for (size_t i = 0; i < COUNT(writers); i++)
        writers[i] = http_start(node, text("PUT /%zu", i), "", value);
    WAIT_UNTIL(node_metric(node, "keys") == 4);
    FILE *abandoned = http_start(node, "PUT /refused", "", value);
    FILE *patient = http_start(node, "PUT /refused", "", value);

    shutdown(fileno(abandoned), SHUT_WR);
    assert_int_equal(http_finish(abandoned).status, 503);
    assert_false(http_has_input(patient, 300));
    kill(node->pid, SIGTERM);
    assert_int_equal(http_finish(patient).status, 503);

    node_fault(node, "hanging-sync", false);
    for (size_t i = 0; i < COUNT(writers); i++)
        assert_int_equal(http_finish(writers[i]).status, 200);
    expect_exit(node, 0, "stopped");
    node_start(node);
    expect_read(node, "/refused", nullptr);
}

/* Let four of the largest values wait for a disk that hangs. Any further large
 * write then has to wait for its turn. */
static void write_budget_fill(const struct node *node) {
    double keys = node_metric(node, "keys");

    node_fault(node, "hanging-sync", true);
    for (int i = 0; i < 4; i++)
        http_start(node, text("PUT /filler%d", i), "",
                   repeated('v', VALUE_MAX));
    WAIT_UNTIL(node_metric(node, "keys") == keys + 4);
}

/* Send a request, and return once the node has read all of it. */
static void upload_deliver(const struct node *node, FILE *client,
                           const char *line, const char *body) {
    size_t read_bytes = node_statistic(node, "io", "rchar:");

    assert_true(http_send(client, line, "", body, strlen(body)));
    WAIT_UNTIL(node_statistic(node, "io", "rchar:") >
               read_bytes + strlen(body));
    http_expect(node, "GET /_health", "", nullptr, 200);
}

/* Return an export with one large value under a key. It comes from a node of
 * its own. A delete in the node under test would begin a compaction, and the
 * loop waits for the last sync of that, which the test may have made hang. */
static char *export_of(const char *key, size_t len) {
    struct node *source = node_new("source");

    node_start(source);
    put(source, key, repeated('v', len));
    char *file = http(source, "GET /_export", "", nullptr).body;
    node_kill(source);
    return file;
}

/* The clients connect in one order, and upload in the opposite one. Only four
 * get a turn at a time, and a version tells when. One of them is an import. */
TEST_CASE(uploads_and_imports_get_their_turns_by_age) {
    enum { CLIENTS = 12, IMPORTER = 5, TIME_DIGITS = 16 };
    struct node *node = node_run_without_timeouts("");
    char *file = export_of(text("/%d", IMPORTER), VALUE_MAX);
    char *value = repeated('v', VALUE_MAX);
    FILE *clients[CLIENTS];

    for (int i = CLIENTS - 1; i >= 0; i--)
        clients[i] = http_connect(node);
    write_budget_fill(node);
    for (int i = 0; i < CLIENTS; i++) {
        if (i == IMPORTER)
            upload_deliver(node, clients[i], "PUT /_import", file);
        else
            upload_deliver(node, clients[i], text("PUT /%d", i), value);
    }
    node_fault(node, "hanging-sync", false);

    const char *earlier = "";
    for (int i = 0; i < CLIENTS; i++) {
        assert_int_equal(http_finish(clients[i]).status, 200);
        struct response head =
            http_expect(node, text("HEAD /%d", i), "", nullptr, 200);
        const char *version = response_header(head, "ETag") + strlen("\"");

        EXPECT(strncmp(earlier, version, TIME_DIGITS) <= 0,
               "client %d has overtaken another", i);
        earlier = version;
    }
}

/* The clock jumps, so the writes that fill the budget fail only afterwards. */
TEST_CASE(import_gets_504_once_it_has_waited_for_a_turn_for_a_minute) {
    struct node *node = node_run_without_timeouts("");
    char *file = export_of("/key", MIB);
    FILE *importer = http_connect(node);

    write_budget_fill(node);
    upload_deliver(node, importer, "PUT /_import", file);
    MUST("printf %%61s >>time-passed");
    struct response response = http_finish(importer);
    assert_int_equal(response.status, 504);
    assert_string_equal(response.body,
                        "imported 0 keys, and stopped: " NO_BUFFERS);
}

/* Send values to a disk that hangs for so many seconds, and return how many of
 * them have got their turns at once. Those must end with the status. */
static int slow_writes_admitted(const struct node *node, int count,
                                size_t bytes, int seconds, int status) {
    static int key;
    const char *value = repeated('v', bytes);
    double keys = node_metric(node, "keys");
    FILE *writers[count];

    node_fault(node, "hanging-sync", true);
    for (int i = 0; i < count; i++) {
        writers[i] = http_connect(node);
        upload_deliver(node, writers[i], text("PUT /%d", key++), value);
    }
    int admitted = (int)(node_metric(node, "keys") - keys);
    pass_time(seconds);
    node_fault(node, "hanging-sync", false);
    for (int i = 0; i < count; i++)
        assert_int_equal(http_finish(writers[i]).status, status);
    return admitted;
}

TEST_CASE(writes_that_time_out_shrink_their_budget_for_a_few_seconds) {
    struct node *node = node_run_without_timeouts("");

    assert_int_equal(slow_writes_admitted(node, 4, VALUE_MAX, 5, 504), 4);
    assert_int_equal(slow_writes_admitted(node, 4, VALUE_MAX, 0, 200), 2);
    assert_int_equal(slow_writes_admitted(node, 4, VALUE_MAX, 0, 200), 3);
    pass_time(5);
    assert_int_equal(slow_writes_admitted(node, 4, VALUE_MAX, 0, 200), 4);
}

/* A smaller budget would not make such a disk any faster. */
TEST_CASE(writes_that_are_slow_but_in_time_keep_their_budget) {
    struct node *node = node_run_without_timeouts("");

    for (int i = 0; i < 2; i++)
        assert_int_equal(slow_writes_admitted(node, 4, VALUE_MAX, 2, 200), 4);
    for (int i = 0; i < 2; i++)
        assert_int_equal(slow_writes_admitted(node, 450, 64 * KIB, 2, 200),
                         450);
}

/* Until it has ended, each of these uploads needs room for 16 MiB. */
TEST_CASE(chunked_upload_counts_with_its_real_size_once_it_has_ended) {
    constexpr int CLIENTS = 100;
    constexpr size_t BYTES = 70 * KIB;
    struct node *node = node_run_without_timeouts("");
    FILE *clients[CLIENTS];

    node_fault(node, "hanging-sync", true);
    for (int i = 0; i < CLIENTS; i++) {
        clients[i] = http_start(node, text("PUT /%d", i), CHUNKED, nullptr);
        http_print(clients[i], text("%zx\r\n", BYTES));
        http_write(clients[i], noise, BYTES);
        http_print(clients[i], "\r\n0\r\n\r\n");
        WAIT_UNTIL(node_metric(node, "keys") == i + 1);
    }
    assert_in_range(node_metric(node, "buffer_bytes"), CLIENTS * BYTES,
                    CLIENTS * (BYTES + KIB));

    node_fault(node, "hanging-sync", false);
    for (int i = 0; i < CLIENTS; i++) {
        assert_int_equal(http_finish(clients[i]).status, 200);
        expect_noise(http(node, text("GET /%d", i), "", nullptr), BYTES);
    }
}

/* The fillers use up the budget of small writes. */
TEST_CASE(small_write_leaves_the_queue_in_time_but_an_import_stays) {
    constexpr int FILLERS = 512;
    struct node *node = node_run_without_timeouts("");
    const char *value = repeated('v', 64 * KIB);
    char *file = export_of("/imported", 100);
    FILE *importer = http_connect(node), *writer = http_connect(node);
    FILE *fillers[FILLERS];

    node_fault(node, "hanging-sync", true);
    for (int i = 0; i < FILLERS; i++)
        fillers[i] = http_start(node, text("PUT /%d", i), "", value);
    WAIT_UNTIL(node_metric(node, "keys") == FILLERS);
    upload_deliver(node, importer, "PUT /_import", file);
    upload_deliver(node, writer, "PUT /refused", value);

    pass_time(3);
    struct response refusal = http_finish(writer);
    assert_int_equal(refusal.status, 503);
    assert_string_equal(response_header(refusal, "Retry-After"), "1");
    assert_non_null(strstr(refusal.body, "turn"));
    node_fault(node, "hanging-sync", false);
    assert_int_equal(http_finish(importer).status, 200);
    for (int i = 0; i < FILLERS; i++)
        assert_int_equal(http_finish(fillers[i]).status, 200);
    expect_read(node, "/refused", nullptr);
}

/* The first four values take the node 64 MiB ahead of its disk. */
TEST_CASE(
    sync_second_makes_writes_but_no_reads_wait_for_a_disk_that_is_behind) {
    struct node *node = node_run_without_timeouts("-sync second");

    node_fault(node, "hanging-sync", true);
    for (int i = 0; i < 4; i++)
        assert_int_equal(upload(node, text("PUT /%d", i), VALUE_MAX), 200);
    FILE *writer = http_start(node, "PUT /key", "", "1");
    assert_false(http_has_input(writer, 500));
    expect_noise(http(node, "GET /3", "", nullptr), VALUE_MAX);
    expect_read(node, "/key", "1");

    node_fault(node, "hanging-sync", false);
    assert_int_equal(http_finish(writer).status, 200);
}

/* The slow uploads take all the memory for uploads. More clients give up behind
 * them than the node has descriptors. */
TEST_CASE(uploads_that_are_abandoned_while_they_wait_are_dropped) {
    struct node *node = node_new("a");
    FILE *uploads[40];

    node->prefix = "sh -c 'ulimit -n 512 && exec \"$@\"' sh";
    node_fault(node, "stopped-clock", true);
    node_start(node);
    uploads_begin(node, uploads, COUNT(uploads));
    for (int i = 0; i < 600; i++) {
        fclose(upload_begin(node, UPLOAD));
        expect_read(node, "/absent", nullptr);
    }
    for (size_t i = 0; i < COUNT(uploads); i++)
        fclose(uploads[i]);
}

/* The last upload has sent more than the node reads while it waits. So the node
 * could not see that its client has gone. */
TEST_CASE(upload_gets_503_once_it_has_waited_for_a_minute) {
    struct node *node = node_run_without_timeouts("");
    FILE *uploads[BUDGET_VALUES];

    uploads_begin(node, uploads, COUNT(uploads));
    FILE *last = http_start(node, "PUT /last", "", repeated('v', 100 * KIB));
    for (int round = 0; round < 2; round++) {
        assert_false(http_has_input(last, 300));
        for (size_t i = 0; i < COUNT(uploads); i++)
            http_write(uploads[i], "v", 1);
        http_expect(node, "GET /_health", "", nullptr, 200);
        pass_time(35);
    }
    expect_no_buffers(last);

    for (size_t i = 0; i < COUNT(uploads); i++)
        fclose(uploads[i]);
    WAIT_UNTIL(node_metric(node, "buffer_bytes") == 0);
    expect_read(node, "/last", nullptr);
}

/* These values are not large, but their buffers are. */
TEST_CASE(slow_uploads_of_almost_large_values_hold_up_no_read) {
    struct node *node = node_run("");
    FILE *uploads[800];

    assert_int_equal(upload(node, "PUT /large", MIB), 200);
    for (size_t i = 0; i < COUNT(uploads); i++)
        uploads[i] =
            http_start(node, "PUT /key", "Content-Length: 67400\r\n", nullptr);
    assert_int_equal(node_metric(node, "buffer_bytes"), 0);
    expect_noise(http(node, "GET /large", "", nullptr), MIB);
    for (size_t i = 0; i < COUNT(uploads); i++)
        fclose(uploads[i]);
}

/* ---- Slow disks, and crowds */

TEST_CASE(write_that_cannot_be_synced_fails_after_five_seconds) {
    struct node *node = node_run("");

    node_fault(node, "hanging-sync", true);
    int64_t sent_at = now_ms();
    struct response failure = http(node, "PUT /key", "", "1");
    assert_in_range(now_ms() - sent_at, 4900, 8000);
    assert_in_range(failure.status, 503, 504);
    assert_true(is_one_line(failure.body));

    /* Only 504 leaves open whether the write has been applied. */
    node_fault(node, "hanging-sync", false);
    node_restart(node);
    if (failure.status == 503)
        expect_read(node, "/key", nullptr);
}

/* There are more reads than the table of operations has places. */
TEST_CASE(slow_write_gets_its_response_after_many_other_requests) {
    struct node *node = node_run_without_timeouts("");
    FILE *reader = http_connect(node);

    node_fault(node, "hanging-sync", true);
    FILE *writer = http_start(node, "PUT /key", "", "1");
    for (int i = 0; i < 33000; i++) {
        http_send(reader, "GET /absent", "", nullptr, 0);
        assert_int_equal(http_receive(reader, false).status, 404);
    }
    node_fault(node, "hanging-sync", false);
    assert_int_equal(http_finish(writer).status, 200);
}

/* If the node appended all writes of a flood, a slow disk would be busy with
 * them long after their clients have given up. */
TEST_CASE(flood_of_small_writes_leaves_a_bounded_backlog) {
    struct node *node = node_run_without_timeouts("");
    char *value = repeated('v', 65536);
    FILE *writers[700];

    node_fault(node, "hanging-sync", true);
    for (size_t i = 0; i < COUNT(writers); i++)
        writers[i] = http_start(node, text("PUT /%zu", i), "", value);
    WAIT_UNTIL(node_metric(node, "log_bytes") >= 31 * MIB);
    sleep_ms(300);
    assert_true(node_metric(node, "log_bytes") < 33 * MIB);

    /* The other writes have their turn as soon as the disk works again. */
    node_fault(node, "hanging-sync", false);
    for (size_t i = 0; i < COUNT(writers); i++)
        assert_int_equal(http_finish(writers[i]).status, 200);
}

/* The clients beyond the limit may have to wait or be turned away, but must not
 * take the descriptors that the node needs to compact a log. */
TEST_CASE(too_many_clients_do_no_harm) {
    struct node *node = node_new("a");
    FILE *clients[600];

    node->prefix = "sh -c 'ulimit -n 512 && exec \"$@\"' sh";
    node_start(node);
    FILE *early = http_connect(node);
    http_send(early, "PUT /key", "", noise, VALUE_MAX);
    assert_int_equal(http_receive(early, false).status, 200);
    for (size_t i = 0; i < COUNT(clients); i++)
        clients[i] = http_start(node, text("PUT /%zu", i), "", "1");
    assert_int_equal(http_receive(clients[0], false).status, 200);
    WAIT_UNTIL(http_status(node, "GET /_health", nullptr) == 200);
    http_send(early, "DELETE /key", "", nullptr, 0);

    /* Only a compaction can take the deleted value out of its log. */
    WAIT_UNTIL(shell("[ $(cat a/*.data | wc -c) -lt %zu ]", 9 * MIB) == 0);

    for (size_t i = 0; i < COUNT(clients); i++)
        fclose(clients[i]);
    WAIT_UNTIL(http_status(node, "GET /0", nullptr) == 200);
}

/* Watch a node for a moment, and return whether it has hardly run. */
static bool is_resting(const struct node *node) {
    enum { WATCH_MS = 500, BUSY_NS = 25000000 };
    size_t before_ns = node_statistic(node, "schedstat", "");

    sleep_ms(WATCH_MS);
    return node_statistic(node, "schedstat", "") - before_ns < BUSY_NS;
}

/* The node must count the descriptors that its parent has left open, although
 * lower ones are free. Otherwise the clients take all that are left. */
TEST_CASE(node_that_inherits_descriptors_takes_fewer_clients) {
    struct node *node = node_new("a");
    FILE *clients[1000];

    test_needs("bash");
    struct rlimit usual = file_limit_raise(2 * COUNT(clients));
    node->prefix = "bash -c 'ulimit -n 1024; for fd in {300..799};"
                   " do eval \"exec $fd</dev/null\"; done; exec \"$@\"' bash";
    node_start(node);
    FILE *early = http_connect(node);
    http_send(early, "PUT /key", "", noise, VALUE_MAX);
    assert_int_equal(http_receive(early, false).status, 200);
    for (size_t i = 0; i < COUNT(clients); i++)
        clients[i] = http_connect(node);
    WAIT_UNTIL(is_resting(node));
    assert_int_equal(http_status(node, "GET /key", nullptr), 503);

    http_send(early, "DELETE /key", "", nullptr, 0);
    assert_int_equal(http_receive(early, false).status, 200);
    WAIT_UNTIL(shell("[ $(cat a/*.data | wc -c) -lt %zu ]", 9 * MIB) == 0);
    for (size_t i = 0; i < COUNT(clients); i++)
        fclose(clients[i]);
    WAIT_UNTIL(http_status(node, "GET /key", nullptr) == 404);
    setrlimit(RLIMIT_NOFILE, &usual);
}

/* Each round adds a silent client, so one of the late requests comes just when
 * the node has to close surplus connections. */
TEST_CASE(newest_surplus_client_gets_503_although_its_request_is_late) {
    struct node *node = node_new("a");
    FILE *clients[500], *silent[40];

    node->prefix = "sh -c 'ulimit -n 512 && exec \"$@\"' sh";
    node_fault(node, "stopped-clock", true);
    node_start(node);
    for (size_t i = 0; i < COUNT(clients); i++)
        clients[i] = http_connect(node);
    WAIT_UNTIL(http_status(node, "GET /key", nullptr) == 503);
    for (size_t i = 0; i < COUNT(silent); i++) {
        sleep_ms(20); /* The node frees the last round's late client. */
        silent[i] = http_connect(node);
        FILE *late = http_connect(node);
        sleep_ms(20);
        http_send(late, "GET /key", "", nullptr, 0);
        assert_int_equal(http_finish(late).status, 503);
    }
    clients_close(silent, COUNT(silent));
    clients_close(clients, COUNT(clients));
}

/* The node could open more files, but poll() would not take them. */
TEST_CASE(node_takes_about_ten_thousand_connections) {
    enum { PROMISED = 10000, CLIENTS = 10500, FILES = 11000 };
    static FILE *clients[CLIENTS];
    struct rlimit usual = file_limit_raise(FILES);

    struct node *node = node_run_without_timeouts("");
    for (int i = 0; i < CLIENTS; i++)
        clients[i] = http_connect(node);
    http_send(clients[PROMISED - 1], "PUT /key", "", "1", 1);
    assert_int_equal(http_receive(clients[PROMISED - 1], false).status, 200);
    WAIT_UNTIL(http_status(node, "GET /key", nullptr) == 503);

    for (int i = CLIENTS - 1; i >= 0; i--)
        fclose(clients[i]);
    WAIT_UNTIL(http_status(node, "GET /key", nullptr) == 200);
    setrlimit(RLIMIT_NOFILE, &usual);
}

/* Three chunks make a buffer large, although their sum is not. If so many
 * uploads held that memory while they waited for more, none would ever end. */
TEST_CASE(chunked_uploads_do_not_wait_for_each_other_forever) {
    struct node *node = node_run("");
    char *chunk = text("8000\r\n%s\r\n", repeated('v', 0x8000));
    FILE *uploads[600];

    for (size_t i = 0; i < COUNT(uploads); i++)
        uploads[i] = http_start(node, "PUT /key", CHUNKED, nullptr);
    for (int round = 0; round < 5; round++) {
        for (size_t i = 0; i < COUNT(uploads); i++)
            http_print(uploads[i], chunk);
        http_expect(node, "GET /_health", "", nullptr, 200);
    }

    /* Each upload ends too early, which the node sees when its turn comes. */
    for (size_t i = 0; i < COUNT(uploads); i++)
        shutdown(fileno(uploads[i]), SHUT_WR);
    for (size_t i = 0; i < COUNT(uploads); i++) {
        http_has_input(uploads[i], 4 * PATIENCE_MS);
        assert_int_equal(http_finish(uploads[i]).status, 400);
    }
}
