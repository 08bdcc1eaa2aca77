/*
 * harness.h - What all test programs share.
 *
 * A test starts real nodes and talks to them through real sockets. It runs in
 * a sandbox, a new temporary directory that is its working directory. When the
 * test ends, in whatever way, its processes are killed and the sandbox is
 * removed. A test that fails prints the end of each log.
 *
 * These environment variables are optional:
 *
 *     ESTORAJE      the server to test; the default is ./estoraje
 *     ONLY          a pattern with * and ? that selects tests by name
 *     FILE_SYSTEM   run only the tests that list this one; see DISK_TEST_CASE
 *     KEEP          if it is not empty, the sandboxes are kept
 *     NO_SKIP       if it is not empty, a test fails instead of being skipped
 *
 * Variables that configure etcd, etcdctl or a proxy are removed from the
 * environment, so the user's settings cannot affect a test.
 *
 * Test programs are short-lived, so they free memory only where a loop would
 * otherwise use a lot of it. cmocka's assertions work only in the main thread.
 * Other threads may use the helpers and the HTTP client, which never assert.
 */
#ifndef HARNESS_H
#define HARNESS_H

#define _GNU_SOURCE /* Include this header before any other. */

#include <errno.h>
#include <setjmp.h>
#include <signal.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/resource.h>
#include <unistd.h>

/* cmocka 2 deprecates assert_in_range(), whose successors cmocka 1 lacks. */
#define CMOCKA_DISABLE_DEPRECATION_WARNINGS
#include <cmocka.h>

#define COUNT(array) (sizeof(array) / sizeof((array)[0]))
constexpr size_t KIB = (size_t)1 << 10;
constexpr size_t MIB = (size_t)1 << 20;

/* A node creates its journal only if about 160 MiB are free. */
constexpr int JOURNAL_MIB = 32;

/* How long anything may take. It is generous, because machines are busy. */
constexpr int PATIENCE_MS = 45000;

/* ---- Tests */

/* Define a test, and register it for the harness's main(). The body follows. */
#define TEST_CASE(name) DISK_TEST_CASE(name, nullptr)

/* Define a test that holds on some file systems, whose names are separated by
 * spaces. disk_create() uses the one that $FILE_SYSTEM names, or else the first
 * one. `make test-file-systems` goes through all of them. */
#define DISK_TEST_CASE(name, file_systems)        \
    static void name(void);                       \
    [[gnu::constructor]]                          \
    static void name##_register(void) {           \
        test_register(#name, name, file_systems); \
    }                                             \
    static void name(void)

/* btrfs reports its space late, so some promises hold only on the others. */
#define ON_BTRFS     "btrfs-nocow btrfs btrfs-zstd"
#define EXCEPT_BTRFS "tmpfs ext4 xfs"
#define EVERYWHERE   EXCEPT_BTRFS " " ON_BTRFS

/* A test that needs no limit on its disk can run in the sandbox itself, on the
 * file system of $TMPDIR. That needs no mount, so the test is never skipped. */
#define ALSO_IN_SANDBOX "sandbox " EVERYWHERE

void test_register(const char *name, void (*function)(void),
                   const char *file_systems);

/* End the current test as skipped, and say why. */
void test_skip(const char *reason);

/* Start the time limit of the current test over, as for one more round. */
void test_extend(void);

/* Skip the current test unless a program is installed. */
void test_needs(const char *program);

/* Fail the test with a message in the style of printf(), unless it holds. */
#define EXPECT(condition, ...)                 \
    do {                                       \
        if (!(condition))                      \
            fail_msg("%s", text(__VA_ARGS__)); \
    } while (0)

/* Evaluate the condition until it holds, and fail the test if it never does.
 * The pauses grow, so that a long wait leaves the processor to the nodes. */
