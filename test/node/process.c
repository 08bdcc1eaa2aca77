/*
 * process.c - A node as a process: its command line, its log lines, the
 * environment that it is started in, the lock on its directory, and how it
 * stops.
 */
#include "../support/harness.h"

#include <fcntl.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <time.h>

/* "A few seconds" for stopping, with an allowance for a busy machine. */
constexpr int STOP_MS = 8000;

/* ---- The command line */

/* Start a node with these flags, which must make it exit with the code, and
 * with `reason` in its last line. */
static void expect_refusal(struct node *node, const char *flags, int code,
                           const char *reason) {
    node->flags = flags;
    node_spawn(node);
    expect_exit(node, code, reason);
}

TEST_CASE(bad_command_line_is_named_and_changes_nothing) {
    const char *const cases[][2] = {
        {"-nope", "-nope"},
        {"--nope=1", "-nope"},
        {"stray", "stray"},
        {"-port", "-port"},
        {"-port=", "-port"},
        {"-port 65536", "-port"},
        {"-port -1", "-port"},
        {"-port 80x", "-port"},
        {"-port '80\n80'", "-port"},
        {"-sync often", "-sync"},
        {"-etcd http://a:1 -name 'a\"b'", "-name"},
        {"-etcd http://a:1 -name 'a b'", "-name"},
        {text("-etcd http://a:1 -name %s", repeated('n', 1000)), "-name"},
        {"-name d -host 127.0.0.4", "-etcd"},
        {"-name standalone", "-etcd"},
        {"-replace", "-etcd"},
        {"-host a/b", "-host"},
        {text("-listen ./%s", repeated('s', 200)), "relative"},
        {"-listen ./", "./socket"},
        {"-etcd http://127.0.0.1:1 -listen ./socket", "-listen"},
        {"-etcd nonsense", "-etcd"},
        {"-etcd ''", "-etcd"},
        {"-etcd http://127.0.0.1", "-etcd"},
        {"-etcd http://127.0.0.1:65536", "-etcd"},
        {"-etcd http://127.0.0.1:1,http://127.0.0.1:2x", "-etcd"},
        {"-etcd http://127.0.0.1:1/x,http://127.0.0.1:2/y", "-etcd"},
        {"-etcd 'http://127.0.0.1:1/key\r'", "-etcd"},
        {"-etcd 'http://127.0.0.1:1 http://127.0.0.1:2'", "-etcd"},
        {"-etcd 'http://127.0.0.1:1/a*b'", "KEY"},
        {"-etcd $(seq -s , -f http://127.0.0.1:%g 9)", "at most 8"},
        {"-etcd https://127.0.0.1:1", "-etcd"},
        {"-etcd http://root:hunter2@127.0.0.1:1", "-etcd"},
        {"-etcd http://127.0.0.1:1 -host 0.0.0.0", "-host"},
    };
    struct node *node = node_new("a");

    for (size_t i = 0; i < COUNT(cases); i++) {
        expect_refusal(node, cases[i][0], 2, cases[i][1]);
        assert_int_equal(node_logged(node, "\n"), 1);
        assert_int_not_equal(access("a", F_OK), 0);
    }

    /* The harness adds -name to -etcd, so this case needs the shell. */
    assert_int_equal(shell("\"$ESTORAJE\" -etcd http://a:1 2>error.log"), 2);
    MUST("grep -qe -name error.log");
}

/* The systemd unit has a -dataPath, and the operator's FLAGS follow it. */
TEST_CASE(second_data_path_is_refused) {
    const char *const seconds[] = {"-dataPath b", "--dataPath b", "-dataPath=b",
                                   "--dataPath=b", "-dataPath a"};
    struct node *node = node_new("a");

    for (size_t i = 0; i < COUNT(seconds); i++) {
        char *flags = text("-dataPath a -debug %s", seconds[i]);

        expect_refusal(node, flags, 2, "-dataPath");
        assert_int_equal(node_logged(node, "\n"), 1);
        MUST("grep -Eq 'systemd|unit' a.log");
        MUST("test ! -e a && test ! -e b");
    }
}

TEST_CASE(help_lists_each_flag) {
    MUST("\"$ESTORAJE\" -help >help.log");
    MUST("head -n 1 help.log | grep -q '^Usage: estoraje'");
    MUST("for flag in etcd name host listen port dataPath sync replace debug;"
         " do grep -qe -$flag help.log || exit 1; done");
    MUST("\"$ESTORAJE\" --help | cmp - help.log");
    MUST("\"$ESTORAJE\" -h | cmp - help.log");
    assert_int_not_equal(access("data", F_OK), 0);
}

