/*
 * newcomers.c - An empty node asks the members before it believes etcd.
 *
 * If etcd has been rolled back, its view places keys on nodes that no longer
 * have them. A newcomer that built on that view would call such keys absent.
 * If etcd is empty, newcomers would found a second cluster without any keys.
 * network.c has one more case, in which a member has the old view too.
 */
#include "../support/cluster.h"

#include <sys/socket.h>

#define ROLLED_BACK "etcd has lost the newest view"
#define UNCONFIRMED "no member confirms"
#define TOO_FEW     "too few members confirm"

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

/* Node c has missed the joins of d and e, so it confirms the old view. */
TEST_CASE(one_member_that_is_behind_lets_no_newcomer_in) {
    cluster_start("abc");
    batch_put(a, old_keys);
    node_kill(c);
    node_start(d);
    WAIT_UNTIL(status_has(d, "\"moving\":false"));
    batch_delete(a, old_keys);
    cluster_kill("abd");
    etcdctl("put estoraje/view <c/view");
    node_spawn(c);
    expect_kept_waiting("efg", TOO_FEW);

    cluster_spawn("abd");
    WAIT_UNTIL(is_unready_with(e, ROLLED_BACK));
    etcdctl("put estoraje/view <d/view");
    cluster_settle();
    expect_read(e, "/?list", "");
}

/* Node a lags, and the disks of b and c are mounted after their nodes start. */
TEST_CASE(forgotten_replace_does_not_give_up_two_disks_that_are_late) {
    cluster_start("abc");
    node_kill(a);
    batch_put(b, old_keys);
    cluster_kill("bc");
    MUST("mv b b.disk && mv c c.disk");
    b->flags = c->flags = text("%s -replace", b->flags);
    node_spawn(a);
    expect_kept_waiting("bc", TOO_FEW);
    assert_true(is_unready_with(b, "mount it"));

    cluster_kill("bc");
    MUST("rm -r b c && mv b.disk b && mv c.disk c");
    cluster_add("bc");
    batch_expect(a, old_keys);
}

/* Return true if the node that has lost log 7 has done its part of the move. */
static bool has_handed_over_without_log_7(void) {
    const char *loss = strstr(etcd_view(), "lost 00000080 in ");
    char lost_in[16], done_in[16];

    return loss != nullptr &&
           sscanf(loss, "lost %*s in %15s done %15s", lost_in, done_in) == 2 &&
           strcmp(lost_in, done_in) == 0;
}

/* Node b has lost a log, so the late disk of c may have the only copy of a
 * write in that partition. */
TEST_CASE(member_without_a_vote_does_not_confirm_a_replacement) {
    cluster_start("abc");
    batch_put(a, old_keys);
    cluster_kill("bc");
    MUST("rm b/07.data && mv c c.disk");
    node_spawn(b);
    WAIT_UNTIL(has_handed_over_without_log_7());
    c->flags = text("%s -replace", c->flags);
    expect_kept_waiting("c", TOO_FEW);

    cluster_kill("c");
    MUST("rm -r c && mv c.disk c");
    cluster_add("c");
    batch_expect(b, old_keys);
}

/* After a restore, another history may have reached the members' epoch. */
TEST_CASE(newcomer_waits_for_a_view_of_the_right_epoch_with_other_contents) {
    cluster_start("abc");
    batch_put(a, old_keys);
    etcd_fork_view("s/05 old 00000007 new 00000007/05 old 3 new 3/");
    expect_kept_waiting("d", ROLLED_BACK);
    expect_recovery("d");
}

/* No member runs when the new c starts, and c has the address that the others
 * dial. */
