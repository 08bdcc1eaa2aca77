/*
 * journal.c - Commits, checkpoints and replays, and journals that are lost.
 *
 * node_cut_power() imitates a power cut, by cutting each log back to what the
 * node has synced. The node's clock stands still, so a checkpoint begins only
 * when a test lets time pass, or fills half of a lap. power.c has real power
 * cuts, and storage.c has syncs that really fail.
 */
#include "../support/harness.h"

#include <sys/stat.h>

#define JOURNAL "a/estoraje.journal"

/* A commit with such a value takes eight frames, and so many of those just
 * exceed a lap. */
constexpr int FILLER_BYTES = 30000;
constexpr int LAP_VALUES = 960;

/* Return node a, which is not running yet. */
static struct node *node_prepare(void) {
    struct node *node = node_new("a");

    node_fault(node, "stopped-clock", true);
    node_fault(node, "noted-syncs", true);
    return node;
}

static struct node *node_with_journal(void) {
    struct node *node = node_prepare();

    node_start(node);
    return node;
}

/* Write the keys /0, /1 and so on, each with a commit of its own. A value has
 * its key's number, and the filler. */
static void keys_put(const struct node *node, int count, const char *filler) {
    for (int i = 0; i < count; i++)
        put(node, text("/%d", i), text("value-%d-%s", i, filler));
}

static void keys_expect(const struct node *node, int count,
                        const char *filler) {
    for (int i = 0; i < count; i++)
        expect_read(node, text("/%d", i), text("value-%d-%s", i, filler));
}

/* Cut the power, and check those keys after a start. */
static void keys_expect_after_cut(struct node *node, int count,
                                  const char *filler) {
    node_cut_power(node);
    node_start(node);
    keys_expect(node, count, filler);
}

static size_t file_size(const char *path) {
    struct stat info;

    assert_int_equal(stat(path, &info), 0);
    return (size_t)info.st_size;
}

/* Return how often the node has synced such files, under traced-syncs. */
static int sync_count(const char *suffix) {
    return occurrences(file_read("a.trace", nullptr), text("%s\n", suffix));
}

/* This is pass_time() for a node that is about to exit. */
static void clock_jump(int seconds) {
    MUST("printf %%%ds >>time-passed", seconds);
}

/* ---- Commits and checkpoints */

TEST_CASE(small_writes_and_deletes_come_back_from_the_journal) {
    struct node *node = node_with_journal();

    put(node, "/deleted", "1");
    node_restart(node);
    put(node, "/deleted", nullptr);
    keys_put(node, 100, "small");
    char *tag = response_header(http(node, "GET /0", "", nullptr), "ETag");

    node_cut_power(node);
    assert_false(node_stores(node, "small"));
    node_start(node);
    keys_expect(node, 100, "small");
    expect_read(node, "/deleted", nullptr);
    assert_string_equal(
        response_header(http(node, "GET /0", "", nullptr), "ETag"), tag);
}

TEST_CASE(small_writes_sync_the_journal_and_a_large_one_its_log) {
    struct node *node = node_with_journal();

    node_fault(node, "traced-syncs", true);
    http_expect_many(node, "PUT /", repeated('v', 1000), 1000, 200);
    int commit_count = sync_count(".journal");
    assert_in_range(commit_count, 1, 1000);
    assert_int_equal(sync_count(".data"), 0);

    put(node, "/large", repeated('v', 40000));
    assert_int_equal(sync_count(".journal"), commit_count);
    assert_int_equal(sync_count(".data"), 1);
}

TEST_CASE(no_write_is_acknowledged_before_its_commit_is_synced) {
    struct node *node = node_with_journal();

    node_fault(node, "hanging-sync", true);
    FILE *writer = http_start(node, "PUT /key", "", "1");
    node_await_hang(node, "hanging-sync");
    assert_false(http_has_input(writer, 500));
    node_fault(node, "hanging-sync", false);
    assert_int_equal(http_finish(writer).status, 200);
}

/* The checkpoint never ends, so the first lap must not be overwritten. */
TEST_CASE(commits_go_on_beside_a_hanging_checkpoint_until_the_journal_is_full) {
    struct node *node = node_with_journal();
    char *filler = repeated('v', FILLER_BYTES);

    node_fault(node, "hanging-log-sync", true);
    keys_put(node, LAP_VALUES - 1, filler);
    node_await_hang(node, "hanging-log-sync");
    FILE *writer = http_start(node, "PUT /more", "", filler);
    assert_false(http_has_input(writer, 500));

    node_cut_power(node);
    node_fault(node, "hanging-log-sync", false);
    node_start(node);
    keys_expect(node, LAP_VALUES - 1, filler);
}