TEST_CASE(flags_may_have_two_dashes_or_an_equals_sign) {
    struct node *node = node_run("--debug --dataPath 'a b' --sync=second");

    put(node, "/loud", "1");
    WAIT_UNTIL(node_logged(node, "loud") == 1);
    assert_int_equal(access("a b/00.data", F_OK), 0);
}

/* A network namespace keeps the default port free. */
TEST_CASE(program_runs_without_flags) {
    if (shell("unshare -rn ip link set lo up 2>/dev/null") != 0)
        test_skip("unshare and ip cannot create a network namespace");
    MUST("unshare -rn sh -c 'ip link set lo up; \"$ESTORAJE\" 2>node.log &"
         " until curl -fs -d 1 127.0.0.1:8000/key; do sleep 0.05; done'");
    assert_int_equal(access("data/00.data", F_OK), 0);
}

/* A node has no authentication, so by default only its machine may reach it. */
TEST_CASE(node_listens_only_where_it_is_told_to) {
    struct node *node = node_run("");

    node->host = "127.0.0.2";
    assert_false(is_listening(node));
    node->flags = "-host 192.0.2.1 -listen=127.0.0.2";
    node_restart(node);
    expect_read(node, "/_nodes_discovery_plain",
                text("192.0.2.1:%d\n", node->port));
}

/* The socket's absolute path is too long for an address, and begins in another
 * directory than the data. */
TEST_CASE(standalone_node_listens_on_a_unix_socket_of_its_owner) {
    char *deep = repeated('d', 200);
    char *curl = text("cd %s && curl -fsS --unix-socket socket", deep);
    struct node *node = node_new("a");

    MUST("mkdir %s", deep);
    node->prefix = text("sh -c 'umask 0 && cd %s && exec \"$@\"' sh", deep);
    node->flags = "-listen ./socket -dataPath ../a";
    for (int start = 0; start < 2; start++) {
        node_spawn(node);
        WAIT_UNTIL(node_logged(node, " ready\n") == 1);
        assert_false(is_listening(node));
        assert_string_equal(output("stat -c %%a %s/socket a/00.data", deep),
                            "600\n640\n");
        if (start == 0)
            MUST("%s -d hello http://any.name/key", curl);
        assert_string_equal(output("%s http://any.name/key", curl), "hello");
        node_stop(node);
        MUST("test ! -e %s/socket", deep);
    }
}

TEST_CASE(unix_socket_never_takes_the_place_of_a_file) {
    struct node *first = node_new("a"), *second = node_new("b");

    first->flags = "-listen ./socket";
    node_spawn(first);
    WAIT_UNTIL(node_logged(first, " ready\n") == 1);
    MUST("echo mine >file && ln -s nowhere link");
    expect_refusal(second, "-listen ./socket", 1, "./socket: File exists");
    expect_refusal(second, "-listen ./file", 1, "./file: File exists");
    expect_refusal(second, "-listen ./link", 1, "./link: File exists");
    expect_refusal(second, "-listen missing/socket", 1, "missing/socket: No");
    MUST("test ! -e nowhere && test ! -e b/00.data");
    MUST("curl -fs --unix-socket socket localhost/_health >output");

    /* The first node's stop must spare the socket of the second. */
    MUST("rm socket");
    second->flags = first->flags;
    node_spawn(second);
    WAIT_UNTIL(node_logged(second, " ready\n") == 1);
    node_stop(first);
    MUST("curl -fs --unix-socket socket localhost/_health >output");

    MUST("mv file socket");
    node_stop(second);
    assert_string_equal(file_read("socket", nullptr), "mine\n");
}

TEST_CASE(unix_socket_that_a_crash_has_left_is_replaced) {
    struct node *node = node_run_on_socket("");

    put(node, "/key", "1");
    node_restart(node);
    expect_read(node, "/key", "1");
    assert_string_equal(output("stat -c %%a socket"), "600\n");

    /* A link is a file of the user's, wherever it leads. */
    node_kill(node);
    MUST("ln -s socket link");
    expect_refusal(node, "-listen ./link", 1, "./link: File exists");
    MUST("test -L link && test -S socket");
}

