/*
 * journal.c - The journals of members. node/journal.c tests a single one.
 */
#include "../support/cluster.h"

static const struct batch keys = {"/key/", 100, 100};

/* Start a cluster whose nodes have `keys` only in their journals, and cut the
 * power of the named nodes. */
static void cluster_start_and_cut_power(const char *names) {
    cluster_create();
    for (const char *name = names; *name != '\0'; name++)
        node_fault(node_named(*name), "noted-syncs", true);
    cluster_add("abc");
    for (const char *name = names; *name != '\0'; name++)
        node_fault(node_named(*name), "hanging-log-sync", true);
    batch_put(a, keys);
    cluster_kill(names);
    for (const char *name = names; *name != '\0'; name++) {
        node_cut_power(node_named(*name));
        node_fault(node_named(*name), "hanging-log-sync", false);
        assert_false(node_stores(node_named(*name), keys.prefix + 1));
    }
}

TEST_CASE(any_two_nodes_have_all_writes_after_all_have_lost_power) {
    cluster_start_and_cut_power("abc");
    cluster_spawn("bc");
    WAIT_UNTIL(is_ready(b));
    batch_expect(b, keys);
}

/* The member has no vote meanwhile, so it must report its loss to etcd. */
static void expect_refill_after(const char *damage) {
    cluster_start_and_cut_power("c");
    load_start("ab", MOVING);
    MUST("journal=c/estoraje.journal && %s", damage);
    cluster_add("c");
    assert_int_equal(node_logged(c, "c/estoraje.journal is"), 1);
    assert_true(node_metric(c, "corrupt_logs") == PARTITIONS);
    batch_await(c, keys);
    load_finish();

    /* The new logs get a new journal. */
    node_restart(c);
    assert_int_equal(node_logged(c, "estoraje.journal is"), 0);
}

TEST_CASE(member_without_its_journal_is_refilled) {
    expect_refill_after("rm $journal");
}

TEST_CASE(member_with_a_damaged_commit_is_refilled) {
    expect_refill_after("sed -i 's,key/00001,key/0000X,' $journal");
}

TEST_CASE(member_with_the_journal_of_another_is_refilled) {
    expect_refill_after("cp a/estoraje.journal $journal");
}

/* The replay mends these logs, so only the first start can tell. */
TEST_CASE(member_sets_all_logs_aside_that_have_been_put_back) {
    cluster_start("abc");
    MUST("mkdir copy && cp c/0[37].data copy");
    put_into_log(c, 3, 1, "later");
    put_into_log(c, 7, 1, "later");
    WAIT_UNTIL(shell("[ $(cat c/0[37].data | grep -c later) = 2 ]") == 0);
    pass_time(30);
    WAIT_UNTIL(
        shell("head -n 1 c/estoraje.journal | grep -q ' \\(.*\\) \\1 '") == 0);
    node_kill(c);
    MUST("cp copy/* c");
    node_spawn(c);
    expect_exit(c, 1, "ends too early; 2 of 32 logs are now set aside");

    cluster_add("c");
    MUST("grep -q later c/03.data && grep -q later c/07.corrupt");
}

/* Let a standalone node merge all logs of some nodes, as the guide does. */
static struct node *salvager_start(const char *names) {
    struct node *salvager = node_new("salvager");

    MUST("mkdir salvager && touch salvager/accept-loss && "
         "for n in $(seq -w 0 31); do { echo; cat [%s]/$n.*; } "
         ">salvager/$n.data; done",
         names);
    node_start(salvager);
    return salvager;
}

TEST_CASE(logs_that_all_have_set_aside_have_each_intact_commit) {
    cluster_start_and_cut_power("abc");
    MUST("sed -i '1s/journal/journam/' [abc]/estoraje.journal");
    cluster_spawn("abc");
    WAIT_UNTIL(is_unready_with(a, "accept-loss"));
    assert_true(is_unready_with(a, "salvage"));
    assert_int_equal(node_logged(a, "32 of 32 logs are now set aside"), 1);

    MUST("touch a/accept-loss");
    WAIT_UNTIL(node_logged(a, "is deleted; the files NN.corrupt") == 1);
    batch_expect(salvager_start("abc"), keys);
}

TEST_CASE(salvage_is_named_while_the_other_replicas_are_gone) {
    cluster_start_and_cut_power("abc");
    MUST("rm a/estoraje.journal");
    node_spawn(a);
    WAIT_UNTIL(is_unready_with(a, "salvage the logs 00 01"));
}

TEST_CASE(log_with_a_damaged_header_is_set_aside_with_its_commits) {
    cluster_start_and_cut_power("c");
    MUST("sed -i '1s/open/opem/' c/07.data");
    node_spawn(c);
    expect_exit(c, 1, "07.corrupt");
    MUST("grep -q %s c/07.corrupt", keys.prefix + 1);
}

TEST_CASE(member_that_cannot_set_all_logs_aside_changes_none) {
    cluster_start("abc");
    node_kill(c);
    MUST("rm c/estoraje.journal && touch c/20.corrupt && cp -R c before");
    node_spawn(c);
    expect_exit(c, 1, "20.corrupt exists already");
    MUST("diff -r c before");
}

TEST_CASE(member_needs_no_journal_after_a_clean_stop) {
    cluster_start("abc");
    batch_put(a, keys);
    char *view = file_read("a/view", nullptr);
    node_stop(c);
    MUST("test ! -e c/estoraje.journal");
    cluster_add("c");
    assert_true(node_metric(c, "corrupt_logs") == 0);
    assert_string_equal(file_read("c/view", nullptr), view);
}

/* Each member is copied, stopped and copied again, just after some writes. */
TEST_CASE(members_that_rsync_moves_together_keep_their_logs) {
    const char *pass = "for n in a b c; do rsync -a --delete $n moved; done";

    test_needs("rsync");
    cluster_start("abc");
    char *view = file_read("a/view", nullptr);
    MUST("%s", pass);
    second_await();
    batch_put(a, keys);
    MUST("%s", pass);
    cluster_signal("abc", SIGTERM);
    for (const char *name = "abc"; *name != '\0'; name++)
        expect_exit(node_named(*name), 0, "stopped");
    MUST("%s && rm -r a b c && mv moved/* .", pass);

    cluster_add("abc");
    batch_expect(b, keys);
    assert_string_equal(file_read("a/view", nullptr), view);
}

/* A program such as `jdupes -L` would turn equal files into links to one. That
 * does harm to those which a node changes in place. */
static void expect_different_files(void) {
    MUST("sha1sum $(ls [abc]/* | grep -E 'data|journal|generation') >sums");
    assert_string_equal(output("sort sums | uniq -Dw 40"), "");
}

TEST_CASE(no_two_logs_journals_or_generations_of_a_cluster_are_equal) {
    cluster_start("abc");
    expect_different_files();
    batch_put(a, keys);
    node_stop(a);
    node_stop(b);
    node_stop(c);
    expect_different_files();
}