TEST_CASE(write_that_finds_the_journal_full_waits_for_its_log) {
    struct node *node = node_with_journal();
    char *filler = repeated('v', FILLER_BYTES);

    node_fault(node, "hanging-log-sync", true);
    keys_put(node, LAP_VALUES - 1, filler);
    FILE *writer = http_start(node, "PUT /more", "", text("last%s", filler));
    WAIT_UNTIL(node_stores(node, "last"));
    node_fault(node, "hanging-log-sync", false);
    assert_int_equal(http_finish(writer).status, 200);

    keys_expect_after_cut(node, LAP_VALUES - 1, filler);
    expect_read(node, "/more", text("last%s", filler));
}

/* A commit of the small record would leave a hole before it in the log. */
TEST_CASE(small_record_behind_an_unsynced_large_one_waits) {
    struct node *node = node_prepare();
    char *large = repeated('v', 100000), *key = key_in_log(7, 1);

    node_start(node);
    node_fault(node, "hanging-log-sync", true);
    http_start(node, text("PUT %s", key_in_log(7, 0)), "", large);
    node_await_hang(node, "hanging-log-sync");
    FILE *writer = http_start(node, text("PUT %s", key), "", "small");
    WAIT_UNTIL(node_stores(node, "small"));
    put(node, key_in_log(8, 0), "elsewhere");
    assert_false(http_has_input(writer, 500));

    node_fault(node, "hanging-log-sync", false);
    assert_int_equal(http_finish(writer).status, 200);
    node_cut_power(node);
    node_start(node);
    expect_read(node, key_in_log(7, 0), large);
    expect_read(node, key, "small");
}

/* The commits have many sizes, so some run on beyond the end of a lap. The
 * quiet log has only the first record, and must not hold the journal up. */
TEST_CASE(journal_is_reused_for_many_laps_and_never_grows) {
    struct node *node = node_with_journal();
    char *filler = repeated('v', FILLER_BYTES), *key = key_in_log(1, 0);

    put(node, key_in_log(0, 0), "quiet");
    for (int i = 0; i < 5 * LAP_VALUES; i++)
        put(node, key, filler + i);
    http_expect_many(node, "PUT /many", filler, LAP_VALUES, 200);

    /* Only the journal can take these writes. */
    pass_time(30);
    node_fault(node, "hanging-log-sync", true);
    keys_put(node, 100, "last");
    assert_in_range(file_size(JOURNAL), 1, JOURNAL_MIB * MIB);
    node_kill(node);
    node_fault(node, "hanging-log-sync", false);
    keys_expect_after_cut(node, 100, "last");
    expect_read(node, key_in_log(0, 0), "quiet");
    expect_read(node, key, filler + 5 * LAP_VALUES - 1);
    http_expect_many(node, "GET /many", nullptr, LAP_VALUES, 200);
}

/* Return the times at which the node has last written to its files. */
static char *modification_times(void) {
    return output("stat -c %%y a a/*");
}

TEST_CASE(idle_node_writes_and_syncs_nothing) {
    struct node *node = node_with_journal();

    keys_put(node, 100, "");
    pass_time(60);
    char *times = modification_times();
    node_fault(node, "traced-syncs", true);
    pass_time(120);
    assert_int_equal(sync_count(""), 0);
    assert_string_equal(modification_times(), times);
}

TEST_CASE(failed_sync_of_a_commit_or_a_checkpoint_ends_the_node) {
    struct node *node = node_with_journal();

    keys_put(node, 100, "first");
    node_fault(node, "failing-sync", true);
    http_expect(node, "PUT /key", "", "1", 0);
    expect_exit(node, 1, "cannot sync " JOURNAL);
    node_fault(node, "failing-sync", false);
    keys_expect_after_cut(node, 100, "first");

    node_fault(node, "failing-log-sync", true);
    keys_put(node, 100, "second");
    clock_jump(20);
    expect_exit(node, 1, ".data: ");
    node_fault(node, "failing-log-sync", false);
    keys_expect_after_cut(node, 100, "second");
}

/* ---- Replays */