TEST_CASE(unix_socket_of_a_frozen_node_is_not_replaced) {
    struct node *first = node_run_on_socket("");

    put(first, "/key", "1");
    kill(first->pid, SIGSTOP);
    expect_refusal(node_new("b"), first->flags, 1, "./socket: File exists");
    kill(first->pid, SIGCONT);
    expect_read(first, "/key", "1");
}

TEST_CASE(unix_socket_of_another_user_is_not_replaced) {
    struct node *node = node_run_on_socket("");

    node_kill(node);
    if (shell("chown $(($(id -u) + 1)) socket 2>chown.log") != 0)
        test_skip("only root can give a file to another user");
    expect_refusal(node, node->flags, 1, "./socket: File exists");
}

/* The second node would take over the first one's clients on 127.0.0.1. The
 * first one's closed connections must not keep it from starting later. */
TEST_CASE(address_that_a_wildcard_covers_is_refused_on_a_bsd) {
    if (shell("unshare -rn ip link set lo up 2>/dev/null") != 0)
        test_skip("unshare and ip cannot create a network namespace");

    struct node *first = node_new("a"), *second = node_new("b");
    first->prefix = "unshare -rn sh -c 'ip link set lo up && exec \"$@\"' sh";
    first->flags = "-listen 0.0.0.0";
    node_fault(first, "bsd-bind", true);
    node_spawn(first);
    WAIT_UNTIL(node_logged(first, " ready\n") == 1);
    pid_t holder = process_start(
        "exec nsenter -t %d -U -n --preserve-credentials sleep 1d", first->pid);
    WAIT_UNTIL(shell("grep -qx sleep /proc/%d/comm", holder) == 0);

    second->prefix = text("nsenter -t %d -U -n --preserve-credentials", holder);
    second->port = first->port;
    node_fault(second, "bsd-bind", true);
    expect_refusal(second, "", 1, "in use");

    MUST("%s curl -fs0 127.0.0.1:%d/?list", second->prefix, first->port);
    node_stop(first);
    node_spawn(second);
    WAIT_UNTIL(node_logged(second, " ready\n") == 1);
}

/* The C library's SOMAXCONN is 4096 here, and 128 on FreeBSD. */
TEST_CASE(backlog_is_as_long_as_the_kernel_allows) {
    const char *raise_limit = "echo 9999 >/proc/sys/net/core/somaxconn";

    if (shell("unshare -rn sh -c '%s && ss -l' >ss.log 2>&1", raise_limit) != 0)
        test_skip("unshare and ss cannot work with a network namespace");
    MUST("unshare -rn sh -c '%s; ip link set lo up; \"$ESTORAJE\" 2>node.log &"
         " until ss -ltnH | grep . >listener; do sleep 0.05; done'",
         raise_limit);
    MUST("grep -qw 9999 listener");
}

/* The loop wakes ten times a second, and may try once each time. */
TEST_CASE(shortage_that_stops_accepting_is_logged_once_and_waited_out) {
    const char *const faults[] = {"accept-ENFILE", "accept-EMFILE",
                                  "accept-ENOMEM", "accept-ENOBUFS"};
    struct node *node = node_run("");

    for (int i = 0; i < (int)COUNT(faults); i++) {
        FILE *early = http_connect(node);

        http_send(early, "GET /_health", "", nullptr, 0);
        assert_int_equal(http_receive(early, false).status, 200);
        int64_t began_at = now_ms();
        MUST(": >a.trace");
        node_fault(node, faults[i], true);
        FILE *late = http_start(node, "GET /_health", "", nullptr);
        WAIT_UNTIL(node_logged(node, "cannot accept") == i + 1);

        http_send(early, "GET /_health", "", nullptr, 0);
        assert_int_equal(http_finish(early).status, 200);
        sleep_ms(300);
        size_t attempts = strlen(file_read("a.trace", nullptr));
        assert_in_range(attempts, 1, 10 + (now_ms() - began_at) / 50);

        node_fault(node, faults[i], false);
        assert_int_equal(http_finish(late).status, 200);
        assert_int_equal(node_logged(node, "cannot accept"), i + 1);
        assert_int_equal(node_logged(node, "accepted again"), i + 1);
    }
}

/* On the name's other address, the second node would be a second store, and
 * each client would meet either of the two. */
