/*
 * formats.c - Fixed examples of the files, an export and the messages.
 *
 * Any version 6.x must read the directories of version 6.0, and work beside the
 * release before it. So if one of these tests fails, change the server and not
 * the example. Node a is real, and the test plays node b. placement.c pins the
 * hash, and migration.c the directories of version 5.
 */
#include "../support/harness.h"

#include <fnmatch.h>
#include <sys/socket.h>
#include <time.h>

#define HEADER "estoraje 6 03 5be07755 000002 shut 00000000011d 8f98d0d3\n"
#define VALUE                                                       \
    "16b54caa 00000055 00060a0b0c0d0e01-a1a2a3a4a5a6a7a8 00000000 " \
    "a%2021 text/plain\nhello\n"
#define TOMBSTONE                                                   \
    "24cabafa 00000044 00060a0b0c0d0e02-a1a2a3a4a5a6a7a8 00000001 " \
    "y142 \n\n"
#define EXPIRING                                                    \
    "15b38671 0000004b 00060a0b0c0d0e03-a1a2a3a4a5a6a7a8 f4865700 " \
    "x \nuntil 2100\n"
#define LOG HEADER VALUE TOMBSTONE EXPIRING

/* An export has the same records, in any order, but no tombstone. */
#define EXPORT(records) \
    "estoraje export 1\n" records "end of the export: 2 keys, sum 2c68d31b\n"

/* These are the lines of KEYS for EXPIRING and TOMBSTONE. */
#define LISTED                                         \
    "x 00060a0b0c0d0e03-a1a2a3a4a5a6a7a8 f4865700 a\n" \
    "y142 00060a0b0c0d0e02-a1a2a3a4a5a6a7a8 1 0\n"

/* A PONG has the live bytes of each log. */
#define LOG_SIZES \
    "0 0 0 e4 0 0 0 0 0 0 0 0 0 0 0 0 0 0 0 0 0 0 0 0 0 0 0 0 0 0 0 0 "

/* The version and the size of VALUE, as a message has them. */
#define VERSION "00060a0b0c0d0e01 a1a2a3a4a5a6a7a8"
#define SIZE    "0000000000000055"

/* The record of a large value has this first line, and then LARGE_LEN times v.
 * Its HAVE has that line as its body. */
#define LARGE_LINE                                                  \
    "52807369 0004942f 00060a0b0c0d0e01-a1a2a3a4a5a6a7a8 f4865700 " \
    "large text/plain\n"
constexpr int LARGE_LEN = 300000;
#define LARGE_SIZE "000000000004942f"

static struct node *a, *b;

static char *large_record(void) {
    return text(LARGE_LINE "%s\n", repeated('v', LARGE_LEN));
}

static char *view_text(int epoch, const char *more_nodes) {
    char *lines = text(
        "estoraje 5 cluster 1122334455667788 epoch %d\n"
        "0 a 127.0.0.1 %d 0aaaaaaaaaaaaaaa Ready lost 00000000 in 0 done 0\n"
        "1 b 127.0.0.1 %d 0bbbbbbbbbbbbbbb Ready lost 00000000 in 0 done 0\n%s",
        epoch, a->port, b->port, more_nodes);

    for (int p = 0; p < 32; p++)
        lines = text("%spartition %02d old 00000003 new 00000003\n", lines, p);
    return text("%schecksum %08x\n", lines, checksum(lines));
}

/* Return a message, with the checksum of its first line in front. */
static char *sealed(const char *message) {
    char *line = text("%.*s", (int)strcspn(message, "\n") + 1, message);

    return text("%08x %s", checksum(line), message);
}

/* Return the end of a message whose body is not a record, from its size on. */
static char *with_body(const char *key, const char *body) {
    int digits = strlen(body) < 16 ? 1 : 16;

    return text("%0*zx %016x %s\n%s", digits, strlen(body), checksum(body), key,
                body);
}

static char *view_message(const char *sender, const char *view) {
    return text("VIEW 0 0 0 0 0 0 0 0 0 %s", with_body(sender, view));
}