/* The journal keeps its old commits, as nothing overwrites them here. */
TEST_CASE(value_does_not_come_back_after_its_tombstone_is_dropped) {
    struct node *node = node_with_journal();
    char *key = key_in_log(7, 0), *other = key_in_log(7, 1);

    put(node, key, "forgotten");
    put(node, key, nullptr);
    WITHIN_MINUTES(15, node_metric(node, "keys") == 0);
    put(node, other, repeated('v', 2 * MIB));
    put(node, other, "kept");
    WAIT_UNTIL(!node_stores(node, key + strlen("/")));
    MUST("grep -q forgotten " JOURNAL);

    node_cut_power(node);
    node_start(node);
    expect_read(node, "/?list", text("%s\n", other + strlen("/")));
    assert_false(node_stores(node, "forgotten"));
}

/* The logs of a new store have the same serials as those of the old one. */
TEST_CASE(nothing_comes_back_from_the_commits_of_an_earlier_process) {
    struct node *node = node_with_journal();

    keys_put(node, 100, "old");
    node_kill(node);
    MUST("rm a/*.data a/id");
    node_start(node);
    put(node, "/key", "1");
    MUST("grep -q value-99-old " JOURNAL);

    node_cut_power(node);
    node_start(node);
    expect_read(node, "/?list", "key\n");
}

/* The power fails again at each step, and each start goes on from the same
 * first cut. The steps end when the node serves. */
TEST_CASE(replay_survives_a_power_cut_at_any_step) {
    struct node *node = node_with_journal();
    bool is_killed = true;

    keys_put(node, 10, "");
    node_cut_power(node);
    directory_copy("a", "crashed");
    for (int step = 1; is_killed; step++) {
        test_extend();
        directory_copy("crashed", "a");
        is_killed = node_start_until_step(node, step);
        keys_expect_after_cut(node, 10, "");
        node_cut_power(node);
    }
}

TEST_CASE(stop_survives_a_power_cut_at_any_step) {
    struct node *node = node_prepare();
    int code = -1;

    for (int step = 1; code != 0; step++) {
        test_extend();
        node_fault(node, "uncounted-steps", true);
        node->prefix = text("env KILL_AT=%d", step);
        node_start(node);
        if (step > 1)
            keys_expect(node, 10, text("%d", step - 1));
        keys_put(node, 10, text("%d", step));

        node_fault(node, "uncounted-steps", false);
        kill(node->pid, SIGTERM);
        code = process_wait(node->pid);
        assert_true(code == 0 || code == 128 + SIGKILL);
        node->pid = 0;
        node_cut_power(node);
    }
}

/* Change one bit, where a text first occurs in the journal. */
static void journal_flip_bit(const char *part) {
    size_t len;
    char *bytes = file_read(JOURNAL, &len);
    char *found = memmem(bytes, len, part, strlen(part));

    assert_non_null(found);
    found[strlen(part) - 1] ^= 1;
    file_write(JOURNAL, bytes, len);
    free(bytes);
}

TEST_CASE(torn_last_commit_is_left_out_and_logged) {
    struct node *node = node_with_journal();

    keys_put(node, 10, "");
    put(node, "/0", "torn");
    node_cut_power(node);
    journal_flip_bit("torn");
    node_start(node);
    assert_int_equal(node_logged(node, JOURNAL " up to an unfinished write"),
                     1);
    keys_expect(node, 10, "");
    node_restart(node);
    assert_int_equal(node_logged(node, "unfinished write"), 0);
}

/* A whole journal is 32 MiB, and this one is nearly full of commits. */
TEST_CASE(replay_needs_little_memory) {
    struct node *node = node_prepare();
    char *filler = repeated('v', FILLER_BYTES);

    /* Otherwise, the sanitizer would keep all that the node frees. */
    node->prefix = "env ASAN_OPTIONS=$ASAN_OPTIONS:quarantine_size_mb=0";
    node_start(node);
    size_t usual_kib = node_statistic(node, "status", "VmHWM:");
    keys_put(node, LAP_VALUES - 1, filler);
    node_cut_power(node);
    node_start(node);
    assert_in_range(node_statistic(node, "status", "VmHWM:"), 1,
                    usual_kib + 16 * KIB);
    keys_expect(node, LAP_VALUES - 1, filler);
}

TEST_CASE(replay_on_a_full_disk_says_that_the_journal_must_stay) {
    struct node *node = node_with_journal();

    keys_put(node, 10, "");
    node_cut_power(node);
    node_fault(node, "no-space", true);
    expect_refused_start(node, "estoraje.journal must stay");
    node_fault(node, "no-space", false);
    node_start(node);
    keys_expect(node, 10, "");
}

/* ---- A stop */