TEST_CASE(port_that_is_taken_on_any_address_of_the_host_is_refused) {
    const char *const prefixes[] = {"env ADDRESSES=127.0.0.1,127.0.0.2",
                                    "env ADDRESSES=127.0.0.2,127.0.0.1"};
    struct node *node = node_new("b");

    node->port = node_run("")->port;
    for (size_t i = 0; i < COUNT(prefixes); i++) {
        node->prefix = prefixes[i];
        expect_refusal(node, "-host twins", 1, text(":%d", node->port));
    }
}

/* Many containers lack ::1, although their /etc/hosts has it for localhost. */
TEST_CASE(host_may_have_an_address_twice_or_one_of_another_machine) {
    const char *const prefixes[] = {"env ADDRESSES=127.0.0.1,127.0.0.1",
                                    "env ADDRESSES=127.0.0.1,192.0.2.1",
                                    "env ADDRESSES=192.0.2.1,127.0.0.1"};
    struct node *node = node_new("a");

    node->flags = "-host twins";
    for (size_t i = 0; i < COUNT(prefixes); i++) {
        node->prefix = prefixes[i];
        node_start(node);
        put(node, "/key", "1");
        node_stop(node);
    }
}

TEST_CASE(other_users_cannot_read_the_directory) {
    struct node *node = node_new("a");

    node->prefix = "sh -c 'umask 0 && exec \"$@\"' sh";
    node_start(node);
    assert_string_equal(output("stat -c %%a a a/* | uniq"), "750\n640\n");
}

TEST_CASE(address_or_directory_that_is_unusable_is_named) {
    struct node *first = node_run("");
    struct node *node = node_new("b");

    expect_refusal(node, text("-port %d", first->port), 1,
                   text("127.0.0.1:%d", first->port));
    expect_refusal(node, "-host 192.0.2.1", 1, "192.0.2.1");
    MUST("ln -s a in-use && touch a-file");
    expect_refusal(node, "-dataPath in-use", 1, "in-use");
    expect_refusal(node, "-dataPath a-file", 1, "a-file");
    expect_refusal(node, "-dataPath a-file/data", 1, "a-file/data");
    expect_refusal(node, "-dataPath data/n1", 1,
                   "parent of data/n1 is missing");
    expect_refusal(node, "-dataPath=~/x", 1, "parent of ~/x is missing");
    MUST("mkdir loop && ln -s view loop/view");
    expect_refusal(node, "-dataPath loop", 1, "cannot find loop/view");
    MUST("mkdir shared && echo mine | tee shared/id >shared/new");
    expect_refusal(node, "-dataPath shared", 1, "move the file id away");
    MUST("rm shared/id");
    node_start(node);
    assert_string_equal(file_read("shared/new", nullptr), "mine\n");
    put(first, "/key", "1");
}

/* The advice must leave room for the clients and the links of any cluster. */
TEST_CASE(limit_on_open_files_that_is_too_low_is_named) {
    struct node *node = node_new("a");

    node->prefix = "sh -c 'ulimit -n 64 && exec \"$@\"' sh";
    expect_refusal(node, "", 1, "raise the limit on open files to 10240");
}

/* ---- One process in a directory */

/* Return a node that is not running yet, and has the directory of node a. */
static struct node *intruder_new(const char *name) {
    struct node *node = node_new(name);

    node->flags = "-dataPath a";
    return node;
}

static void expect_exit_because_of(struct node *intruder,
                                   const struct node *owner) {
    expect_exit(intruder, 1, text("process %d\n", (int)owner->pid));
}

/* The intruder must name the owner, and leave the directory as it is. We
 * suspend the owner, so that only the intruder could change anything. */
static void expect_kept_out(struct node *intruder, const struct node *owner) {
    kill(owner->pid, SIGSTOP);
    WAIT_UNTIL(shell("grep -h ^State /proc/%d/task/*/status | grep -qv stopped",
                     (int)owner->pid) != 0);
    MUST("rm -rf before && cp -R a/ before");
    node_spawn(intruder);
    expect_exit_because_of(intruder, owner);
    MUST("diff -r before a/");
    kill(owner->pid, SIGCONT);
}

/* A compaction syncs the directory, which must not release the lock. */
DISK_TEST_CASE(directory_stays_locked_without_the_file_lock, EVERYWHERE) {
    struct node *owner = node_new("a"), *intruder = intruder_new("b");

    disk_create(owner, 128);
    node_start(owner);
    put(owner, "/key", "1");
    expect_kept_out(intruder, owner);
    MUST("mv a/lock a/leftover");
    expect_kept_out(intruder, owner);

    put(owner, "/garbage", repeated('v', 4 * MIB));
    put(owner, "/garbage", nullptr);
    WAIT_UNTIL(node_metric(owner, "log_bytes") < MIB);
    MUST("rm a/leftover");
    intruder->port = owner->port;
    expect_kept_out(intruder, owner);

    put(owner, "/key", "2");
    node_kill(owner);
    node_start(intruder);
    expect_read(intruder, "/key", "2");
}

