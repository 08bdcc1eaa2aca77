/*
 * migration.c - Directories of version 5, whose logs are named NN.log.
 *
 * The first tests have fixed examples, as in formats.c. If one of them fails,
 * change the server and not the example. The others run the real old servers.
 * cluster/migration.c upgrades a cluster, and power.c cuts the power.
 */
#include "../support/harness.h"

#include "../../ring.h"

/* These records belong in partition 3. The header covers only the first. */
#define HEADER "estoraje 4 partition 03 synced 000000000000008e db8a089a\n"
#define RECORDS                                                       \
    "16b54caa 00000055 00060a0b0c0d0e01-a1a2a3a4a5a6a7a8 00000000 "   \
    "a%2021 text/plain\nhello\n"                                      \
    "24cabafa 00000044 00060a0b0c0d0e02-a1a2a3a4a5a6a7a8 00000001 "   \
    "y142 \n\n"                                                       \
    "15b38671 0000004b 00060a0b0c0d0e03-a1a2a3a4a5a6a7a8 f4865700 x " \
    "\nuntil 2100\n"
#define TORN_WRITE "7d20e6b1 00000050 00060a0b0c0d0e04-a1a2"

/* Give node a the directory of a standalone node that has crashed. Log 3 has a
 * torn write, and like log 4 it has padding. */
static void old_directory_create(void) {
    MUST("mkdir -p a/ && touch a/lock && echo 0000000000000000 >a/id");
    for (int p = 0; p < PARTITIONS; p++) {
        char *line = text("estoraje 4 partition %02d synced %016x ", p, 0x39);
        char *log = text("%s%08x\n", line, checksum(line));

        if (p == 3)
            log = HEADER RECORDS TORN_WRITE;
        file_write(text("a/%02d.log", p), log, strlen(log));
    }
    MUST("head -c 256k /dev/zero | tee -a a/03.log >>a/04.log");
}

static struct node *old_standalone_new(void) {
    old_directory_create();
    return node_new("a");
}

/* The other member is down, and so is etcd. */
static struct node *old_member_new(void) {
    struct node *node = old_standalone_new();
    char *view = text(
        "estoraje 5 cluster 1122334455667788 epoch 12\n"
        "0 a 127.0.0.1 %d 0aaaaaaaaaaaaaaa Ready lost 00000000 in 0 done 0\n"
        "1 b 127.0.0.1 %d 0bbbbbbbbbbbbbbb Ready lost 00000000 in 0 done 0\n",
        node->port, port_reserve());

    for (int p = 0; p < PARTITIONS; p++)
        view = text("%spartition %02d old 00000003 new 00000003\n", view, p);
    MUST("printf '%schecksum %08x\\n' >a/view", view, checksum(view));
    MUST("printf '0aaaaaaaaaaaaaaa\\na' >a/id");
    MUST("echo 000000000000000c >a/generation");
    node->flags = text("-etcd http://127.0.0.1:%d", port_reserve());
    return node;
}

/* Start the node, which must then have the new format and the old records. */
static void expect_migration(struct node *node) {
    node_spawn(node);
    WAIT_UNTIL(is_listening(node) || !process_is_running(node->pid));
    assert_true(node_metric(node, "keys") == 3);
    assert_string_equal(output("find a/ -name '*.log' -o -name '*.corrupt'"),
                        "");
    assert_string_equal(output("grep -l '^estoraje 6 ' a/*.data | wc -l"),
                        "32\n");
    MUST("printf %%s '%s' >records && sed 1d a/03.data | cmp - records",
         RECORDS);
}

static void expect_old_keys(const struct node *node) {
    struct response response =
        http_expect(node, "GET /a%2021", "", nullptr, 200);

    assert_string_equal(response.body, "hello");
    assert_string_equal(response_header(response, "ETag"),
                        "\"00060a0b0c0d0e01-a1a2a3a4a5a6a7a8\"");
    expect_read(node, "/y142", nullptr);
    expect_read(node, "/x", "until 2100");
}

/* ---- Fixed examples */

TEST_CASE(old_directory_keeps_its_keys_and_etags) {
    struct node *node = old_standalone_new();

    expect_migration(node);
    assert_int_equal(node_logged(node, "unfinished write"), 1);
    assert_int_equal(node_logged(node, "an existing store"), 1);
    assert_int_equal(node_logged(node, "migrating a from version 5"), 1);
    expect_old_keys(node);
    put(node, "/new", "1");
    node_restart(node);
    assert_int_equal(node_logged(node, "migrating"), 0);
    expect_old_keys(node);
    expect_read(node, "/new", "1");
}