static bool has_journal(void) {
    return access(JOURNAL, F_OK) == 0;
}

TEST_CASE(stop_deletes_the_journal) {
    struct node *node = node_with_journal();

    keys_put(node, 10, "");
    node_stop(node);
    assert_false(has_journal());
    keys_expect_after_cut(node, 10, "");
    assert_int_equal(node_logged(node, "journal"), 0);
}

/* A full btrfs refuses even to overwrite a header. */
TEST_CASE(stop_that_cannot_shut_the_logs_keeps_the_journal_and_fails) {
    struct node *node = node_with_journal();

    keys_put(node, 10, "");
    node_fault(node, "no-space", true);
    kill(node->pid, SIGTERM);
    expect_exit(node, 1, "estoraje.journal must stay");
    node_fault(node, "no-space", false);
    assert_true(has_journal());
    keys_expect_after_cut(node, 10, "");
}

TEST_CASE(stop_does_not_delete_a_file_that_has_replaced_the_journal) {
    struct node *node = node_with_journal();

    keys_put(node, 10, "");
    MUST("echo precious >new && mv new " JOURNAL);
    kill(node->pid, SIGTERM);
    expect_exit(node, 1, JOURNAL " has been");
    assert_string_equal(file_read(JOURNAL, nullptr), "precious\n");
    keys_expect_after_cut(node, 10, "");
}

TEST_CASE(logs_that_are_copied_back_after_a_stop_get_no_later_write) {
    struct node *node = node_with_journal();

    put(node, "/key", "copied");
    MUST("mkdir copy && cp a/*.data copy");
    put(node, "/key", nullptr);
    node_stop(node);
    MUST("cp copy/* a");
    expect_refused_start(node, "accept-loss");
    MUST("touch a/accept-loss");
    node_start(node);
    expect_read(node, "/key", "copied");
}

TEST_CASE(disk_that_refuses_headers_gets_no_syncs) {
    struct node *node = node_with_journal();

    node_stop(node);
    node_fault(node, "no-space", true);
    node_start(node);
    pass_time(2);
    node_fault(node, "traced-syncs", true);
    pass_time(5);
    assert_int_equal(sync_count(""), 0);

    node_fault(node, "no-space", false);
    WITHIN_MINUTES(1, has_journal());
}

/* ---- A journal that is lost. Each of these keys has a log of its own. */

constexpr int LOST_KEYS = 5;

static const struct damage {
    const char *command, *flipped_text;
    int intact_keys; /* The commits of so many keys can still be read. */
} damages[] = {
    {.command = "rm $journal"},
    {.command = ": >$journal"},
    {.command = "truncate -s 12k $journal", .intact_keys = 2},
    {.command = "truncate -s 31M $journal", .intact_keys = LOST_KEYS},
    {.command = "truncate -s 0 $journal && truncate -s 32M $journal"},
    {.command = "cp b/estoraje.journal $journal"},
    {.command = "cp earlier.journal $journal"},
    {.flipped_text = "estoraje 6 journal", .intact_keys = LOST_KEYS}};

static void journal_damage(struct damage damage) {
    if (damage.command != nullptr)
        MUST("journal=" JOURNAL " && %s", damage.command);
    else
        journal_flip_bit(damage.flipped_text);
}

/* Return a running node that has committed those keys, and has synced the key
 * /synced. The journal's header covers the commits, but no checkpoint does. */
static struct node *node_that_needs_its_journal(void) {
    struct node *node = node_with_journal(), *other = node_new("b");

    node_start(other);
    put(other, "/stranger", "1");
    node_kill(other);
    put(node, "/synced", "1");
    MUST("cp " JOURNAL " earlier.journal");
    node_stop(node);

    node_start(node);
    for (int i = 0; i < LOST_KEYS; i++)
        put(node, key_in_log(i, 0), "precious");
    pass_time(2);
    return node;
}

TEST_CASE(lost_journal_is_refused_after_a_crash_until_the_loss_is_accepted) {
    struct node *node = node_that_needs_its_journal();

    node_cut_power(node);
    directory_copy("a", "crashed");
    for (size_t i = 0; i < COUNT(damages); i++) {
        directory_copy("crashed", "a");
        journal_damage(damages[i]);
        node_spawn(node);
        expect_exit(node, 1, "accept-loss");
        assert_int_equal(node_logged(node, JOURNAL), 1);

        /* The first start has replayed what it could. */
        assert_int_equal(occurrences(output("cat a/*.data"), "precious"),
                         damages[i].intact_keys);
        expect_refused_start(node, "accept-loss");

        MUST("touch a/accept-loss");
        node_start(node);
        node_restart(node);
        expect_read(node, "/synced", "1");
        assert_int_equal(node_metric(node, "keys"), 1 + damages[i].intact_keys);
        node_kill(node);
    }
}