/* Give node a the directory of a member, with empty logs. etcd is down. */
static void member_create(void) {
    a = node_new("a");
    b = node_new("b");
    a->flags = text("-etcd http://127.0.0.1:%d", port_reserve());
    MUST("mkdir a && printf '0aaaaaaaaaaaaaaa a' >a/id");
    MUST("printf '%s' >a/view", view_text(12, ""));
    for (int p = 0; p < 32; p++) {
        char *line =
            text("estoraje 6 %02d 5be07755 000002 shut %012x ", p, 0x39);
        char *header = text("%s%08x\n", line, checksum(line));

        file_write(text("a/%02d.data", p), header, strlen(header));
    }
}

static char *wall_time(void) {
    return text("%016llx", (unsigned long long)time(nullptr) * 1000000);
}

#define SEND(link, ...) assert_true(http_print(link, sealed(text(__VA_ARGS__))))

/* In a pattern, this matches an id or a time. */
#define ANY "????????????????"

#define PING "PING 0 0 0 0 0 0 0 0 0 0 0 \n"

/* Expect bytes that match the pattern, and return them. */
static char *receive_bytes(FILE *link, const char *pattern) {
    char *got = repeated('\0', strlen(pattern));
    size_t len = fread(got, 1, strlen(pattern), link);

    EXPECT(len > 0 && fnmatch(pattern, got, 0) == 0,
           "expected:\n%sbut got:\n%s", pattern, got);
    return got;
}

/* Expect a message and its checksum. Return the id that follows the verb. */
static char *receive(FILE *link, const char *pattern) {
    char *got = receive_bytes(link, text("???????? %s", pattern));
    char *message = strchr(got, ' ') + 1;

    assert_string_equal(got, sealed(message));
    return text("%.*s", (int)strlen(ANY), strchr(message, ' ') + 1);
}

/* ---- Node a as a replica */

static FILE *member_dial(const char *view) {
    FILE *link = http_connect(a);

    http_print(link, "NODE 0aaaaaaaaaaaaaaa\r\n");
    SEND(link, "%s", view_message("b", view));
    receive(link, view_message("a", view));
    return link;
}

static FILE *member_start_and_dial(const char *view) {
    node_spawn(a);
    WAIT_UNTIL(is_listening(a));
    return member_dial(view);
}

TEST_CASE(replica_reads_a_fixed_directory_and_gives_fixed_replies) {
    member_create();
    file_write("a/03.data", LOG, strlen(LOG));
    MUST("echo 000000000000000c >a/generation");
    FILE *link = member_start_and_dial(view_text(12, ""));

    SEND(link, PING);
    receive(link,
            text("PONG 0 " ANY " 0 0 0 0 0 0 c %s", with_body("", LOG_SIZES)));
    SEND(link, "QUERY 1 %s 1 0 0 0 0 0 0 0 0 a%%2021\n", wall_time());
    receive(link, "HAVE 1 0 0 0 " VERSION " " SIZE " 0 0 0 0 a%2021\n");
    SEND(link, "FETCH 2 %s 1 0 0 0 " SIZE " 0 0 0 0 a%%2021\n", wall_time());
    receive(link, "RECORD 2 0 0 0 0 0 " SIZE " 0 0 " SIZE " 0 a%2021\n" VALUE);

    SEND(link, "LIST 4 %s 1 0 0 0 0 8 0 %s", wall_time(),
         with_body("", "a%2021\n"));
    receive(link, text("KEYS 4 0 0 0 0 0 0 0 0 %s", with_body("", LISTED)));

    /* A standalone node shows what the records mean. */
    MUST("mkdir b && cp a/*.data b");
    node_start(b);
    expect_read(b, "/x", "until 2100");
    expect_read(b, "/y142", nullptr);
}