/* Node b has locked the file, and stalls before it locks the directory. That
 * keeps c out. Once the file is gone, a gets in, and b must find that out. */
TEST_CASE(one_of_the_processes_that_start_together_gets_the_directory) {
    struct node *b = intruder_new("b"), *c = intruder_new("c");

    node_fault(b, "hanging-lock", true);
    node_spawn(b);
    node_await_hang(b, "hanging-lock");
    node_spawn(c);
    expect_exit_because_of(c, b);

    MUST("rm a/lock");
    struct node *a = node_run("");
    node_fault(b, "hanging-lock", false);
    expect_exit_because_of(b, a);
    put(a, "/key", "1");
}

/* Node a has only the file to go by, and node b must respect that file. */
TEST_CASE(file_lock_is_enough_where_a_directory_cannot_be_locked) {
    struct node *a = node_new("a"), *b = intruder_new("b");

    node_fault(a, "no-directory-lock", true);
    node_start(a);
    put(a, "/key", "1");
    expect_kept_out(b, a);

    node_kill(a);
    node_start(b);
    expect_kept_out(a, b);
    expect_read(b, "/key", "1");
}

/* The owner has no ID in the intruder's namespace, and Linux reports 0. */
TEST_CASE(process_in_another_container_is_kept_out_too) {
    struct node *intruder = intruder_new("b");

    if (shell("unshare -rpf true 2>/dev/null") != 0)
        test_skip("unshare cannot create a namespace for process IDs");
    node_run("");
    MUST("rm a/lock");
    intruder->prefix = "unshare -rpf";
    node_spawn(intruder);
    expect_exit(intruder, 1, "another process is using a; check -dataPath\n");
}

/* ---- Log lines */

TEST_CASE(log_tells_the_version_and_readiness_with_the_time_in_utc) {
    struct node *node = node_new("a");
    time_t started_at = time(nullptr);
    struct tm logged = {};

    char *version = output("\"$ESTORAJE\" -version");
    assert_true(is_one_line(version));

    node->prefix = "env TZ=EAST-9";
    node_start(node);
    WAIT_UNTIL(node_logged(node, "ready") == 1);
    assert_int_equal(node_logged(node, strtok(version, "\n")), 1);
    assert_non_null(
        strptime(file_read("a.log", nullptr), "%Y-%m-%dT%H:%M:%S", &logged));
    assert_in_range(timegm(&logged), started_at, time(nullptr) + 1);
    assert_in_range(node_metric(node, "start_time_seconds"), started_at,
                    time(nullptr) + 1);
}

/* cron starts a node in another directory, where -dataPath leads elsewhere. */
TEST_CASE(log_tells_a_new_store_from_the_usual_one) {
    struct node *node = node_run("");
    char *path = realpath("a", nullptr);

    assert_int_equal(node_logged(node, text(" %s is a new", path)), 1);
    node_restart(node);
    assert_int_equal(node_logged(node, text(" %s is an existing", path)), 1);
    assert_int_equal(node_logged(node, " new"), 0);
}

TEST_CASE(only_debug_logs_each_request) {
    struct node *node = node_run("");

    put(node, "/quiet", "1");
    node_stop(node);
    assert_int_equal(node_logged(node, "quiet"), 0);

    node->flags = "-debug -sync second";
    node_start(node);
    put(node, "/loud", "1");
    expect_read(node, "/absent", nullptr);
    node_stop(node);
    MUST("grep PUT a.log | grep loud | grep -w 200 | grep -Eq '[0-9] ?[mu]?s'");
    MUST("grep GET a.log | grep absent | grep -qw 404");
}

TEST_CASE(reader_of_the_log_may_stall_or_exit) {
    assert_int_equal(mkfifo("pipe", 0600), 0);
    int reader = open("pipe", O_RDWR);
    struct node *node = node_run("-debug -sync second 2>pipe");

    /* These lines are several times as much as a pipe holds. */
    http_expect_many(node, text("PUT /%s", repeated('k', 200)), "1", 2000, 200);
    node_restart(node);
    close(reader);
    put(node, "/key", "1");
    node_stop(node);
}