/* The logs have lost nothing here, but the node cannot know that. */
TEST_CASE(accepting_the_loss_of_a_journal_keeps_all_that_the_logs_have) {
    struct node *node = node_with_journal();

    keys_put(node, 100, "");
    node_kill(node);
    MUST("rm " JOURNAL);
    expect_refused_start(node, "accept-loss");
    MUST("touch a/accept-loss");
    node_start(node);
    keys_expect(node, 100, "");
}

/* Version 6.0 has left its journal behind at each stop. */
TEST_CASE(leftover_journal_does_not_matter_after_a_clean_stop) {
    struct node *node = node_that_needs_its_journal();

    MUST("cp " JOURNAL " leftover");
    node_stop(node);
    MUST("mv leftover " JOURNAL);
    node_cut_power(node);
    directory_copy("a", "stopped");
    for (size_t i = 0; i < COUNT(damages); i++) {
        directory_copy("stopped", "a");
        journal_damage(damages[i]);
        node_start(node);
        assert_int_equal(node_logged(node, JOURNAL), 0);
        assert_int_equal(node_metric(node, "keys"), 1 + LOST_KEYS);
        keys_put(node, 10, "");
        keys_expect_after_cut(node, 10, "");
        node_cut_power(node);
    }
}

TEST_CASE(log_with_a_damaged_header_is_salvaged_with_its_commits) {
    struct node *node = node_with_journal();

    put_into_log(node, 7, 3, "synced");
    node_stop(node);
    node_start(node);
    put(node, key_in_log(7, 0), nullptr);
    put(node, key_in_log(7, 1), "committed");
    node_cut_power(node);
    MUST("sed -i '1s/./?/g' a/07.data");
    expect_refused_start(node, "accept-loss");

    MUST("touch a/accept-loss");
    node_start(node);
    expect_read(node, key_in_log(7, 0), nullptr);
    expect_read(node, key_in_log(7, 1), "committed");
    expect_read(node, key_in_log(7, 2), "synced");
}

TEST_CASE(log_without_a_header_gets_no_commit_of_another_store) {
    struct node *node = node_with_journal(), *other = node_new("b");

    put(node, key_in_log(7, 0), "ours");
    node_stop(node);
    node_start(other);
    put(other, key_in_log(7, 0), "foreign");
    MUST("cp b/estoraje.journal a && sed -i '1s/./?/g' a/07.data");
    MUST("touch a/accept-loss");
    node_start(node);
    expect_read(node, key_in_log(7, 0), "ours");
}

TEST_CASE(logs_get_their_commits_although_all_their_headers_are_damaged) {
    struct node *node = node_with_journal();

    keys_put(node, 100, "");
    node_cut_power(node);
    MUST("sed -i '1s/./?/g' a/*.data && touch a/accept-loss");
    node_start(node);
    keys_expect(node, 100, "");
}

/* Then only the journal's header tells its commits from text that looks like
 * one, for which the commits of another store stand here. */
TEST_CASE(logs_without_any_header_get_no_commit_with_another_salt) {
    struct node *node = node_with_journal(), *other = node_new("b");

    put(node, key_in_log(7, 0), "ours");
    node_kill(node);
    node_start(other);
    put(other, key_in_log(7, 0), "foreign");
    MUST("dd if=b/estoraje.journal of=a/estoraje.journal bs=4k skip=1 seek=1");
    MUST("sed -i '1s/./?/g' a/*.data && touch a/accept-loss");
    node_start(node);
    expect_read(node, key_in_log(7, 0), "ours");
}

/* The commit with "older" is from the file before the compaction. */
TEST_CASE(commit_from_an_earlier_file_does_no_harm_to_a_log_without_header) {
    struct node *node = node_with_journal();
    char *newer = repeated('n', 40000);

    put(node, key_in_log(7, 0), "older");
    put(node, key_in_log(7, 0), repeated('v', 2 * MIB));
    put(node, key_in_log(7, 0), newer);
    WAIT_UNTIL(!node_stores(node, "older"));
    node_kill(node);
    MUST("sed -i '1s/./?/g' a/07.data && touch a/accept-loss");
    node_start(node);
    expect_read(node, key_in_log(7, 0), newer);
}

