/*
 * damage.c - The server and estoraje-restore each have a parser of exports.
 * Both get the same damaged files, and must take the same records.
 *
 * There is one difference. If the size of a record is too large, the server
 * skips the records that this size covers. The command can go back in its file,
 * and takes those too.
 */
#include "../support/harness.h"

constexpr int SEEDS = 150;
constexpr int RECORDS = 8;
constexpr size_t SIZE_OFFSET = sizeof "00000000";

static struct node *imported, *restored;

static void nodes_start(void) {
    imported = node_run("-sync second");
    restored = node_new("b");
    restored->flags = "-sync second";
    node_start(restored);
}

static char *record_of(const char *key_and_type, const char *value) {
    char *rest =
        text("%016d-%016d %08d %s\n%s\n", 1, 1, 0, key_and_type, value);
    char *tail = text("%08zx %s", 2 * SIZE_OFFSET + strlen(rest), rest);

    return text("%08x %s", checksum(tail), tail);
}

static char *export_of(char *const *records, int count) {
    char *file = "estoraje export 1\n";
    unsigned sum = 0;

    for (int i = 0; i < count; i++) {
        file = text("%s%s", file, records[i]);
        sum += (unsigned)strtoul(records[i], nullptr, 16);
    }
    return text("%send of the export: %d keys, sum %08x\n", file, count, sum);
}

/* Return a node's keys with their types and values, and delete them. */
static char *contents_take(const struct node *node) {
    char *keys = http(node, "GET /?list", "", nullptr).body, *contents = "";

    for (char *key; (key = strsep(&keys, "\n"))[0] != '\0';) {
        struct response got = http(node, text("GET /%s", key), "", nullptr);

        contents =
            text("%s%s %s %08x\n", contents, key,
                 response_header(got, "Content-Type"), checksum(got.body));
        put(node, text("/%s", key), nullptr);
    }
    return contents;
}

struct taken {
    char *by_server, *by_command;
};

/* Give a file to both. They must agree on whether it is intact. */
static struct taken file_offer(const char *file, size_t len) {
    FILE *connection = http_connect(imported);

    file_write("backup", file, len);
    http_send(connection, "PUT /_import", "", file, len);
    bool is_intact = http_finish(connection).status == 200;
    int code = shell("'%s/build/commands/estoraje-restore' -damaged backup "
                     "localhost:%d >restore.log 2>&1",
                     checkout, restored->port);
    char *said = file_read("restore.log", nullptr);

    assert_in_range(code, 0, 1);
    assert_int_equal(is_intact, strstr(said, "is damaged") == nullptr &&
                                    strstr(said, "not an export") == nullptr);
    return (struct taken){contents_take(imported), contents_take(restored)};
}

static void expect_same_records(const char *file, size_t len) {
    struct taken taken = file_offer(file, len);

    assert_string_equal(taken.by_command, taken.by_server);
}

static char *ordinary_export(char *records[RECORDS]) {
    for (int i = 0; i < RECORDS; i++) {
        char *value =
            random_text((size_t)(random() % (i == 3 ? 5000 : 50)), 100);

        records[i] = record_of(text("key%d %s", i, i % 2 ? "a/b" : ""), value);
    }
    return export_of(records, RECORDS);
}

/* Return true if an offset lies in the size of a record. */
static bool is_in_size(const char *file, char *records[RECORDS],
                       size_t offset) {
    for (int i = 0; i < RECORDS; i++) {
        size_t start = (size_t)(strstr(file, records[i]) - file) + SIZE_OFFSET;

        if (offset >= start && offset < start + strlen("00000000"))
            return true;
    }
    return false;
}

TEST_CASE(both_take_the_same_records_of_a_damaged_export) {
    char *records[RECORDS];

    nodes_start();
    for (unsigned seed = 1; seed <= SEEDS; seed++) {
        srandom(seed);
        char *file = ordinary_export(records);
        size_t len = strlen(file), offset = (size_t)random() % len;

        /* Most bytes are in values, but the lines are more interesting. */
        if (seed % 2 == 0)
            offset =
                (size_t)(strstr(file, records[seed / 2 % RECORDS]) - file) +
                (size_t)random() % 70;
        if (is_in_size(file, records, offset))
            continue;
        if (seed % 5 == 0)
            len = offset;
        else
            file[offset] = (char)(file[offset] ^ 1 << random() % 8);
        expect_same_records(file, len);
    }
}

TEST_CASE(both_refuse_the_records_that_no_put_could_make) {
    const char *const lines[] = {
        "a%41 ",
        "a%2f ",
        "a%7c ",
        "a| ",
        "a% ",
        "a#b ",
        "\xe9 ",
        "a%E9 ",
        "a!$ ",
        " ",
        "a",
        "_health ",
        "_nodes/a ",
        "_import ",
        "_import/ ",
        "_other ",
        "a  text/plain",
        "a text/plain ",
        "a text/\x01",
        "a a\tb",
        "a \xe9",
        "a Multipart/Form-Data; x",
        "a application/x-www-form-urlencoded",
        "a application/x-www-form-urlencoded; charset=x",
        text("%s ", repeated('k', 1024)),
        text("%s ", repeated('k', 1025)),
        text("a %s", repeated('t', 255)),
        text("a %s", repeated('t', 256))};

    nodes_start();
    for (size_t i = 0; i < COUNT(lines); i++) {
        char *records[] = {record_of(lines[i], "1"), record_of("last ", "2")};
        char *file = export_of(records, COUNT(records));

        expect_same_records(file, strlen(file));
    }
}

TEST_CASE(both_take_the_last_of_two_records_with_one_key) {
    char *records[] = {record_of("key ", "1"), record_of("key ", "2")};
    char *file = export_of(records, COUNT(records));

    nodes_start();
    expect_same_records(file, strlen(file) - 1);
}

/* The inner export is a stored backup. Its key must not pass for a real one. */
TEST_CASE(both_skip_a_damaged_value_that_is_an_export) {
    char *inner = export_of((char *[]){record_of("inner ", "1")}, 1);
    char *records[] = {record_of("first ", "1"), record_of("outer ", inner),
                       record_of("last ", "2")};
    char *file = export_of(records, COUNT(records));
    char *inner_end = strstr(file, "end of the export");

    nodes_start();
    expect_same_records(file, (size_t)(inner_end - file));
    expect_same_records(text("%s%s", file, file), 2 * strlen(file));
    inner_end[0] = 'E';
    expect_same_records(file, strlen(file));
}

TEST_CASE(command_also_takes_the_records_that_a_wrong_size_covers) {
    char *records[RECORDS];

    nodes_start();
    srandom(1);
    for (size_t digit = 3; digit < strlen("00000000"); digit++) {
        char *file = ordinary_export(records);
        char *size = strstr(file, records[2]) + SIZE_OFFSET;

        size[digit] = size[digit] == 'f' ? 'e' : 'f';
        struct taken taken = file_offer(file, strlen(file));
        assert_int_equal(occurrences(taken.by_command, "\n"), RECORDS - 1);
        for (char *line; (line = strsep(&taken.by_server, "\n")) != nullptr;)
            assert_non_null(strstr(taken.by_command, line));
    }
}