TEST_CASE(members_ignore_the_cluster_that_a_newcomer_founds_in_an_empty_etcd) {
    cluster_start("abc");
    batch_put(a, old_keys);
    cluster_kill("ab");
    disks_replace("c");
    etcdctl("del estoraje/view");
    node_spawn(c);
    WAIT_UNTIL(access("c/view", F_OK) == 0);
    cluster_spawn("ab");
    WAIT_UNTIL(is_ready(a) && is_ready(b));
    load_start("ab", SLOW);
    WAIT_UNTIL(node_logged(a, "the view of another cluster") > 0);
    http_expect(c, "GET /old/00000", "", nullptr, 503);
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

/* ---- etcd is empty */

/* Expect that some empty nodes, which have been started, found no cluster. */
static void expect_no_founding(const char *names) {
    for (const char *name = names; *name != '\0'; name++)
        WAIT_UNTIL(is_unready_with(node_named(*name), "put that view back"));
    pass_time(30);
    for (const char *name = names; *name != '\0'; name++) {
        http_expect(node_named(*name), "PUT /key", "", "1", 503);
        http_expect(node_named(*name), "GET /_export", "", nullptr, 503);
        MUST("test ! -e %c/view", *name);
    }
}

/* The machine with etcd and node a is rebuilt, and so is b. Both nodes are
 * waiting when etcd comes up. */
TEST_CASE(rebuilt_nodes_found_no_cluster_while_one_member_runs) {
    cluster_start("abc");
    batch_put(c, old_keys);
    batch_await(c, old_keys);
    etcd_kill();
    MUST("rm -r etcd");
    disks_replace("ab");
    cluster_spawn("ab");
    etcd_start();
    expect_no_founding("ab");

    etcdctl("put estoraje/view <c/view");
    WAIT_UNTIL(is_unready_with(a, "accept-loss"));
    MUST("touch a/accept-loss b/accept-loss");
    cluster_settle();
    batch_expect(a, old_keys);
}

/* -etcd names two separate etcds, of which only the first has the view. */
TEST_CASE(newcomers_found_no_cluster_in_a_second_etcd) {
    int port = port_reserve(), peer_port = port_reserve();

    cluster_create();
    process_start("exec etcd --data-dir second --listen-client-urls "
                  "http://127.0.0.1:%d --advertise-client-urls "
                  "http://127.0.0.1:%d --listen-peer-urls http://127.0.0.1:%d "
                  ">second.log 2>&1",
                  port, port, peer_port);
    WAIT_UNTIL(shell("curl -fs 127.0.0.1:%d/health >health", port) == 0);
    for (const char *name = "abcde"; *name != '\0'; name++)
        node_named(*name)->flags =
            text("%s,http://127.0.0.1:%d", node_named(*name)->flags, port);
    cluster_add("abc");
    batch_put(a, old_keys);

    etcd_kill();
    cluster_spawn("de");
    expect_no_founding("de");
    batch_expect(a, old_keys);
}

/* Two URLs take connections, and never answer. The member has just turned to
 * the first of them when etcd is back, and the empty nodes have etcd first. */
TEST_CASE(newcomers_wait_for_a_member_that_tries_silent_urls) {
    int first = port_reserve(), second = port_reserve();
    int listener = port_listen(first);

    port_listen(second);
    cluster_create();
    for (const char *name = "abcd"; *name != '\0'; name++)
        node_named(*name)->flags =
            text("%s,http://127.0.0.1:%d,http://127.0.0.1:%d",
                 node_named(*name)->flags, first, second);
    cluster_add("ab");
    batch_put(a, old_keys);
    node_kill(b);
    etcd_kill();
    WAIT_UNTIL(accept(listener, nullptr, nullptr) >= 0);
    cluster_signal("a", SIGSTOP);

    MUST("rm -r etcd");
    etcd_start();
    cluster_spawn("cd");
    WAIT_UNTIL(is_listening(c) && is_listening(d));
    sleep_ms(MOMENT_MS);
    cluster_signal("a", SIGCONT);
    expect_no_founding("cd");
}

TEST_CASE(placeholder_names_the_member_that_undoes_each_delete) {
    cluster_start("ab");
    node_kill(a);
    etcdctl("del estoraje/view");
    char *writer = text("b at 127.0.0.1:%d", b->port);
    WAIT_UNTIL(etcd_view()[0] != '\0');
    assert_string_equal(
        etcd_view(),
        text("no view: a member has found none, so put the newest back\n%s\n\n",
             writer));

    /* Version 6.1 takes it for a placeholder too. */
    expect_kept_waiting("c", writer);
    d->prefix = old_server(VERSION_6_1);
    expect_kept_waiting("d", ROLLED_BACK);
}

TEST_CASE(placeholder_of_a_cluster_that_is_gone_can_be_deleted) {
    cluster_start("ab");
    etcdctl("del estoraje/view");
    WAIT_UNTIL(etcd_view()[0] != '\0');
    cluster_kill("ab");
    expect_kept_waiting("cd", "etcdctl del estoraje/view");
    etcdctl("del estoraje/view");
    cluster_settle();
}

TEST_CASE(node_with_data_founds_although_empty_ones_start_just_after_it) {
    cluster_create();
    const char *flags = a->flags;

    a->flags = "";
    node_start(a);
    batch_put(a, old_keys);
    node_stop(a);
    a->flags = flags;
    node_spawn(a);
    WAIT_UNTIL(is_listening(a));
    cluster_add("bc");
    batch_expect(c, old_keys);
}

/* ---- No member is running */

/* The file is for a node that replaces a member, and d is no such node. */
TEST_CASE(join_waits_for_a_member_even_with_accept_loss) {
    cluster_start("abc");
    batch_put(a, old_keys);
    cluster_kill("abc");
    loss_accept_early(d);
    expect_kept_waiting("d", UNCONFIRMED);

    cluster_spawn("ab");
    WAIT_UNTIL(knows(a, d));
    cluster_add("c");
    batch_expect(d, old_keys);
}

TEST_CASE(newcomer_names_the_cure_for_a_trial_node_that_is_gone) {
    cluster_create();
    node_spawn(a);
    WAIT_UNTIL(access("a/view", F_OK) == 0);
    node_kill(a);
    expect_kept_waiting("bc", "etcdctl del estoraje/view");
    assert_int_equal(remove_node(b, "a"), 409);
    etcdctl("del estoraje/view");
    cluster_settle();
}

/* Node a stands for one that runs on another machine, without -host. */
TEST_CASE(newcomer_says_that_a_member_has_its_own_address) {
    cluster_create();
    node_spawn(a);
    WAIT_UNTIL(access("a/view", F_OK) == 0);
    node_kill(a);
    b->port = a->port;
    expect_kept_waiting("b", "its own -host");
    assert_true(is_unready_with(b, text("127.0.0.1:%d", a->port)));
    assert_false(is_unready_with(b, "start or reconnect"));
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

/* Node b has its file, and enters alone. Once the others have theirs, the
 * cluster must come back without keys, and use the files up. */
static void expect_empty_cluster(void) {
    WAIT_UNTIL(access("b/view", F_OK) == 0);
    WAIT_UNTIL(is_unready_with(a, TOO_FEW) && is_unready_with(c, TOO_FEW));
    MUST("touch a/accept-loss c/accept-loss");
    cluster_settle();
    expect_read(a, "/?list", "");
    put(a, "/key", "new");
    expect_read(c, "/key", "new");
    WAIT_UNTIL(shell("! ls [abc]/accept-loss >files 2>&1") == 0);
}

TEST_CASE(nodes_that_are_all_rebuilt_each_wait_for_accept_loss) {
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
