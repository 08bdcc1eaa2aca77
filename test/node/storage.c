/*
 * storage.c - Crashes, corruption, and disks that fail.
 *
 * A node may refuse to work, but it must never give a wrong value, or a 404 for
 * a key that it has stored. The tests know the names of the files, but little
 * about their format: they find a key's log by searching for its value.
 */
#include "../support/harness.h"

/* The log that holds "key". */
static const char *path;

static void key_put_twice(const struct node *node) {
    put(node, "/key", "old-value");
    put(node, "/key", "new-value");
    path = node_log_with(node, "new-value");
}

/* Return a running node in which "key" was "old-value" and is "new-value". */
static struct node *node_with_a_key(const char *flags) {
    struct node *node = node_run(flags);

    key_put_twice(node);
    return node;
}

/* Return the size of that log, unless it has zeros. */
static size_t records_end(void) {
    return strlen(file_read(path, nullptr));
}

/* ---- Recovery */

TEST_CASE(restart_keeps_etag_type_and_deletes) {
    struct node *node = node_with_a_key("");
    struct response before =
        http_expect(node, "PUT /%0A%20", "Content-Type: a/b; c\r\n", "\n", 200);

    put(node, "/key", nullptr);
    put(node, "/empty", "");
    node_restart(node);

    struct response after = http(node, "GET /%0A%20", "", nullptr);
    assert_string_equal(after.body, "\n");
    assert_string_equal(response_header(after, "Content-Type"), "a/b; c");
    assert_string_equal(response_header(after, "ETag"),
                        response_header(before, "ETag"));
    expect_read(node, "/key", nullptr);
    expect_read(node, "/empty", "");
}

/* A power failure leaves the log as it was before a write, then a part of the
 * new record, and then perhaps zeros or bytes that were never written. */
TEST_CASE(torn_write_is_discarded) {
    const struct {
        size_t percent_kept, filler_bytes;
        int filler;
    } tears[] = {{0, 100, 0xff},   {10, 0, 0}, {40, 100, 0xff}, {80, 60000, 0},
                 {95, 4096, 0xa5}, {99, 0, 0}, {99, 100, 0}};
    struct node *node = node_with_a_key("");
    size_t start = records_end();

    directory_copy("a", "before");
    put(node, "/key", "torn-value");
    const char *record = file_read(path, nullptr) + start;

    for (size_t i = 0; i < COUNT(tears); i++) {
        node_kill(node);
        directory_copy("before", "a");
        MUST("truncate -s %zu %s", start, path);
        FILE *log = fopen(path, "a");
        fwrite(record, 1, strlen(record) * tears[i].percent_kept / 100, log);
        for (size_t j = 0; j < tears[i].filler_bytes; j++)
            fputc(tears[i].filler, log);
        fclose(log);

        node_start(node);
        assert_int_equal(node_logged(node, "unfinished write"), 1);
        expect_read(node, "/key", "new-value");
        put(node, "/key", "later-value");
        node_restart(node);
        assert_int_equal(node_logged(node, "unfinished write"), 0);
        expect_read(node, "/key", "later-value");
    }
}

/* Of two records that nobody has synced, only the second reaches the disk. A
 * later write fills the hole exactly. */
TEST_CASE(record_behind_a_hole_never_comes_back) {
    const char *value = repeated('v', 40000);
    struct node *node = node_with_a_key("-sync second");
    char *before = file_read(path, nullptr);

    node_fault(node, "hanging-sync", true);
    put(node, "/key", value);
    size_t hole_end = records_end(), len;
    put(node, "/key", "stray-value");
    node_kill(node);
    node_fault(node, "hanging-sync", false);
    char *bytes = file_read(path, &len);
    strncpy(bytes, before, hole_end); /* This fills up with zeros. */
    file_write(path, bytes, len);

    node_start(node);
    assert_int_equal(node_logged(node, "unfinished write"), 1);
    put(node, "/key", value);
    node_restart(node);
    expect_read(node, "/key", value);
}

/* A machine without a battery boots in 1970, and learns the time later. */
TEST_CASE(unset_clock_neither_expires_nor_revives_keys) {
    struct node *node = node_with_a_key("");

    put(node, "/key", nullptr);
    http_expect(node, "PUT /expiring", "TTL: 3600\r\n", "1", 200);
    node_fault(node, "unset-clock", true);
    node_restart(node);
    for (int i = 0; i < 3; i++) {
        expect_read(node, "/key", nullptr);
        pass_time(25);
        expect_read(node, "/expiring", "1");
    }
}

/* One log has all the data, and takes 35 seconds to read. */
TEST_CASE(long_start_logs_its_progress_every_ten_seconds) {
    struct node *node = node_run_without_timeouts("");

    put(node, "/key", text("large%s", repeated('v', MIB)));
    path = node_log_with(node, "large");
    node_restart(node);
    assert_int_equal(node_logged(node, "still reading"), 0);

    node_stop(node);
    MUST("sed 1d %s >record && for i in $(seq 34); do cat record; done >>%s",
         path, path);
    node_fault(node, "slow-read", true);
    node_start(node);
    assert_int_equal(node_logged(node, "still reading"), 3);

    /* Each line has a different amount. */
    MUST("[ $(grep -o 'still reading.*' a.log | uniq | wc -l) = 3 ]");
}

