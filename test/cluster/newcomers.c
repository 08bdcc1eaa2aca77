/*
 * newcomers.c - An empty node asks the members before it believes etcd.
 *
 * If etcd has been rolled back, its view places keys on nodes that no longer
 * have them. A newcomer that built on that view would call such keys absent.
 * network.c has one more case, in which a member has the old view too.
 */
#include "../support/cluster.h"

#define ROLLED_BACK "etcd has lost the newest view"
#define UNCONFIRMED "no member confirms"

static const struct batch old_keys = {"/old/", 100, 100};

/* Kill some nodes, and let them have new disks and -replace from now on. */
static void disks_replace(const char *names) {
    cluster_kill(names);
    MUST("rm -r [%s]", names);
    for (const char *name = names; *name != '\0'; name++) {
        struct node *node = node_named(*name);

        node->flags = text("%s -replace", node->flags);
    }
}

/* Create the file accept-loss for a node that has not started yet. */
static void loss_accept_early(const struct node *node) {
    MUST("mkdir %s && touch %s/accept-loss", node->name, node->name);
}

/* ---- etcd has been rolled back */

/* Grow from three nodes to five, and put the view of the three into etcd. */
static void cluster_outgrow_etcd(void) {
    cluster_start("abc");
    batch_put(a, old_keys);
    MUST("cp a/view old-view");
    cluster_add("de");
    etcdctl("put estoraje/view <old-view");
}

/* Put the newest view back. All nodes must then get in, and have all keys. */
static void expect_recovery(const char *newcomers) {
    etcdctl("put estoraje/view <a/view");
    cluster_settle();
    for (const char *name = newcomers; *name != '\0'; name++)
        batch_expect(node_named(*name), old_keys);
}

TEST_CASE(newcomers_wait_until_etcd_has_the_newest_view_again) {
    cluster_outgrow_etcd();
    disks_replace("c");
    load_start("abde", SLOW);
    expect_kept_waiting("cfg", ROLLED_BACK);
    expect_recovery("cfg");
    load_finish();
}

/* Only d and e are running, and the old view names neither of them. */
TEST_CASE(newcomer_waits_while_the_members_of_the_old_view_are_down) {
    cluster_outgrow_etcd();
    cluster_kill("abc");
    expect_kept_waiting("f", UNCONFIRMED);

    cluster_spawn("abc");
    WAIT_UNTIL(is_unready_with(f, ROLLED_BACK));
    expect_recovery("f");
}

/* Neither of the two nodes is a member, so neither can vouch for the view. */
TEST_CASE(empty_nodes_do_not_confirm_a_view_to_each_other) {
    cluster_start("abc");
    node_kill(a);
    disks_replace("bc");
    expect_kept_waiting("bc", UNCONFIRMED);
}

/* After a restore, another history may have reached the members' epoch. */
TEST_CASE(newcomer_waits_for_a_view_of_the_right_epoch_with_other_contents) {
    cluster_start("abc");
    batch_put(a, old_keys);
    etcd_fork_view("s/05 old 00000007 new 00000007/05 old 3 new 3/");
    expect_kept_waiting("d", ROLLED_BACK);
    expect_recovery("d");
}

/* The new c has nobody to ask, and has the address that the others dial. */
TEST_CASE(members_ignore_the_cluster_that_a_newcomer_founds_in_an_empty_etcd) {
    cluster_start("abc");
    batch_put(a, old_keys);
    load_start("ab", SLOW);
    disks_replace("c");
    etcdctl("del estoraje/view");
    node_spawn(c);
    WAIT_UNTIL(node_logged(a, "the view of another cluster") > 0);
    http_expect(c, "GET /old/00000", "", NULL, 503);
    batch_expect(a, old_keys);

    node_kill(c);
    MUST("rm -r c");
    etcdctl("put estoraje/view <a/view");
    cluster_add("c");
    batch_await(c, old_keys);
    load_finish();
}

TEST_CASE(accept_loss_does_not_overrule_a_member_with_a_newer_view) {
    cluster_outgrow_etcd();
    disks_replace("c");
    loss_accept_early(c);
    expect_kept_waiting("c", ROLLED_BACK);
    expect_recovery("c");
}

/* ---- No member is running */

/* The file is for a node that replaces a member, and d is no such node. */
TEST_CASE(join_waits_for_a_member_even_with_accept_loss) {
    cluster_start("abc");
    batch_put(a, old_keys);
    cluster_kill("abc");
    loss_accept_early(d);
    expect_kept_waiting("d", UNCONFIRMED);

    node_spawn(a);
    WAIT_UNTIL(knows(a, d));
    cluster_add("bc");
    batch_expect(d, old_keys);
}

TEST_CASE(empty_namesake_without_replace_exits_although_no_member_runs) {
    cluster_start("abc");
    cluster_kill("abc");
    char *view = etcd_view();
    MUST("rm -r c");
    node_spawn(c);
    expect_exit(c, 1, "-replace");
    assert_string_equal(etcd_view(), view);
}

/* They have only borrowed the view, so nobody could put it back. */
TEST_CASE(waiting_nodes_found_a_cluster_once_etcd_is_emptied) {
    cluster_start("abc");
    disks_replace("abc");
    expect_kept_waiting("abc", UNCONFIRMED);
    etcdctl("del estoraje/view");
    cluster_settle();
}

/* Expect that the cluster comes back without keys, and uses the file up. */
static void expect_empty_cluster(void) {
    cluster_settle();
    expect_read(a, "/?list", "");
    put(a, "/key", "new");
    expect_read(c, "/key", "new");
    WAIT_UNTIL(access("b/accept-loss", F_OK) != 0);
}

TEST_CASE(nodes_that_are_all_rebuilt_wait_for_one_accept_loss) {
    cluster_start("abc");
    put(a, "/key", "old");
    disks_replace("abc");
    expect_kept_waiting("abc", "accept-loss");
    MUST("touch b/accept-loss");
    expect_empty_cluster();

    /* It has dialed its predecessor's address, which is no news. */
    assert_int_equal(node_logged(b, " b at "), 0);
}

TEST_CASE(accept_loss_may_be_there_before_a_rebuilt_node_starts) {
    cluster_start("abc");
    put(a, "/key", "old");
    disks_replace("abc");
    cluster_spawn("ac");
    WAIT_UNTIL(is_listening(a) && is_listening(c));
    loss_accept_early(b);
    node_spawn(b);
    expect_empty_cluster();
}

TEST_CASE(accept_loss_may_come_between_two_starts_of_a_rebuilt_node) {
    cluster_start("abc");
    disks_replace("abc");
    expect_kept_waiting("abc", "accept-loss");
    node_stop(b);
    MUST("touch b/accept-loss");
    node_spawn(b);
    expect_empty_cluster();
}