TEST_CASE(replica_writes_a_fixed_log) {
    const char *const records[][2] = {
        {"a%2021", VALUE}, {"y142", TOMBSTONE}, {"x", EXPIRING}};

    member_create();
    FILE *link = member_start_and_dial(view_text(12, ""));
    for (size_t i = 0; i < COUNT(records); i++) {
        const char *key = records[i][0], *record = records[i][1];

        SEND(link, "STORE 1 %s 1 0 0 0 %016zx 0 0 %016zx 0 %s\n%s", wall_time(),
             strlen(record), strlen(record), key, record);
        receive(link,
                text("HAVE 1 0 0 0 " ANY " " ANY " " ANY " 0 0 0 0 %s\n", key));
    }
    node_stop(a);

    /* Each process chooses a salt of its own. */
    char *log = file_read("a/03.data", nullptr);
    char *line = text("estoraje 6 03 %.8s 000002 shut 00000000011d ",
                      log + strlen("estoraje 6 03 "));
    assert_string_equal(log, text("%s%08x\n%s", line, checksum(line),
                                  VALUE TOMBSTONE EXPIRING));
    assert_string_equal(file_read("a/id", nullptr), "0aaaaaaaaaaaaaaa a");
}

/* The line is the same after a STORE, and after the node has read its log. */
TEST_CASE(replica_sends_the_first_line_of_a_large_record_with_its_have) {
    const char *have = "HAVE 1 0 0 0 " VERSION " " LARGE_SIZE " 0 0 "
                       "000000000000004e 0000000001936bf2 large\n" LARGE_LINE;

    member_create();
    FILE *link = member_start_and_dial(view_text(12, ""));
    SEND(link,
         "STORE 1 %s 1 0 0 0 " LARGE_SIZE " 0 0 " LARGE_SIZE " 0 large\n%s",
         wall_time(), large_record());
    receive(link, have);

    node_stop(a);
    link = member_start_and_dial(view_text(12, ""));
    SEND(link, "QUERY 1 %s 1 0 0 0 0 0 0 0 0 large\n", wall_time());
    receive(link, have);
}

TEST_CASE(node_saves_a_fixed_view) {
    member_create();
    char *view = view_text(
        13,
        "2 c ::1 1 0ccccccccccccccc Joining lost 00000000 in 0 done 0\n"
        "31 d ::1 2 0ddddddddddddddd Leaving lost 8000000a in 11 done 10\n");

    member_start_and_dial(view);
    assert_string_equal(file_read("a/view", nullptr), view);
}

/* A node must hang up at any flipped bit, and act on nothing. Its stopped clock
 * shows that it does not just time out, waiting for a body of the wrong size.
 * The PING ends a line whose own newline is damaged. */
TEST_CASE(each_flipped_bit_in_a_message_ends_the_connection) {
    char *messages[] = {
        sealed(text("STORE 1 %s 1 0 0 0 55 0 0 55 0 a%%2021\n%s", wall_time(),
                    VALUE)),
        sealed(text("KEYS 3 0 0 0 0 0 0 0 0 %s", with_body("", LISTED)))};

    member_create();
    node_fault(a, "stopped-clock", true);
    char *view = view_text(12, "");
    member_start_and_dial(view);
    for (size_t i = 0; i < COUNT(messages); i++) {
        for (size_t bit = 0; bit < 8 * strlen(messages[i]); bit++) {
            char *bytes = text("%s%s", messages[i], sealed(PING));
            size_t len = strlen(bytes);
            FILE *link = member_dial(view);

            bytes[bit / 8] ^= (char)(1 << bit % 8);
            http_write(link, bytes, len);
            EXPECT(fgetc(link) == EOF && feof(link), "this passed: %s", bytes);
            fclose(link);
        }
    }
    assert_true(node_metric(a, "keys") == 0);
    assert_int_equal(node_logged(a, "damaged"), 1);
}

/* ---- Node a as a coordinator */

static FILE *link_accept(int listener) {
    int fd = accept(listener, nullptr, nullptr);

    assert_true(fd >= 0);
    FILE *link = fdopen(fd, "r");
    receive_bytes(link, "NODE 0bbbbbbbbbbbbbbb\r\n");
    receive(link, view_message("a", view_text(12, "")));
    receive(link, PING);
    SEND(link, "%s", view_message("b", view_text(12, "")));
    SEND(link, "PONG 0 %s 0 0 0 0 0 0 0 %s", wall_time(),
         with_body("", LOG_SIZES));
    return link;
}

static FILE *lanes[2]; /* The links that node a has dialed. */