TEST_CASE(copies_of_the_logs_of_a_running_node_open_alone) {
    struct node *node = node_with_journal(), *copy = node_new("b");

    keys_put(node, 100, "");
    MUST("mkdir b && cp a/*.data b");
    node_start(copy);
    keys_expect(copy, 100, "");
}

/* ---- A disk without room */

DISK_TEST_CASE(node_works_without_room_for_a_journal_and_creates_it_later,
               EVERYWHERE) {
    struct node *node = node_prepare();

    disk_create(node, 300);
    disk_leave(node, 100);
    node_start(node);
    keys_put(node, 100, "");
    disk_leave(node, 20);
    keys_expect_after_cut(node, 100, "");
    put(node, "/99", nullptr);
    expect_read(node, "/99", nullptr);
    pass_time(2);
    assert_false(has_journal());

    disk_leave(node, 250);
    WITHIN_MINUTES(1, has_journal());
    node_fault(node, "hanging-log-sync", true);
    put(node, "/key", "committed");
    node_kill(node);
    node_fault(node, "hanging-log-sync", false);
    keys_expect_after_cut(node, 99, "");
    expect_read(node, "/key", "committed");
}

DISK_TEST_CASE(node_without_free_inodes_serves_and_compacts_later,
               "tmpfs ext4") {
    struct node *node = node_prepare();

    disk_create(node, 300);
    node_start(node);
    disk_use_up_inodes(node);
    put(node, "/key", repeated('v', 4 * MIB));
    put(node, "/key", "1");
    pass_time(30);
    assert_int_equal(node_logged(node, "no free inode"), 1);
    node_restart(node);
    put(node, "/key", "2");
    assert_true(node_metric(node, "log_bytes") > 4 * MIB);

    MUST("rm a/../hog/0");
    WITHIN_MINUTES(1, node_metric(node, "log_bytes") < MIB);
    expect_read(node, "/key", "2");
}

/* ---- Other programs. The writes after a change are acknowledged too. */

DISK_TEST_CASE(deleted_or_replaced_journal_ends_the_node_without_a_loss,
               ALSO_IN_SANDBOX) {
    const char *const changes[] = {
        "rm $journal", "mv $journal a/moved", ": >$journal",
        "cp $journal a/new && mv a/new $journal", "cp a/moved $journal"};
    struct node *node = node_prepare();

    disk_create(node, 400);
    node_start(node);
    for (size_t i = 0; i < COUNT(changes); i++) {
        keys_put(node, 20, text("%zu", i));
        MUST("journal=" JOURNAL " && %s", changes[i]);
        put(node, "/after", changes[i]);
        clock_jump(1);
        expect_exit(node, 1, JOURNAL " has been");
        keys_expect_after_cut(node, 20, text("%zu", i));
        expect_read(node, "/after", changes[i]);
    }
}

TEST_CASE(renamed_directory_ends_the_node_without_a_loss) {
    const char *const successors[] = {"true", "mkdir a", "touch a",
                                      "cp -R moved a"};
    struct node *node = node_with_journal();

    for (size_t i = 0; i < COUNT(successors); i++) {
        MUST("mv a moved && %s", successors[i]);
        keys_put(node, 20, text("%zu", i));
        clock_jump(1);
        expect_exit(node, 1, "a/ has been");
        MUST("rm -rf a && mv moved a");
        keys_expect_after_cut(node, 20, text("%zu", i));
    }
}

TEST_CASE(earlier_copy_of_the_journal_ends_the_node_without_a_loss) {
    struct node *node = node_with_journal();

    keys_put(node, 3, "old");
    MUST("cp " JOURNAL " earlier");
    keys_put(node, 3, "new");
    pass_time(2);
    MUST("cp earlier " JOURNAL);
    clock_jump(1);
    expect_exit(node, 1, JOURNAL);
    node_start(node);
    keys_expect(node, 3, "new");
}

/* ---- Damage that no crash explains. The copy of a running node can look just
 * the same, so these tests are for both. */

/* Expect three starts to exit, and to name both causes. The first may replay
 * the journal, but must take nothing from any file. */
static void expect_refusals(struct node *node, const char *fact) {
    char *records =
        output("cat %s/*.data | grep -a value- | wc -l", node->name);

    node_spawn(node);
    expect_exit(node, 1, fact);
    assert_int_equal(node_logged(node, "unfinished write"), 0);
    MUST("[ $(cat %s/*.data | grep -a value- | wc -l) -ge %ld ]", node->name,
         strtol(records, nullptr, 10));
    expect_refused_start(node, "if the disk has lost data");
    expect_refused_start(node, "the copy of a running node");
    expect_refused_start(node, "accept-loss");
}