/* If a file or a socket became stderr, the log lines would end up in it. */
TEST_CASE(standard_descriptors_may_be_closed) {
    struct node *node = node_run("<&- >&- 2>&-");

    put(node, "/key", "1");
    MUST("test -c /proc/%d/fd/2", (int)node->pid);
    node_stop(node);
}

/* Nothing listens at the first URL, the second has a name that fails without a
 * query to DNS, and the third belongs to a server that is not etcd. */
TEST_CASE(node_without_its_etcd_says_so_once_and_can_be_stopped) {
    struct node *node = node_new("b");

    node->flags = text("-etcd http://127.0.0.1:%d,http://etcd..example:2379,"
                       "http://127.0.0.1:%d",
                       port_reserve(), node_run("")->port);
    node_spawn(node);
    WAIT_UNTIL(is_listening(node));
    http_expect(node, "GET /_ready", "", nullptr, 503);
    http_expect(node, "GET /key", "", nullptr, 503);
    http_expect(node, "PUT /key", "", "1", 503);
    assert_true(node_metric(node, "etcd_up") == 0);

    pass_time(30);
    node_stop(node);
    assert_in_range(node_logged(node, "etcd"), 1, 12);
}

/* This etcd takes connections, and never answers. Time passes between any two
 * looks of a worker at the clock, so its deadline falls between each pair of
 * them sooner or later. A timeout that wrapped around would last for weeks. */
TEST_CASE(node_keeps_asking_a_silent_etcd_however_its_deadlines_fall) {
    constexpr int ATTEMPTS = 20;
    struct node *node = node_new("a");
    int port = port_reserve(), listener = port_listen(port);

    node->flags = text("-etcd http://127.0.0.1:%d", port);
    node_fault(node, "racing-clock", true);
    node_spawn(node);
    for (int i = 0; i < ATTEMPTS; i++)
        EXPECT(accept(listener, nullptr, nullptr) >= 0,
               "the node has stopped asking etcd after %d attempts", i);
}

/* ---- Stopping */

TEST_CASE(stopping_node_stops_listening_and_answers_what_it_has_read) {
    const int signals[] = {SIGTERM, SIGINT};
    struct node *node = node_run("");

    for (size_t i = 0; i < COUNT(signals); i++) {
        const char *value = text("signal-%d", signals[i]);

        node_fault(node, "hanging-sync", true);
        FILE *writer = http_start(node, "PUT /key", "", value);
        WAIT_UNTIL(node_stores(node, value));
        kill(node->pid, signals[i]);
        WAIT_UNTIL(!is_listening(node));
        node_fault(node, "hanging-sync", false);
        assert_int_equal(http_finish(writer).status, 200);
        assert_int_equal(node_wait(node), 0);

        node_start(node);
        expect_read(node, "/key", value);
    }
}

static void expect_stop_within(struct node *node, int limit_ms) {
    int64_t signalled_at = now_ms();

    node_stop(node);
    assert_in_range(now_ms() - signalled_at, 0, limit_ms);
}

TEST_CASE(stalled_clients_cannot_keep_a_node_from_stopping) {
    struct node *node = node_run("");

    put(node, "/key", repeated('v', 16 * MIB));
    http_connect(node);
    http_start(node, "PUT /key", "Content-Length: 12\r\n", nullptr);
    assert_true(
        http_has_input(http_start(node, "GET /key", "", nullptr), PATIENCE_MS));
    expect_stop_within(node, STOP_MS);
}

/* One sync after the other would take a minute and a half. The node must skip
 * the logs that are clean, and sync the others side by side. */
TEST_CASE(slow_disk_cannot_keep_a_node_from_stopping) {
    struct node *node = node_run("");

    put(node, "/key", "1");
    node_fault(node, "slow-sync", true);
    expect_stop_within(node, STOP_MS);

    node_fault(node, "slow-sync", false);
    node->flags = "-sync second";
    node_start(node);
    node_fault(node, "slow-sync", true);
    http_expect_many(node, "PUT /", "1", 200, 200);
    expect_stop_within(node, STOP_MS);
}

TEST_CASE(recovering_node_does_not_listen_and_can_be_stopped) {
    struct node *node = node_run("");

    node_kill(node);
    node_fault(node, "hanging-read", true);
    node_spawn(node);
    node_await_hang(node, "hanging-read");
    assert_false(is_listening(node));
    node_stop(node);
}