/* Wait until node a sends something, and return the link that has it. */
static FILE *lane_with_input(void) {
    WAIT_UNTIL(http_has_input(lanes[0], 0) || http_has_input(lanes[1], 0));
    return http_has_input(lanes[0], 0) ? lanes[0] : lanes[1];
}

/* Start node a, and send it a request. Return the link on which it turns to b.
 * The stopped clock keeps further pings and repairs off the links. */
static FILE *coordinator_start(const char *request, FILE **client) {
    member_create();
    int listener = port_listen(b->port);
    node_fault(a, "stopped-clock", true);
    node_spawn(a);
    lanes[0] = link_accept(listener);
    lanes[1] = link_accept(listener);

    *client = http_start(a, request, "", nullptr);
    return lane_with_input();
}

/* Node b is the only holder of VALUE. */
TEST_CASE(coordinator_sends_fixed_requests) {
    FILE *client, *link = coordinator_start("GET /%61%2021", &client);

    char *id =
        receive(link, "QUERY " ANY " " ANY " 1 0 0 0 0 0 0 0 0 a%2021\n");
    SEND(link, "HAVE %s 0 0 0 " VERSION " " SIZE " 0 0 0 0 a%%2021\n", id);
    receive(link, "FETCH " ANY " " ANY " 1 0 0 0 " SIZE " 0 0 0 0 a%2021\n");
    SEND(link, "RECORD %s 0 0 0 0 0 " SIZE " 0 0 " SIZE " 0 a%%2021\n%s", id,
         VALUE);
    assert_string_equal(http_finish(client).body, "hello");

    http_start(a, "DELETE /x", "", nullptr);
    id = receive(link, "QUERY " ANY " " ANY " 1 0 0 0 0 0 0 0 0 x\n");
    SEND(link, "HAVE %s 0 0 0 " VERSION " " SIZE " 0 0 0 0 x\n", id);
    receive(link, "STORE " ANY " " ANY " 1 0 0 0 " ANY " 0 0 " ANY " 0 x\n"
                  "???????? 00000041 " ANY "-" ANY " 00000001 x \n\n");
}

/* Expect a QUERY for the large record, and reply with this first line. */
static void large_query_answer(FILE *link, const char *line) {
    char *id = receive(link, "QUERY " ANY " " ANY " 1 0 0 0 0 0 0 0 0 large\n");

    SEND(link, "HAVE %s 0 0 0 " VERSION " " LARGE_SIZE " 0 0 %s", id,
         with_body("large", line));
}

static void large_fetch_answer(void) {
    FILE *link = lane_with_input();
    char *id = receive(link, "FETCH " ANY " " ANY " 1 0 0 0 " LARGE_SIZE
                             " 0 0 0 0 large\n");

    SEND(link,
         "RECORD %s 0 0 0 0 0 " LARGE_SIZE " 0 0 " LARGE_SIZE " 0 large\n%s",
         id, large_record());
}

static void expect_large_head(FILE *client) {
    struct response head = http_receive(client, true);

    assert_int_equal(head.status, 200);
    assert_string_equal(response_header(head, "Content-Length"), "300000");
    assert_string_equal(response_header(head, "Content-Type"), "text/plain");
    assert_string_equal(response_header(head, "ETag"),
                        "\"00060a0b0c0d0e01-a1a2a3a4a5a6a7a8\"");
    assert_string_not_equal(response_header(head, "TTL"), "");
}

/* Node b is the only holder at first, so a must write the record back to its
 * own log. */
TEST_CASE(head_fetches_a_large_record_to_write_it_back) {
    FILE *client, *link = coordinator_start("HEAD /large", &client);

    large_query_answer(link, LARGE_LINE);
    large_fetch_answer();
    expect_large_head(client);
    assert_true(node_stores(a, "large text/plain"));
}

/* An empty RECORD says that the key has got a larger record since the HAVE. The
 * second FETCH allows for the largest one, so the value cannot outgrow it. */