static void loss_accept(struct node *node) {
    MUST("touch %s/accept-loss", node->name);
    node_start(node);
    node_restart(node);
}

TEST_CASE(bad_bit_in_an_early_commit_is_refused_and_costs_only_that_commit) {
    struct node *node = node_with_journal();

    keys_put(node, 600, "");
    node_cut_power(node);
    journal_flip_bit("value-0-");
    expect_refusals(node, JOURNAL " is corrupt");

    loss_accept(node);
    expect_read(node, "/0", nullptr);
    for (int i = 1; i < 600; i++)
        expect_read(node, text("/%d", i), text("value-%d-", i));
}

/* These records are too large for the journal. */
TEST_CASE(log_that_ends_at_a_record_below_its_header_is_refused) {
    struct node *node = node_with_journal();
    char *key = key_in_log(7, 0);

    put(node, key, "value-old");
    size_t size = file_size("a/07.data");
    put(node, key, repeated('v', 40000));
    pass_time(3);
    node_kill(node);
    MUST("truncate -s %zu a/07.data", size);
    expect_refused_start(node, "07.data is corrupt");
    expect_refusals(node, "07.data is corrupt");

    loss_accept(node);
    expect_read(node, key, "value-old");
}

/* Return a node that has crashed, and whose logs have then been put back from
 * 25 seconds before. The journal has all that they lack. */
static struct node *node_with_earlier_logs(void) {
    struct node *node = node_with_journal();

    keys_put(node, 100, "copied");
    MUST("mkdir copy && cp a/*.data copy");
    keys_put(node, 100, "later");
    pass_time(25);
    node_kill(node);
    MUST("cp copy/* a");
    return node;
}

TEST_CASE(logs_that_are_put_back_after_a_crash_are_refused_before_a_replay) {
    struct node *node = node_with_earlier_logs();

    expect_refused_start(node, "put them into a new directory");
    expect_refusals(node, "ends too early");
    MUST("mkdir new && mv a/*.data new && rm -r a && mv new a");
    node_start(node);
    keys_expect(node, 100, "copied");
}

/* No checkpoint has come. The large record is in no commit, so the replay would
 * leave a gap in its log, after undoing the restore of all others. */
TEST_CASE(logs_that_are_put_back_before_a_gap_are_refused_before_a_replay) {
    struct node *node = node_with_journal();

    keys_put(node, 100, "copied");
    MUST("mkdir copy && cp a/*.data copy");
    put(node, "/large", repeated('v', 40000));
    keys_put(node, 100, "later");
    node_kill(node);
    MUST("cp copy/* a");
    expect_refused_start(node, "put them into a new directory");
}

TEST_CASE(short_logs_that_the_replay_mends_need_no_salvage) {
    struct node *node = node_with_earlier_logs();

    MUST("touch a/accept-loss");
    node_start(node);
    assert_true(node_logged(node, "is filled up from the journal") > 0);
    keys_expect(node, 100, "later");
    assert_true(node_metric(node, "corrupt_logs") == 0);
}

/* The journal still has the commits of the longer file before the compaction,
 * and those of an earlier process, whose frames have the same numbers. */
TEST_CASE(checkpoints_of_other_files_do_not_make_a_log_short) {
    struct node *node = node_with_journal();
    char *key = key_in_log(7, 0), *filler = repeated('v', FILLER_BYTES);

    for (int i = 0; i < 50; i++)
        put(node, key, filler);
    put(node, key, "last");
    WAIT_UNTIL(node_metric(node, "log_bytes") < MIB);
    pass_time(25);
    node_restart(node);
    expect_read(node, key, "last");

    keys_put(node, 100, filler);
    pass_time(25);
    node_kill(node);
    MUST("rm a/*.data a/id");
    node_start(node);
    put(node, key, "new");
    pass_time(25);
    node_restart(node);
    expect_read(node, key, "new");
}

/* The large record is in neither copy, so the journal's last one has a gap. */
TEST_CASE(gap_before_a_commit_is_refused_although_the_journal_is_whole) {
    struct node *node = node_with_journal();

    put(node, "/key", "value-copied");
    MUST("mkdir copy && cp a/*.data copy");
    put(node, "/key", repeated('v', 40000));
    put(node, "/key", "value-later");
    MUST("cp a/id " JOURNAL " copy");
    node_kill(node);
    MUST("rm -r a && mv copy a");
    expect_refusals(node, ".data is corrupt");

    loss_accept(node);
    expect_read(node, "/key", "value-later");
}