/* ---- The saved index */

#define INDEX "a/estoraje.index"

/* Start a node, and return true if it has read the value "unread". That read
 * fails, so the node needs a second start. */
static bool start_reads_values(struct node *node) {
    node->prefix = "env UNREADABLE=unread";
    node_spawn(node);
    node->prefix = "";
    WAIT_UNTIL(is_listening(node) || !process_is_running(node->pid));
    if (process_is_running(node->pid))
        return false;
    expect_exit(node, 1, "cannot read");
    node_start(node);
    return true;
}

/* Return a stopped node with all kinds of entries in the log of "key". */
static struct node *node_with_saved_index(void) {
    struct node *node = node_run("");

    put(node, key_in_log(7, 0), repeated('v', 4 * MIB));
    put(node, key_in_log(7, 0), "compacted");
    WAIT_UNTIL(node_metric(node, "log_bytes") < MIB);
    put(node, key_in_log(7, 1), "unread");
    put(node, key_in_log(7, 1), nullptr);
    http_expect(node, text("PUT %s", key_in_log(7, 2)),
                "TTL: 3600\r\nContent-Type: a/b c\r\n", repeated('v', 100000),
                200);
    node_stop(node);
    return node;
}

static void expect_saved_keys(const struct node *node) {
    struct response head =
        http_expect(node, text("HEAD %s", key_in_log(7, 2)), "", nullptr, 200);

    assert_string_equal(response_header(head, "Content-Type"), "a/b c");
    assert_non_null(response_header(head, "TTL"));
    expect_read(node, key_in_log(7, 0), "compacted");
    expect_read(node, key_in_log(7, 1), nullptr);
    expect_read(node, key_in_log(7, 2), repeated('v', 100000));
}

TEST_CASE(only_the_first_start_after_a_stop_leaves_the_values_alone) {
    struct node *node = node_with_saved_index();

    assert_false(start_reads_values(node));
    assert_int_equal(node_logged(node, "took 32 of 32 logs from the saved"), 1);
    MUST("test ! -e " INDEX);
    expect_saved_keys(node);
    char *listing = http(node, "GET /?list&sizes", "", nullptr).body;
    double live_bytes = node_metric(node, "live_bytes");

    node_kill(node);
    assert_true(start_reads_values(node));
    expect_read(node, "/?list&sizes", listing);
    assert_true(node_metric(node, "live_bytes") == live_bytes);
}

TEST_CASE(log_is_read_if_it_or_its_saved_index_has_changed) {
    const char *const changes[] = {
        "rm " INDEX,
        ": >" INDEX,
        "truncate -s 2k " INDEX,
        "sed -i 's,a/b c,a/b d,' " INDEX,
        "sed -i '8s/ 0/ f/' " INDEX,
        "cp earlier.index " INDEX,
        "cp -p a/07.data copy && mv copy a/07.data",
        "cp -p a/07.data copy && cp -p copy a/07.data",
        "touch a/accept-loss"};
    struct node *node = node_with_saved_index();

    MUST("cp " INDEX " earlier.index");
    for (size_t i = 0; i < COUNT(changes); i++) {
        MUST("%s", changes[i]);
        EXPECT(start_reads_values(node), "%s goes unnoticed", changes[i]);
        expect_saved_keys(node);
        node_stop(node);
    }

    /* A change to another log does not matter. */
    MUST("touch a/08.data");
    assert_false(start_reads_values(node));
    assert_int_equal(node_logged(node, "took 31 of 32 logs from the saved"), 1);

    node_stop(node);
    MUST("chown -R $(id -u) a");
    node_start(node);
    assert_int_equal(node_logged(node, "took 0 of 32 logs from the saved"), 1);
}

TEST_CASE(stop_goes_without_a_saved_index_if_the_disk_is_full) {
    struct node *node = node_with_saved_index();

    node_fault(node, "root-reserve", true);
    node_start(node);
    node_stop(node);
    MUST("test ! -e " INDEX);
    assert_true(start_reads_values(node));
    expect_saved_keys(node);
}

/* Each log stays below the limit on the size of a file, but the index does not.
 */
TEST_CASE(stop_succeeds_although_the_saved_index_cannot_be_written) {
    struct node *node = node_new("a");

    node->prefix = "sh -c 'ulimit -f 20 && exec \"$@\"' sh";
    node_start(node);
    http_expect_many(node, "PUT /key", "1", 1000, 200);
    node_stop(node);
    node_start(node);
    http_expect_many(node, "GET /key", nullptr, 1000, 200);
}