#define WAIT_UNTIL(condition)                            \
    for (int64_t waiting_since = now_ms(); !(condition); \
         sleep_ms(2 + (now_ms() - waiting_since) / 30))  \
    EXPECT(now_ms() < waiting_since + PATIENCE_MS,       \
           "timed out waiting until %s", #condition)

/* ---- Helpers */

int64_t now_ms(void);
void sleep_ms(int64_t ms);

/* Sleep until a second has just begun, so that what follows falls into it. */
void second_await(void);

/* Return a new string that is formatted as by printf(). */
[[gnu::format(printf, 1, 2)]]
char *text(const char *format, ...);

/* Return a new string of `count` equal bytes. */
char *repeated(char byte, size_t count);

/* Return a new string of `count` bytes, of which so many percent are random. A
 * file system that compresses needs room only for those. */
char *random_text(size_t count, size_t percent);

/* Return a random string of 16 MiB less `number` bytes, which must not be
 * freed. At any offset, the strings of two numbers have different contents. */
const char *large_value(int number);

/* Return the checksum that a node gives some bytes, or a string. */
unsigned checksum_of_bytes(const char *bytes, size_t len);
unsigned checksum(const char *string);

/* Return whether a string is some text and then its only newline. */
bool is_one_line(const char *string);

/* Return how often `part` occurs in `whole`. */
int occurrences(const char *whole, const char *part);

/* Return the contents of a file followed by a NUL, or "" if it is missing. The
 * result can be freed. `len` receives the length, unless it is null. */
char *file_read(const char *path, size_t *len);
void file_write(const char *path, const void *data, size_t len);

/* Replace the directory `to` by a copy of `from`. */
void directory_copy(const char *from, const char *to);

/* The absolute path of the checkout, in which the test program has started. */
extern const char *checkout;

/* Return a TCP port that is unused, and that no other test program will choose
 * before this one ends. */
int port_reserve(void);

/* Return a listening socket. accept() and reads give up after PATIENCE_MS. */
int port_listen(int port);

/* Let this program open so many files, or skip the test. Return the limit that
 * the program has had before. */
struct rlimit file_limit_raise(rlim_t count);

/* ---- Processes. An exit code is 128 + N if signal N ended the process. */

/* Start a shell command, given as for printf(). Begin it with "exec" if the pid
 * must be that of the program. Its output should go to a file named *.log. */
#define process_start(...) process_spawn(text(__VA_ARGS__))
pid_t process_spawn(const char *command);
bool process_is_running(pid_t pid);

/* Wait until the process has ended, and return its exit code. */
int process_wait(pid_t pid);

/* Run a shell command, and return its exit code. */
#define shell(...) process_wait(process_start(__VA_ARGS__))

/* Run a shell command that must succeed. output() returns what it prints. */
#define MUST(...) assert_int_equal(shell(__VA_ARGS__), 0)
#define output(...) \
    (MUST("exec >output; %s", text(__VA_ARGS__)), file_read("output", nullptr))

/* ---- Nodes */

struct node {
    const char *name; /* The data directory is NAME, and the log NAME.log. */
    int port;
    const char *host;   /* An IPv4 address, or null for 127.0.0.1. */
    const char *socket; /* The path that -listen gives it, or null. */
    pid_t pid;          /* It is 0 once the test has seen the process end. */

    /* These are shell text, which a test may set before it starts the node. A
     * -dataPath among the flags takes the place of the usual one. */
    const char *prefix;   /* Before the program: "env A=b", "unshare -r". */
    const char *flags;    /* After -port, -dataPath and, with -etcd, -name. */
    bool can_have_faults; /* Preload faults.c. It is true by default. */
};

/* Return a node that is not running yet. It lives until the test ends. The
 * test fails if the node ends without node_wait() or node_stop() seeing it. */
struct node *node_new(const char *name);

/* Start the process. node_start() also waits until is_ready() holds. */
void node_spawn(struct node *node);
void node_start(struct node *node);

/* Start a node named "a" with these flags. The second form stops its clock, for
 * a test that keeps clients waiting for as long as a busy machine needs. */
struct node *node_run(const char *flags);
struct node *node_run_without_timeouts(const char *flags);

/* Like node_run(), but the node listens on the Unix socket "socket". */
struct node *node_run_on_socket(const char *flags);

/* Wait until the node has ended, and return its exit code. A crash or a report
 * from a sanitizer fails the test. */
int node_wait(struct node *node);

/* Wait until a node exits with `code`, and with `part` in its last line. */
void expect_exit(struct node *node, int code, const char *part);

/* Send SIGTERM and expect exit code 0; send SIGKILL and wait for the end. */
void node_stop(struct node *node);
void node_kill(struct node *node);

/* Call node_kill() and then node_start(). */
void node_restart(struct node *node);

/* Start a node, which must exit with 1 and with `reason` in its last line, and
 * must leave its directory as it is. */
void expect_refused_start(struct node *node, const char *reason);

/* A node works beside 6.3. It opens the directories of all versions from 5.0,
 * of which 5.10 is the last that needs a migration. */
#define VERSION_6_3  "adc7c03"
#define VERSION_6_2  "9787d04"
#define VERSION_6_1  "2879b5c"
#define VERSION_6_0  "cfca4fb"
#define VERSION_5_10 "cfdb9a2"
#define VERSION_5_0  "dd4ddf1"

/* Build the server of an earlier commit, and return a `prefix` with which a
 * node runs that server. Skip the test if git does not have the commit. */
char *old_server(const char *commit);

/* ---- Looking at a node */

bool is_listening(const struct node *node);

/* Return whether /_ready says "ok", so that the node can serve all keys. */
bool is_ready(const struct node *node);

/* Return how often `part` occurs in the log of the node's latest process. The
 * logs of its earlier processes are in NAME.earlier.log. */
int node_logged(const struct node *node, const char *part);

/* Return the value of the metric estoraje_NAME, which must exist. */
double node_metric(const struct node *node, const char *name);

/* Return the number that follows `label` in the file /proc/PID/`file`. Skip the
 * test if the kernel does not have that statistic. */
size_t node_statistic(const struct node *node, const char *file,
                      const char *label);

/* Return whether one of a node's data logs contains `part`. node_log_with()
 * waits until one does, and returns its path. */
bool node_stores(const struct node *node, const char *part);
char *node_log_with(const struct node *node, const char *part);

/* ---- Faults */

/* Change a byte of a value in a node's data log, and return the log's path. */
char *node_damage(const struct node *node, const char *value);

/* Give a node that has not started yet a disk with so much free space. It has
 * the file system of a DISK_TEST_CASE, and is otherwise a tmpfs. The test is
 * skipped if the system does not allow that. */
void disk_create(const struct node *node, size_t free_mib);

/* Return the free space of that disk, once all that it holds is synced. */
size_t disk_free_bytes(const struct node *node);

/* Let another program's file, NAME/other.file, grow or shrink until so much of
 * that disk is free. If the node is running, wait until it has noticed. */
void disk_leave(const struct node *node, size_t free_mib);

/* Let other files take all free bytes of that disk, or all free inodes. They
 * are in NAME/../hog, so that they do not change the node's directory. */
void disk_use_up_bytes(const struct node *node);
void disk_use_up_inodes(const struct node *node);

/* Kill a node if it runs, drop all that has not reached the device of its ext4
 * or XFS disk, and mount that disk again. */
void disk_cut_power(struct node *node);

/* Imitate that on any disk: kill a node if it runs, and cut each log back to
 * what has been synced. The fault noted-syncs must be on from the start. */
void node_cut_power(struct node *node);

/* Start a node that is killed before its write, sync, rename or unlink with
 * this number. Return false if it answers first; it is killed then too. */
bool node_start_until_step(struct node *node, int step);

/* Switch one of the faults that faults.c lists on or off, at any time. */
void node_fault(const struct node *node, const char *fault, bool is_on);

/* Wait until a call of the node has hung since that fault was switched on. */
void node_await_hang(const struct node *node, const char *fault);

/* Advance both clocks of all nodes by `seconds`, in a fraction of that time.
 * Requests time out sooner too, so no load may be running. */
void pass_time(int seconds);

/* Let time pass until the condition holds. Fail if that takes too long. */
#define WITHIN_MINUTES(minutes, condition)                \
    for (int seconds_left = 60 * (minutes); !(condition); \
         pass_time(5), seconds_left -= 5)                 \
    EXPECT(seconds_left > 0, "%s minutes later, not %s", #minutes, #condition)

/* ---- An HTTP client. A connection is a stream: close it with fclose(). */

struct response {
    int status; /* It is 0 if no complete response arrived. */
    char *head; /* The status line and the headers. Never null. */
    char *body; /* Without chunk framing, and followed by a NUL. Never null. */
    size_t len;
};

/* Return a new connection to a node, or null if it does not listen. */
FILE *http_connect(const struct node *node);

/* Connect with a socket that takes almost nothing until it is read. */
FILE *http_connect_narrow(const struct node *node);

/* Send bytes as they are, and return whether all of them were sent. */
bool http_write(FILE *connection, const void *data, size_t len);
bool http_print(FILE *connection, const char *string);

/* Send a request. `line` is a method and a target, such as "GET /key". Each of
 * the `headers` ends with "\r\n". `body` is null if there is none. */
bool http_send(FILE *connection, const char *line, const char *headers,
               const void *body, size_t len);

/* Receive one response. `is_head` says that the request's method was HEAD. */
struct response http_receive(FILE *connection, bool is_head);

/* Return whether a response begins to arrive within the time. */
bool http_has_input(FILE *connection, int timeout_ms);

/* Send a request on a new connection. `body` is a string or null. http_finish()
 * receives the response and closes the connection. http() does both. */
FILE *http_start(const struct node *node, const char *line, const char *headers,
                 const char *body);
struct response http_finish(FILE *connection);
struct response http(const struct node *node, const char *line,
                     const char *headers, const char *body);

/* The same without headers, and return only the status. */
int http_status(const struct node *node, const char *line, const char *body);

/* Return a copy of the value of a header, or "" if the response has none. */
char *response_header(struct response response, const char *name);
void response_free(struct response response);

/* ---- Requests that assert, for the main thread only */

/* Like http(), but fail the test unless the response has this status. An error
 * must also have one line of text, except that a key's 404 has none. Every
 * response must have "Cache-Control: no-cache". */
struct response http_expect(const struct node *node, const char *line,
                            const char *headers, const char *body, int status);

/* Fail the test unless the request succeeds. A key is written with its slash,
 * as in "/key". A `value` of null stands for an absent key, so put() then
 * deletes the key, and expect_read() wants 404. */
void put(const struct node *node, const char *key, const char *value);
void expect_read(const struct node *node, const char *key, const char *value);

/* Expect a response to have this status and these bytes, and free it. */
void expect_body(struct response response, int status, const char *bytes,
                 size_t len);

/* Send a GET, and return its connection once the response has begun. The client
 * is a slow one if the value is more than the buffers of a socket hold. */
FILE *download_begin(const struct node *node, const char *key,
                     const char *headers);

/* Return a partition's key with this index, counting from 0. */
char *key_in_log(int partition, int index);

/* Store a value under the first `count` of those keys, and return the last. */
char *put_into_log(const struct node *node, int partition, int count,
                   const char *value);

/* Let curl make `count` requests, 32 at a time, and return their statuses, one
 * per line. `line` is followed by 0, 1, 2 and so on. `options` are for curl. */
char *http_many(const struct node *node, const char *line, const char *options,
                const char *body, int count);

/* The same without options, and fail the test unless all have the status. */
void http_expect_many(const struct node *node, const char *line,
                      const char *body, int count, int status);

#endif