TEST_CASE(old_member_keeps_its_id_view_and_generation) {
    struct node *node = old_member_new();

    directory_copy("a", "old");
    expect_migration(node);
    MUST(
        "cmp a/view old/view && head -n 1 a/generation | cmp - old/generation");
    assert_string_equal(file_read("a/id", nullptr), "0aaaaaaaaaaaaaaa a");
}

TEST_CASE(old_directory_that_does_not_fit_the_flags_is_not_migrated) {
    struct node *node = old_member_new();
    const char *etcd = node->flags;

    node->flags = "";
    expect_refused_start(node, "belongs to a cluster");
    node->flags = text("%s -name b", etcd);
    expect_refused_start(node, "belongs to the node a");
    node->flags = etcd;

    int rival = port_listen(node->port);
    expect_refused_start(node, "cannot listen");
    close(rival);
    MUST("echo damage >a/view");
    expect_refused_start(node, "view is corrupt");
}

TEST_CASE(copies_of_old_logs_open_alone) {
    struct node *node = old_standalone_new();

    MUST("rm a/id a/lock");
    expect_migration(node);
    expect_old_keys(node);
}

/* The logs have no padding here, which would give some room back. */
DISK_TEST_CASE(migration_needs_no_free_byte_or_inode, "tmpfs ext4") {
    struct node *node = node_new("a");

    disk_create(node, 20);
    old_directory_create();
    MUST("truncate -s -256k a/03.log a/04.log");
    disk_use_up_bytes(node);
    disk_use_up_inodes(node);
    expect_migration(node);
    expect_old_keys(node);
    node_restart(node);
    expect_old_keys(node);
}

/* The first start migrates the directory, and only then finds the damage. */
TEST_CASE(damaged_old_directory_is_refused_until_the_loss_is_accepted) {
    const char *const damages[] = {"sed -i s/hello/jello/ a/03.log",
                                   "sed -i 1s/synced/sinced/ a/31.log",
                                   "rm a/31.log"};
    struct node *node = old_standalone_new();

    directory_copy("a", "old");
    for (size_t i = 0; i < COUNT(damages); i++) {
        directory_copy("old", "a");
        MUST("%s && sed 1d a/03.log >records", damages[i]);
        node_spawn(node);
        expect_exit(node, 1, "accept-loss");
        MUST("sed 1d a/03.data | cmp - records");
        expect_refused_start(node, "accept-loss");
    }
    MUST("touch a/accept-loss");
    expect_migration(node);
    expect_old_keys(node);
}

/* Version 5 has set the damaged log aside, and has not renamed its copy yet. */
TEST_CASE(salvage_that_version_5_has_begun_is_finished) {
    struct node *node = old_standalone_new();

    MUST("mv a/03.log a/03.salvage && touch a/03.corrupt");
    node_start(node);
    expect_old_keys(node);
}

TEST_CASE(old_files_over_a_migrated_directory_are_refused) {
    const char *const copies[] = {
        "cp old/* a", "cp old/*.log a", "cp old/03.log a",
        "cp old/03.log a && rm a/03.data", "cp old/* a && touch a/accept-loss"};
    struct node *node = old_standalone_new();

    directory_copy("a", "old");
    expect_migration(node);
    put(node, "/x", "newer");
    node_stop(node);
    directory_copy("a", "migrated");
    for (size_t i = 0; i < COUNT(copies); i++) {
        directory_copy("migrated", "a");
        MUST("%s", copies[i]);
        expect_refused_start(node, "logs of two versions");
    }
}

/* ---- Interruptions */

/* Kill the node at each step of its first start, and check what is left. Unless
 * `old_prefix` is null, that server must refuse any directory with a new log.
 * The disk has no room for a journal, which would add hundreds of steps. */
static void migration_interrupt(struct node *node, const char *old_prefix) {
    bool is_killed = true;

    node_fault(node, "noted-syncs", true);
    node_fault(node, "root-reserve", true);
    directory_copy("a", "old");
    for (int step = 1; is_killed; step++) {
        test_extend();
        directory_copy("old", "a");
        is_killed = node_start_until_step(node, step);
        if (old_prefix == nullptr) {
            expect_migration(node);
            node_kill(node);
        } else if (shell("ls a | grep -q data") == 0) {
            node->prefix = old_prefix;
            expect_refused_start(node, "a/id");
            node->prefix = "";
        }
    }
}

TEST_CASE(migration_survives_a_kill_at_any_step) {
    migration_interrupt(old_standalone_new(), nullptr);
}

TEST_CASE(migration_of_a_member_survives_a_kill_at_any_step) {
    migration_interrupt(old_member_new(), nullptr);
}

/* ---- The real old servers */