/* ---- Corruption */

/* Only the last seconds before a crash may pass for a torn write. */
TEST_CASE(damage_is_noticed_after_a_crash) {
    const char *const modes[] = {"-sync always", "-sync second"};

    for (size_t i = 0; i < COUNT(modes); i++) {
        struct node *node = node_with_a_key(modes[i]);

        pass_time(60);
        node_kill(node);
        node_damage(node, "new-value");
        expect_refused_start(node, path);
        MUST("rm -r a");
    }
}

/* Recovery must not read all the rest in search of this record's end. */
TEST_CASE(damage_at_the_start_of_a_long_log_is_noticed) {
    struct node *node = node_with_a_key("");

    node_stop(node);
    MUST("sed -i '2s/ /X/' %s && truncate -s 2G %s", path, path);
    node_fault(node, "traced-reads", true);
    node_spawn(node);
    expect_exit(node, 1, "is corrupt at offset");
    assert_in_range(occurrences(file_read("a.trace", nullptr), "r"), 1, 1000);
}

/* A misdirected write puts the key's old record in the place of the new one.
 * The checksums hold, so only the index can tell that the record is wrong. */
static void record_misplace(void) {
    size_t len;
    char *bytes = file_read(path, &len);
    char *old_value = memmem(bytes, len, "old-value", strlen("old-value"));
    char *new_value = memmem(bytes, len, "new-value", strlen("new-value"));
    size_t size = (size_t)(new_value - old_value);
    char *end = bytes + records_end();

    memcpy(end - size, end - 2 * size, size);
    file_write(path, bytes, len);
}

TEST_CASE(damage_under_a_running_node_is_never_served) {
    for (int damage = 0; damage < 3; damage++) {
        struct node *node = node_with_a_key("");

        if (damage == 0)
            node_damage(node, "new-value");
        if (damage == 1)
            record_misplace();
        if (damage == 2)
            MUST("truncate -s %zu %s", records_end() - 5, path);
        http_expect(node, "GET /key", "", nullptr, 0);
        expect_exit(node, 1, path);
        MUST("test -e %s && rm -r a", path);
    }
}

/* Each round finds the NN.corrupt of an earlier one. The round with "rm" shows
 * that no key comes back from there, and that accept-loss acts only once. The
 * third round turns the last record into zeros. */
TEST_CASE(damaged_log_is_refused_until_the_loss_is_accepted) {
    const struct {
        const char *damage, *value;
        unsigned others; /* At least so many other keys survive. */
    } cases[] = {
        {"sed -i s/new-value/new-vague/", "old-value", 100},
        {"truncate -s $((end - 20))", "old-value", 100},
        {"truncate -s $start $log; truncate -s $end", "old-value", 100},
        {"rm", nullptr, 80},
        {": >", nullptr, 80}};
    struct node *node = node_with_a_key("");

    http_expect_many(node, "PUT /other", "1", 100, 200);
    for (size_t i = 0; i < COUNT(cases); i++) {
        size_t start = records_end();

        put(node, "/key", "new-value");
        node_stop(node);
        MUST("log=%s start=%zu end=%zu; %s $log", path, start, records_end(),
             cases[i].damage);

        bool has_both = i > 0 && access(path, F_OK) == 0;
        expect_refused_start(node, has_both ? path : "accept-loss");
        file_write("a/accept-loss", "", 0);
        if (has_both) {
            expect_refused_start(node, ".corrupt exists");
            MUST("rm a/*.corrupt");
        }
        node_start(node);
        node_restart(node);
        expect_read(node, "/key", cases[i].value);
        char *statuses = http_many(node, "GET /other", "", nullptr, 100);
        assert_in_range(occurrences(statuses, "200"), cases[i].others, 100);
    }
}

TEST_CASE(incomplete_or_mixed_up_backup_is_refused) {
    struct node *node = node_with_a_key("");
    const char *sibling = strcmp(path, "a/00.data") ? "00.data" : "01.data";

    node_stop(node);
    MUST("mv a intact && mkdir a && cp intact/*.data a && rm a/%s", sibling);
    expect_refused_start(node, sibling);
    MUST("cp %s a/%s", path, sibling);
    expect_refused_start(node, sibling);
}

/* ---- Salvage */

/* Flip one bit in a copy of the directory "intact", and accept the loss. */
static void bit_flip(struct node *node, size_t offset) {
    size_t len;

    directory_copy("intact", "a");
    char *bytes = file_read(path, &len);
    bytes[offset] ^= 1;
    file_write(path, bytes, len);
    file_write("damaged", bytes, len);
    expect_refused_start(node, "accept-loss");
    file_write("a/accept-loss", "", 0);
}

/* The node must keep the damaged file, and have just these records instead. */
static void expect_salvage(struct node *node, const char *records) {
    node_start(node);
    expect_read(node, "/key", "new-value");
    node_kill(node);
    MUST("cmp damaged a/*.corrupt && test ! -e a/*.salvage");
    assert_string_equal(output("sed 1d %s", path), records);
}