TEST_CASE(fetch_that_a_value_has_outgrown_is_repeated_with_room_for_any) {
    FILE *client, *link = coordinator_start("GET /large", &client);

    large_query_answer(link, LARGE_LINE);
    FILE *large_lane = lane_with_input();
    char *id = receive(large_lane, "FETCH " ANY " " ANY " 1 0 0 0 " LARGE_SIZE
                                   " 0 0 0 0 large\n");
    SEND(large_lane, "RECORD %s 0 0 0 0 0 " LARGE_SIZE " 0 0 0 0 large\n", id);

    large_query_answer(link, LARGE_LINE);
    id = receive(large_lane, "FETCH " ANY " " ANY
                             " 1 0 0 0 0000000001000800 0 0 0 0 large\n");
    SEND(large_lane,
         "RECORD %s 0 0 0 0 0 1000800 0 0 " LARGE_SIZE " 0 large\n%s", id,
         large_record());
    struct response response = http_finish(client);
    assert_int_equal(response.status, 200);
    assert_int_equal(response.len, 300000);
}

/* Without the write-back, a later read could return an older value again. */
TEST_CASE(read_of_an_expired_large_record_writes_it_back) {
    FILE *client, *link = coordinator_start("GET /large", &client);
    char *line = text("%s", LARGE_LINE);

    *strstr(line, "f4865700") = '1'; /* This is a day in 1980. */
    large_query_answer(link, line);
    receive(lane_with_input(),
            "FETCH " ANY " " ANY " 1 0 0 0 " LARGE_SIZE " 0 0 0 0 large\n");
    assert_false(http_has_input(client, 0));
}

/* Expect a LIST for all partitions, and return its id. */
static char *receive_list(FILE *link, const char *after) {
    return receive(link,
                   text("LIST " ANY " " ANY " 1 0 0 0 0 00000000ffffffff 0 %s",
                        with_body("", text("%s\n", after))));
}

TEST_CASE(listing_goes_on_after_a_cut_and_breaks_off_without_a_quorum) {
    FILE *client, *link = coordinator_start("GET /?list", &client);

    SEND(link, "KEYS %s 0 0 0 0 0 0 0 0 %s", receive_list(link, ""),
         with_body("", LISTED "y142 more\n"));
    receive_list(link, "y142");
    WITHIN_MINUTES(1, node_logged(a, "broken off: cannot serve") == 1);
    assert_int_equal(http_finish(client).status, 0);
}

/* Node b sends only the first page, so a listing that went on would hold up the
 * next request on its connection for ever. */
TEST_CASE(head_of_a_listing_ends_with_its_headers) {
    FILE *client, *link = coordinator_start("HEAD /?list", &client);

    SEND(link, "KEYS %s 0 0 0 0 0 0 0 0 %s", receive_list(link, ""),
         with_body("", LISTED "y142 more\n"));
    assert_int_equal(http_receive(client, true).status, 200);
    http_send(client, "GET /_health", "", nullptr, 0);
    assert_int_equal(http_finish(client).status, 200);
}

/* In these two tests, node b's reply is late, and its record has expired on the
 * way. But a client may have renewed the key in time, on other replicas. */
TEST_CASE(read_judges_an_expiry_by_its_own_beginning) {
    FILE *client, *link = coordinator_start("GET /x", &client);

    char *id = receive(link, "QUERY " ANY " " ANY " 1 0 0 0 0 0 0 0 0 x\n");
    SEND(link, "HAVE %s 0 0 0 " VERSION " 42 0 0 0 0 x\n", id);
    receive(link, "FETCH " ANY " " ANY " 1 0 0 0 " ANY " 0 0 0 0 x\n");
    char *rest = text("00000042 00060a0b0c0d0e01-a1a2a3a4a5a6a7a8 %08x x \n1\n",
                      (unsigned)time(nullptr) + 1);
    pass_time(3);
    SEND(link, "RECORD %s 0 0 0 0 0 42 0 0 42 0 x\n%08x %s", id, checksum(rest),
         rest);

    struct response response = http_finish(client);
    assert_string_equal(response.body, "1");
    assert_string_equal(response_header(response, "TTL"), "1");
}

TEST_CASE(listing_judges_an_expiry_by_the_beginning_of_its_page) {
    FILE *client, *link = coordinator_start("GET /?list", &client);

    char *id = receive_list(link, "");
    char *line = text("x 00060a0b0c0d0e01-a1a2a3a4a5a6a7a8 %x 1\n",
                      (unsigned)time(nullptr) + 1);
    pass_time(3);
    SEND(link, "KEYS %s 0 0 0 0 0 0 0 0 %s", id, with_body("", line));
    assert_string_equal(http_finish(client).body, "x\n");
}