TEST_CASE(version_5_refuses_a_directory_at_any_step_of_its_migration) {
    migration_interrupt(old_standalone_new(), old_server(VERSION_5_10));
}

TEST_CASE(version_5_refuses_a_member_at_any_step_of_its_migration) {
    migration_interrupt(old_member_new(), old_server(VERSION_5_10));
}

/* With accept-loss, version 5 would go on without the logs that it misses. */
TEST_CASE(version_5_refuses_a_new_directory) {
    char *old_prefix = old_server(VERSION_5_10);
    struct node *node = node_run("");

    put(node, "/key", "1");
    node_kill(node);
    node->prefix = old_prefix;
    expect_refused_start(node, "a/id");
    MUST("touch a/accept-loss");
    expect_refused_start(node, "a/id");
}

/* Let the server with one prefix fill a directory and end, and let the server
 * with another prefix open it. */
static void expect_whole_directory(struct node *node, const char *writer,
                                   void (*end)(struct node *),
                                   const char *reader) {
    node->prefix = writer;
    node_start(node);
    http_expect_many(node, "PUT /", "small", 300, 200);
    http_expect_many(node, "DELETE /", nullptr, 100, 200);
    put(node, "/large", repeated('v', MIB));
    char *tag = response_header(http(node, "GET /299", "", nullptr), "ETag");
    char *version = http(node, "GET /", "", nullptr).body;
    end(node);

    node->prefix = reader;
    node_start(node);
    assert_string_not_equal(http(node, "GET /", "", nullptr).body, version);
    http_expect(node, "GET /299", text("If-None-Match: %s\r\n", tag), nullptr,
                304);
    for (int i = 0; i < 300; i++)
        expect_read(node, text("/%d", i), i < 100 ? nullptr : "small");
    expect_read(node, "/large", repeated('v', MIB));
    node_stop(node);
    MUST("rm -r a");
}

static void expect_whole_directories_of(const char *commit) {
    char *old_prefix = old_server(commit);
    struct node *node = node_new("a");

    expect_whole_directory(node, old_prefix, node_stop, "");
    expect_whole_directory(node, old_prefix, node_kill, "");
}

/* From version 6.0 on, a power cut leaves records only in the journal. */
static void expect_whole_directories_with_journals_of(const char *commit) {
    char *old_prefix = old_server(commit);
    struct node *node = node_new("a");

    expect_whole_directory(node, old_prefix, node_stop, "");
    expect_whole_directory(node, old_prefix, node_kill, "");
    node_fault(node, "noted-syncs", true);
    expect_whole_directory(node, old_prefix, node_cut_power, "");
}

TEST_CASE(directories_of_version_6_3_open_whole) {
    expect_whole_directories_with_journals_of(VERSION_6_3);
}

TEST_CASE(directories_of_version_6_2_open_whole) {
    expect_whole_directories_with_journals_of(VERSION_6_2);
}

TEST_CASE(directories_of_version_6_1_open_whole) {
    expect_whole_directories_with_journals_of(VERSION_6_1);
}

TEST_CASE(directories_of_version_6_0_open_whole) {
    expect_whole_directories_with_journals_of(VERSION_6_0);
}

TEST_CASE(version_6_3_opens_a_directory_after_a_stop) {
    expect_whole_directory(node_new("a"), "", node_stop,
                           old_server(VERSION_6_3));
}

TEST_CASE(version_6_2_opens_a_directory_after_a_stop) {
    expect_whole_directory(node_new("a"), "", node_stop,
                           old_server(VERSION_6_2));
}

TEST_CASE(version_6_1_opens_a_directory_after_a_stop) {
    expect_whole_directory(node_new("a"), "", node_stop,
                           old_server(VERSION_6_1));
}

TEST_CASE(version_6_0_opens_a_directory_after_a_stop) {
    expect_whole_directory(node_new("a"), "", node_stop,
                           old_server(VERSION_6_0));
}

/* Version 6.0 leaves the saved index where it is. */
TEST_CASE(saved_index_is_void_once_version_6_0_has_run) {
    char *old_prefix = old_server(VERSION_6_0);
    struct node *node = node_run("");

    put(node, "/key", "1");
    node_stop(node);
    node->prefix = old_prefix;
    node_start(node);
    put(node, "/key", nullptr);
    node_stop(node);
    node->prefix = "";
    node_start(node);
    expect_read(node, "/key", nullptr);
}

TEST_CASE(directories_of_version_5_10_open_whole) {
    expect_whole_directories_of(VERSION_5_10);
}

TEST_CASE(directories_of_version_5_0_open_whole) {
    expect_whole_directories_of(VERSION_5_0);
}