TEST_CASE(bad_bit_costs_only_its_record) {
    enum { HEADER = 57, LINE = 66, RECORD = LINE + sizeof "old-value" };
    const struct {
        size_t start, lost_bytes, flips[5];
    } parts[] = {
        /* The name, the partition, the offset, the checksum and the end. */
        {0, 0, {0, 22, 46, 50, HEADER - 1}},
        /* The checksum, the size, the key, the value and the final newline. */
        {HEADER, RECORD, {0, 14, 61, LINE, RECORD - 1}}};
    struct node *node = node_with_a_key("");

    node_stop(node);
    directory_copy("a", "intact");
    const char *records = file_read(path, nullptr) + HEADER;

    for (size_t i = 0; i < COUNT(parts); i++) {
        for (size_t j = 0; j < COUNT(parts[i].flips); j++) {
            bit_flip(node, parts[i].start + parts[i].flips[j]);
            expect_salvage(node, records + parts[i].lost_bytes);
            MUST("grep -q 'all but %zu ' a.log", parts[i].lost_bytes);
        }
    }
}

/* What is left of the last value has a copy of the record with "old-value". */
TEST_CASE(salvage_counts_what_is_cut_off_and_undoes_no_intact_write) {
    struct node *node = node_with_a_key("");
    size_t start = records_end();

    put(node, "/key", output("head -n 3 %s && seq 1000", path));
    node_stop(node);
    size_t end = records_end();
    MUST("truncate -s %zu %s && touch a/accept-loss", end - 1000, path);
    node_start(node);
    expect_read(node, "/key", "new-value");
    assert_int_equal(node_logged(node, text("all but %zu ", end - start)), 1);

    /* Without a header, the size of the file marks the end. */
    put(node, "/key", "last-value");
    node_stop(node);
    MUST("rm a/*.corrupt && touch a/accept-loss");
    MUST("sed -i 's/estoraje/damaged!/; s/last-value/lost-value/' %s", path);
    end = records_end();
    node_start(node);
    assert_int_equal(
        node_logged(node, text("all but %zu ", end - records_end())), 1);
}

TEST_CASE(salvage_survives_a_bad_disk_and_a_kill_at_any_step) {
    struct node *node = node_with_a_key("");
    const char *last_record = output("sed -n 4,5p %s", path);

    node_stop(node);
    node_damage(node, "old-value");
    MUST("cp %s damaged && touch a/accept-loss && cp -R a before", path);
    node_fault(node, "no-space", true);
    expect_refused_start(node, "needs 1 MiB");
    node_fault(node, "no-space", false);

    /* Deleting accept-loss is the last step. */
    bool is_done = false;
    for (int step = 1; !is_done; step++) {
        directory_copy("before", "a");
        node->prefix = text("env KILL_AT=%d", step);
        node_spawn(node);
        assert_int_equal(process_wait(node->pid), 128 + SIGKILL);
        node->pid = 0;
        is_done = access("a/accept-loss", F_OK) != 0;
        node->prefix = "";
        expect_salvage(node, last_record);
    }

    /* Without an intact record, the first write to the copy is its header. */
    directory_copy("before", "a");
    MUST("sed -i 2,9d %s", path);
    node_fault(node, "failing-write", true);
    node_spawn(node);
    expect_exit(node, 1, ".salvage: ");
}

/* ---- A faulty disk */

/* The clock stands still, so no checkpoint syncs a log. */
TEST_CASE(disk_error_ends_the_node_and_names_the_cure) {
    struct node *node = node_run_without_timeouts("");

    key_put_twice(node);
    const char *const cases[][4] = {
        {"failing-write", "PUT /key", "backup", path},
        {"over-quota", "PUT /key", "free space", path},
        {"failing-sync", "PUT /key", "backup", "a/estoraje.journal"},
        {"failing-read", "GET /key", "backup", path}};

    for (size_t i = 0; i < COUNT(cases); i++) {
        node_fault(node, cases[i][0], true);
        http_expect(node, cases[i][1], "", "new-value", 0);
        expect_exit(node, 1, cases[i][2]);
        MUST("tail -n 1 a.log | grep -q 'cannot .* %s'", cases[i][3]);
        node_fault(node, cases[i][0], false);
        node_start(node);
        expect_read(node, "/key", "new-value");
    }
}

/* XFS drops a page that it has failed to write, so a read may find other bytes
 * before any sync has reported the failure. The journal has the record. */
TEST_CASE(page_whose_write_has_failed_is_not_called_corrupt) {
    struct node *node = node_run_without_timeouts("");

    key_put_twice(node);
    node_fault(node, "failing-log-sync", true);
    node_damage(node, "new-value");
    http_expect(node, "GET /key", "", nullptr, 0);
    expect_exit(node, 1, text("cannot sync %s", path));
    assert_int_equal(node_logged(node, "corrupt"), 0);

    node_fault(node, "failing-log-sync", false);
    node_start(node);
    expect_read(node, "/key", "new-value");
}