/* ---- The journal */

constexpr int FRAME_BYTES = 4096;

static void journal_put(long frame, const char *bytes) {
    FILE *journal = fopen("a/estoraje.journal", "r+");

    assert_non_null(journal);
    fseek(journal, frame * FRAME_BYTES, SEEK_SET);
    fputs(bytes, journal);
    fclose(journal);
}

/* The log has lost all its records. Their two commits are on the last frame of
 * a lap, and on its first. The excerpt with the serial 1 is from an earlier
 * file of the log, and would destroy the first record. */
TEST_CASE(node_replays_a_fixed_journal) {
    member_create();
    MUST("echo 'estoraje 6 03 5be07755 000002 open 000000000039 fe10fceb'"
         " >a/03.data && truncate -s 32M a/estoraje.journal");
    journal_put(0, "estoraje 6 journal 5be07755 000000003bfd 000000003bfe "
                   "134f3471\n");
    journal_put(7679, "c66128eb 0000015f 0000000000003bfd-000000005be07755 "
                      "00000000 commit \n"
                      "03 000002 000000000039 000099\n" VALUE TOMBSTONE
                      "03 000001 000000000039 000044\n" TOMBSTONE "\n");
    journal_put(1, "32ed9c13 000000af 0000000000003bfe-000000005be07755 "
                   "00000000 commit \n"
                   "03 000002 0000000000d2 00004b\n" EXPIRING "\n");
    node_spawn(a);
    WAIT_UNTIL(is_listening(a));
    assert_string_equal(output("sed 1d a/03.data"), VALUE TOMBSTONE EXPIRING);
    assert_true(node_metric(a, "keys") == 3);
}

TEST_CASE(new_store_has_a_fixed_id_and_fixed_first_lines) {
    node_run("");
    MUST("grep -Eqx '0{16} [a-z]*' a/id && test $(wc -l <a/id) = 0");
    MUST("grep -Eqx 'estoraje 6 31 [0-9a-f]{8} 000001 open 0{10}39 [0-9a-f]{8}'"
         " a/31.data");
    MUST("head -n 1 a/estoraje.journal | grep -Eqx"
         " 'estoraje 6 journal [0-9a-f]{8}( [0-9a-f]{12}){2} [0-9a-f]{8}'");
}

/* ---- Exports */

/* An old log may have a key whose path is now reserved. It is not exported. */
TEST_CASE(node_writes_and_imports_a_fixed_export) {
    const char *reserved =
        "00000047 00060a0b0c0d0e04-a1a2a3a4a5a6a7a8 00000000 _import \n\n";

    member_create();
    MUST("printf '%08x %s' >>a/07.data", checksum(reserved), reserved);
    file_write("a/03.data", LOG, strlen(LOG));
    MUST("mkdir b && cp a/*.data b");
    node_start(b);
    assert_true(node_metric(b, "keys") == 4);
    char *file = http_expect(b, "GET /_export", "", nullptr, 200).body;
    if (strcmp(file, EXPORT(EXPIRING VALUE)) != 0)
        assert_string_equal(file, EXPORT(VALUE EXPIRING));

    struct node *empty = node_new("empty");
    node_start(empty);
    http_expect(empty, "PUT /_import", "", EXPORT(VALUE EXPIRING), 200);
    assert_true(node_stores(empty, " 00000000 a%2021 text/plain"));
    assert_true(node_stores(empty, " f4865700 x "));
    expect_read(empty, "/a%2021", "hello");
    expect_read(empty, "/x", "until 2100");
}

/* Node b stays silent. The first page times out before a has given b up. */
TEST_CASE(export_tries_a_page_again_until_it_has_no_quorum) {
    FILE *client;

    coordinator_start("GET /_export", &client);
    pass_time(7);
    http_expect(a, "GET /_health", "", nullptr, 200);
    assert_false(http_has_input(client, 0));
    pass_time(10);
    assert_int_equal(http_finish(client).status, 503);
}