/* Make node a's directory a copy that has its logs from before any key of log 7
 * was written, and a journal that lacks the second of three such commits. */
static struct node *node_with_holes(void) {
    struct node *node = node_with_journal();

    put(node, "/key", "value-copied");
    MUST("mkdir copy && cp a/*.data a/id copy");
    put(node, key_in_log(7, 0), "first");
    put(node, key_in_log(7, 1), "missed");
    put(node, key_in_log(7, 2), "third");
    put(node, key_in_log(8, 0), "elsewhere");
    node_kill(node);
    journal_flip_bit("missed");
    MUST("cp " JOURNAL " copy && rm -r a && mv copy a");
    return node;
}

TEST_CASE(journal_with_holes_is_refused_and_only_a_log_with_a_gap_salvaged) {
    struct node *node = node_with_holes();

    expect_refusals(node, JOURNAL " is corrupt");
    loss_accept(node);
    assert_string_equal(output("ls a/*.corrupt"), "a/07.corrupt\n");
    expect_read(node, "/key", "value-copied");
    expect_read(node, key_in_log(7, 0), "first");
    expect_read(node, key_in_log(7, 2), "third");
    expect_read(node, key_in_log(8, 0), "elsewhere");
}

/* The first start replays the journal, and is refused. */
TEST_CASE(accepting_a_loss_keeps_the_commits_behind_a_hole) {
    struct node *node = node_with_holes();

    MUST("truncate -s 1M " JOURNAL);
    node_spawn(node);
    expect_exit(node, 1, "accept-loss");
    MUST("rm " JOURNAL " && touch a/accept-loss");
    node_start(node);
    expect_read(node, key_in_log(7, 0), "first");
    expect_read(node, key_in_log(7, 2), "third");
}

/* tar takes the size of a log, and reads the header seconds later. The small
 * write is in the journal, and the large one is nowhere in the copy. In the
 * second round, the copy ends within the small one. */
TEST_CASE(copy_whose_headers_are_newer_than_its_sizes_needs_accept_loss) {
    struct node *node = node_with_journal(), *copy = node_new("b");

    put(node, key_in_log(7, 0), "value-copied");
    size_t size = file_size("a/07.data");
    put(node, key_in_log(7, 1), "committed");
    put(node, key_in_log(7, 0), repeated('v', 40000));
    pass_time(3);
    for (size_t extra_bytes = 0; extra_bytes <= 20; extra_bytes += 20) {
        directory_copy("a", "b");
        MUST("truncate -s %zu b/07.data", size + extra_bytes);
        expect_refusals(copy, "07.data is corrupt");
        loss_accept(copy);
        expect_read(copy, key_in_log(7, 0), "value-copied");
        expect_read(copy, key_in_log(7, 1), "committed");
        node_kill(copy);
    }
}

/* The copier takes the journal in pieces, and the commits overtake it. */
TEST_CASE(slow_copy_of_a_busy_node_needs_accept_loss) {
    struct node *node = node_with_journal(), *copy = node_new("b");

    keys_put(node, 100, "before");
    MUST("mkdir b && cp a/0*.data a/id b");
    for (int piece = 0; piece < 4; piece++) {
        MUST("dd if=" JOURNAL " bs=1M skip=%d count=1 status=none >>pieces",
             piece);
        for (int i = 0; i < 300; i++)
            put(node, text("/during/%d", i), "1");
    }
    MUST("tail -c +%zu " JOURNAL " | cat pieces - >b/estoraje.journal",
         4 * MIB + 1);
    MUST("cp a/[123]*.data b");
    expect_refusals(copy, "b/estoraje.journal is corrupt");
    loss_accept(copy);
    keys_expect(copy, 100, "before");
}

/* ---- Limits */

TEST_CASE(node_whose_files_must_be_small_works_without_a_journal) {
    struct node *node = node_prepare();

    node->prefix = "sh -c 'ulimit -f 20000 && exec \"$@\"' sh";
    node_start(node);
    keys_put(node, 3, "small");
    pass_time(3);
    assert_int_equal(node_logged(node, "writes are slower"), 1);
    MUST("test ! -e " JOURNAL " && test ! -e a/estoraje.tmp");
    keys_expect_after_cut(node, 3, "small");
}