/* The clock stands still, so the header does not cover the records yet. */
TEST_CASE(failed_read_is_not_taken_for_a_torn_write) {
    struct node *node = node_run_without_timeouts("");

    put(node, "/key", "acknowledged");
    node_kill(node);
    node->prefix = "env UNREADABLE=acknowledged";
    expect_refused_start(node, "reboot");
    node->prefix = "";
    node_start(node);
    expect_read(node, "/key", "acknowledged");
}

/* After a failed sync on ext4, a record can be intact in the cache but not on
 * the disk, even when recovery has rewritten it. The fault imitates that. */
TEST_CASE(record_that_is_rewritten_in_vain_is_cut_off) {
    struct node *node = node_run_without_timeouts("");

    put(node, "/key", "old-value");
    put(node, "/key", repeated('v', 6 * MIB));
    node_kill(node);
    node_fault(node, "hidden-damage", true);
    node_start(node);
    assert_int_equal(node_logged(node, "unfinished write"), 1);
    expect_read(node, "/key", "old-value");
}

/* mkfs must really write the journal. If a write to that failed, ext4 would
 * become read-only. */
#define MKFS_EXT4                                      \
    "UNIX_IO_NOZEROOUT=1 mkfs.ext4 -b 4096 -N 256 -E " \
    "nodiscard,lazy_itable_init=0"

/* These are commands for the disk of thin_disk_create(). Without fstrim, the
 * pool would keep freed blocks, and a write to one might not fail. */
#define FILL_POOL "'sync -f disk; ! cat /dev/zero >pool/filler' 2>cat.log"
#define REMOUNT                                        \
    "'umount disk && mount -o loop pool/image disk &&" \
    " fstrim disk'"

/* Give a node a file system in a sparse image on a tmpfs, the "pool". While the
 * pool is full, writes to new blocks fail, as on thin-provisioned storage. The
 * mounts vanish with their process. Return a prefix for commands on them. */
static char *thin_disk_create(struct node *node, const char *mkfs) {
    if (shell("exec >mount.log 2>&1; unshare -m losetup -f") != 0)
        test_skip("mounting an image needs root and loop devices");
    MUST("mkdir pool disk");
    pid_t pid = process_start(
        "exec unshare -m sh -ec 'mount -t tmpfs -o size=100m none pool;"
        " truncate -s 320m pool/image; %s -q pool/image;"
        " mount -o loop pool/image disk; touch mounted; exec sleep 600'",
        mkfs);
    WAIT_UNTIL(access("mounted", F_OK) == 0 || !process_is_running(pid));
    if (!process_is_running(pid))
        test_skip("this kernel cannot mount an image of ext4 or XFS");
    node->flags = text("-dataPath /proc/%d/cwd/disk/a", (int)pid);
    path = text("/proc/%d/cwd/disk/a/00.data", (int)pid);
    return text("nsenter -t %d -m -w sh -c", (int)pid);
}

constexpr int BLOCK_BYTES = 4096;

/* Write a value whose record ends with a block, and that is too large for the
 * journal. Return that value. ext4 would scatter a smaller file, and become
 * read-only if it failed to write the block that lists the pieces.
 *
 * The next record then begins in a block that the pool does not have yet, and
 * is sure to fail while the pool is full. If its beginning fitted, some kernels
 * would store just that part, and report a success. */
static char *put_whole_blocks(const struct node *node, char byte) {
    enum { RECORD_OVERHEAD = 67 };
    size_t excess = (records_end() + RECORD_OVERHEAD) % BLOCK_BYTES;
    char *value = repeated(byte, 16 * BLOCK_BYTES - excess);
    size_t size;

    put(node, "/key", value);
    file_read(path, &size);
    assert_true(size == records_end() && size % BLOCK_BYTES == 0);
    return value;
}

/* The node sees its sync fail, or is killed first so that nobody sees the
 * error, or the cache drops the log before the next start. In the end, we mount
 * the disk again to see what it really has. */
static void expect_sound_logs_after_failed_syncs(const char *mkfs) {
    enum { EXITS, IS_KILLED, LOSES_CACHE, ROUNDS };
    struct node *node = node_new("a");
    char *on_disk = thin_disk_create(node, mkfs);

    node_start(node);
    for (int round = 0; round < ROUNDS; round++) {
        char *recent = put_whole_blocks(node, 'r');
        MUST("%s " FILL_POOL, on_disk);
        node_fault(node, "hanging-sync", round == IS_KILLED);
        http_start(node, "PUT /key", "", repeated('v', 100000));
        if (round != IS_KILLED) {
            expect_exit(node, 1, "cannot sync");
        } else {
            node_await_hang(node, "hanging-sync");
            node_kill(node);
            shell("%s 'sync -f disk' 2>sync.log", on_disk);
        }
        node_fault(node, "hanging-sync", false);
        MUST("%s 'rm pool/filler'", on_disk);
        if (round == LOSES_CACHE)
            MUST("%s 'dd if=disk/a/00.data iflag=nocache count=0' 2>dd.log",
                 on_disk);

        /* Until the next mount, ext4 may refuse to read the failed page. If it
         * has scattered the log after all, it is even read-only until then. The
         * kernel may evict that page at any time, and so in any round. */
        node_spawn(node);
        WAIT_UNTIL(is_ready(node) || !process_is_running(node->pid));
        if (!process_is_running(node->pid)) {
            bool is_read_only = node_logged(node, "Read-only file system") > 0;

            expect_exit(node, 1, is_read_only ? "check the disk" : "reboot");
            MUST("%s " REMOUNT, on_disk);
            node_start(node);
        }
        char *value = http_expect(node, "GET /key", "", nullptr, 200).body;
        assert_true(strcmp(value, recent) == 0 || strlen(value) == 100000);
        char *last = put_whole_blocks(node, 'l');
        node_stop(node);
        MUST("%s " REMOUNT, on_disk);
        node_start(node);
        expect_read(node, "/key", last);
    }
}

TEST_CASE(failed_sync_leaves_no_hole_on_ext4) {
    test_needs("mkfs.ext4");
    expect_sound_logs_after_failed_syncs(MKFS_EXT4);
}

TEST_CASE(failed_sync_leaves_no_hole_on_xfs) {
    test_needs("mkfs.xfs");
    expect_sound_logs_after_failed_syncs("mkfs.xfs");
}

/* Give the pool back the unused frames of the journal, as storage does that
 * detects zeros. A commit then fails while the pool is full. fallocate may
 * punch one block beyond its range, so we spare each extent's last block. */
#define THIN_OUT_JOURNAL                                                \
    "'filefrag -e -b1 disk/a/estoraje.journal | tr .: \"  \" |"         \
    " grep -E \"^ *[0-9]+ \" | while read -r _ _ _ start _ bytes _; do" \
    " test $bytes = 4096 ||"                                            \
    " fallocate -d -o $start -l $((bytes - 4096)) pool/image; done'"

/* Small writes are durable only in the journal when the sync of a checkpoint
 * fails, and in the last round when that of a commit does. In the first round,
 * the machine reboots at once, and so loses the records in its cache. */
static void expect_no_loss_after_failed_small_syncs(const char *mkfs) {
    enum { REBOOT, CHECKPOINT, COMMIT, ROUNDS };
    struct node *node = node_new("a");
    char *on_disk = thin_disk_create(node, mkfs);

    test_needs("filefrag");
    node_fault(node, "stopped-clock", true);
    node_start(node);
    for (int round = 0; round < ROUNDS; round++) {
        char *value = repeated((char)('a' + round), 3000);

        put_whole_blocks(node, 'r');
        if (round != COMMIT)
            MUST("%s " FILL_POOL, on_disk);
        put_into_log(node, 0, 20, value);
        if (round != COMMIT) {
            MUST("printf %%20s >>time-passed");
            expect_exit(node, 1, "00.data");
        } else {
            MUST("%s " THIN_OUT_JOURNAL, on_disk);
            MUST("%s " FILL_POOL, on_disk);
            http_expect(node, "PUT /other", "", repeated('v', 30000), 0);
            expect_exit(node, 1, "estoraje.journal");
        }
        assert_int_equal(node_logged(node, "cannot sync"), 1);
        MUST("%s 'rm pool/filler'", on_disk);
        if (round == REBOOT)
            MUST("%s " REMOUNT, on_disk);

        /* This start may need a reboot, but must not make things worse. */
        node_spawn(node);
        WAIT_UNTIL(is_ready(node) || !process_is_running(node->pid));
        if (process_is_running(node->pid))
            node_stop(node);
        else
            expect_exit(node, 1, "free space");
        MUST("%s " REMOUNT, on_disk);
        node_start(node);
        for (int i = 0; i < 20; i++)
            expect_read(node, key_in_log(0, i), value);
    }
}

TEST_CASE(failed_checkpoint_or_commit_loses_nothing_on_ext4) {
    test_needs("mkfs.ext4");
    expect_no_loss_after_failed_small_syncs(MKFS_EXT4);
}

TEST_CASE(failed_checkpoint_or_commit_loses_nothing_on_xfs) {
    test_needs("mkfs.xfs");
    expect_no_loss_after_failed_small_syncs("mkfs.xfs");
}

/* Logs are restored while the pool is full, so they are intact only in the
 * cache. A node that served them would lose them at the next reboot. */
TEST_CASE(copy_that_has_not_reached_the_disk_is_refused) {
    test_needs("mkfs.ext4");
    struct node *node = node_run("");

    http_expect_many(node, "PUT /key", repeated('v', 10000), 600, 200);
    node_stop(node);
    char *on_disk = thin_disk_create(node, MKFS_EXT4);
    MUST("%s 'mkdir disk/a'", on_disk);
    MUST("%s " FILL_POOL, on_disk);
    MUST("%s 'cp a/*.data disk/a; sync -f disk; rm pool/filler' 2>sync.log",
         on_disk);

    /* Only the first start is told of the error. */
    for (int start = 0; start < 2; start++) {
        node_spawn(node);
        expect_exit(node, 1, "00.data");
    }
}

TEST_CASE(file_system_that_cannot_sync_a_directory_is_refused) {
    struct node *node = node_new("a");

    node_fault(node, "no-directory-sync", true);
    node_spawn(node);
    expect_exit(node, 1, "this file system will not do");
}

/* Some volumes of a Mac refuse F_FULLFSYNC in this way. */
TEST_CASE(file_system_that_refuses_each_sync_is_named_once) {
    struct node *node = node_with_a_key("");

    node_stop(node);
    node_fault(node, "no-full-sync", true);
    expect_refused_start(node, "F_FULLFSYNC");
    assert_int_equal(node_logged(node, strerror(ENOTTY)), 1);
    assert_int_equal(node_logged(node, "permissions"), 0);
}

/* On macOS, fsync() leaves the data in the disk's own cache. We build a server
 * that has F_FULLFSYNC. It creates a store, writes, compacts, recovers from a
 * crash, salvages a log, and then prepares to found a cluster. */
TEST_CASE(each_sync_uses_f_fullfsync_where_that_is_defined) {
    const char *const paths[] = {"/a\n",        "/07.data",
                                 "/compacting", ".salvage",
                                 "/generation", "/estoraje.journal"};
    struct node *node = node_new("a");

    MUST("${CC:-cc} -std=c23 -pthread -DF_FULLFSYNC=51 -o macos"
         " '%s/estoraje.c' '%s/ring.c'",
         checkout, checkout);
    node->prefix = "sh -c 'shift && exec ./macos \"$@\"' sh";
    node_fault(node, "traced-syncs", true);
    node_start(node);
    put_into_log(node, 7, 1, repeated('v', 4 * MIB));
    put_into_log(node, 7, 2, "precious");
    WAIT_UNTIL(node_metric(node, "log_bytes") < MIB);
    node_restart(node);
    node_stop(node);

    node_damage(node, "precious");
    MUST("touch a/accept-loss");
    node_start(node);
    node_stop(node);
    node->flags = text("-etcd http://127.0.0.1:%d", port_reserve());
    node_spawn(node);
    WAIT_UNTIL(is_listening(node));
    node_stop(node);

    char *trace = file_read("a.trace", nullptr);
    assert_int_equal(occurrences(trace, "F_FULLFSYNC "),
                     occurrences(trace, "\n"));
    for (size_t i = 0; i < COUNT(paths); i++)
        EXPECT(strstr(trace, paths[i]) != nullptr, "%s is not synced",
               paths[i]);
}

/* By default, SIGXFSZ would end the process without a word. */
TEST_CASE(file_size_limit_is_a_disk_error) {
    struct node *node = node_with_a_key("");

    put(node, "/key", repeated('v', MIB));
    node->prefix = "sh -c 'ulimit -f 1000 && exec \"$@\"' sh";
    node_stop(node);
    node_start(node);
    http_expect(node, "PUT /key", "", "1", 0);
    expect_exit(node, 1, strerror(EFBIG));
}

TEST_CASE(sync_second_acknowledges_first_and_syncs_later) {
    struct node *node = node_run("-sync second");

    node_fault(node, "hanging-sync", true);
    put(node, "/key", "1");
    expect_read(node, "/key", "1");
    node_await_hang(node, "hanging-sync");
}

/* ---- Other programs. Whatever they do to the logs, the node's descriptors go
 * on working, and writes would vanish only at the next start. */

TEST_CASE(deleted_directory_or_log_ends_the_node) {
    struct node *node = node_run("-dataPath doomed");

    MUST("rm -r doomed");
    expect_exit(node, 1, "doomed");
    node_start(node);
    MUST("rm doomed/07.data");
    expect_exit(node, 1, "07.data");
}

/* Return a running node whose clock stands still. It looks at its logs only
 * when the test lets time pass, or stops it. */
static struct node *node_on_own_disk(void) {
    struct node *node = node_new("a");

    disk_create(node, 400);
    node_fault(node, "stopped-clock", true);
    node_start(node);
    return node;
}

/* This is pass_time(1) for a node that is about to exit. */
static void next_second(void) {
    MUST("printf . >>time-passed");
}

/* With a write after the change, the node has a new header to write too. */
DISK_TEST_CASE(rotated_or_edited_log_ends_the_node, ALSO_IN_SANDBOX) {
    const char *const changes[] = {
        "mv $log $log.1 && : >$log", "cp $log $log.1 && : >$log",
        "cp $log $log.1 && cp $log new && mv new $log"};
    struct node *node = node_on_own_disk();

    for (size_t i = 0; i < COUNT(changes); i++) {
        for (int has_write = 0; has_write <= 1; has_write++) {
            const char *value = text("value-%zu-%d", i, has_write);

            put(node, "/key", value);
            path = node_log_with(node, value);
            pass_time(1);
            MUST("cd a/ && log=%s && %s", path + strlen("a/"), changes[i]);
            if (has_write)
                put(node, "/key", value);
            next_second();
            expect_exit(node, 1, path);

            MUST("mv %s.1 %s", path, path);
            node_start(node);
            expect_read(node, "/key", value);
        }
    }
}

/* The headers of the old logs cover no record after a crash, and all records
 * after a stop. In the last rounds, the node has records of its own. */
DISK_TEST_CASE(logs_that_are_copied_under_a_node_are_left_alone,
               ALSO_IN_SANDBOX) {
    enum { CRASHED, STOPPED, STOPPED_OVER_RECORDS, SOURCES };
    struct node *node = node_on_own_disk();

    for (int source = 0; source < SOURCES; source++) {
        for (int is_stopped_at_once = 0; is_stopped_at_once <= 1;
             is_stopped_at_once++) {
            http_expect_many(node, "PUT /key", "old-value", 300, 200);
            if (source == CRASHED)
                node_kill(node);
            else
                node_stop(node);
            MUST("rm -rf old && mkdir old && mv a/* old");

            node_start(node);
            if (source == STOPPED_OVER_RECORDS)
                http_expect_many(node, "PUT /key", "1", 300, 200);
            MUST("cp old/* a/");
            if (is_stopped_at_once)
                kill(node->pid, SIGTERM);
            else
                next_second();
            expect_exit(node, 1, "a/00.data has been");
            MUST("diff -r %s old a/", source == CRASHED ? "" : "-x *.journal");

            node_start(node);
            http_expect_many(node, "GET /key", nullptr, 300, 200);
        }
    }
}

/* No second passes here. The node first compacts the log, then trims it because
 * space gets short, and then shuts it as it stops. */
DISK_TEST_CASE(housekeeping_spares_a_replaced_log, EVERYWHERE) {
    enum { COMPACTS, TRIMS, STOPS, ROUNDS };
    struct node *node = node_new("a");

    /* With a journal, space would be short from the start. */
    disk_create(node, 155);
    node->flags = "-sync second";
    node_fault(node, "stopped-clock", true);
    for (int round = 0; round < ROUNDS; round++) {
        node_start(node);
        put(node, "/key", repeated('v', round == COMPACTS ? 4 * MIB : 4));
        path = node_log_with(node, "vvvv");
        MUST("{ cat %s && seq 1000; } >longer && cp longer %s", path, path);

        if (round == COMPACTS)
            http_status(node, "DELETE /key", nullptr);
        if (round == TRIMS)
            http_status(node, "PUT /other", repeated('v', 16 * MIB));
        if (round == STOPS)
            kill(node->pid, SIGTERM);
        expect_exit(node, 1, path);
        MUST("tail -n 9 %s | grep -qx 1000 && rm a/*", path);
    }
}

/* dd brings an old header back, as the cache may do after a failed sync. */
DISK_TEST_CASE(harmless_changes_are_not_taken_for_a_replaced_log,
               ALSO_IN_SANDBOX) {
    const char *const changes[] = {
        "cat *.data >/dev/null",
        "touch *.data",
        "touch -d 2001-01-01 *.data",
        "mkdir links && ln *.data links",
        "dd if=first-header of=00.data conv=notrunc 2>/dev/null",
        "chmod 400 *.data",
        "chown 1:1 *.data 2>/dev/null || true"}; /* Only root may do that. */
    struct node *node = node_on_own_disk();

    MUST("cp a/00.data a/first-header");
    for (size_t i = 0; i < COUNT(changes); i++) {
        http_expect_many(node, "PUT /key", "1", 100, 200);
        pass_time(1);
        MUST("cd a/ && %s", changes[i]);
        pass_time(2);
    }
    node_stop(node);
}

/* A log gets a renamed file when it is created, compacted or salvaged. Each
 * stop checks the files of all logs, and must find nothing wrong. */
TEST_CASE(own_renames_raise_no_alarm_on_a_windows_drive) {
    struct node *node = node_new("a");

    node_fault(node, "windows-drive", true);
    node_start(node);
    put(node, "/key", repeated('v', 4 * MIB));
    put(node, "/key", "old-value");
    WAIT_UNTIL(node_metric(node, "log_bytes") < MIB);
    put(node, "/key", "new-value");
    node_stop(node);

    node_damage(node, "new-value");
    file_write("a/accept-loss", "", 0);
    node_start(node);
    expect_read(node, "/key", "old-value");
    put(node, "/key", "last-value");
    node_stop(node);
    node_start(node);
    expect_read(node, "/key", "last-value");
}
