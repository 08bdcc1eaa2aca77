/* Helpers for tests that examine or alter the files of a node. */

#ifndef TEST_STORAGE_H
#define TEST_STORAGE_H

#include "harness.h"

/* Create a standalone node. With one partition, all of its records are in a
 * single log file. */
static inline struct server *standalone_new(const char *name, int partitions) {
    struct server *node = server_new(name);

    server_add_args(node, "-port 0 -peerPort 0 -partitions %d", partitions);
    return node;
}

static inline void standalone_start(struct server *node) {
    server_start(node);
    server_wait_ready(node);
}

/* Create the node "nodeNUMBER" of a cluster. etcd_start() must have been
 * called. */
static inline struct server *member_new(int number, int partitions) {
    int port = port_reserve_pair();
    char name[32];

    snprintf(name, sizeof name, "node%d", number);
    struct server *node = server_new(name);
    node->port = port;
    server_add_args(node, "-name %s -port %d -peerPort %d", name, port,
                    port - 1);
    server_add_args(node, "-partitions %d -etcd %s", partitions, etcd_url);
    return node;
}

static inline void members_wait_stable(struct server *const *nodes, int count) {
    for (int i = 0; i < count; i++)
        wait_until(server_sees_stable_cluster(nodes[i], (size_t)count),
                   2 * TIMEOUT_MS, "%s does not see a stable cluster",
                   nodes[i]->name);
}

/* Return a number from a member's entry in the observer's /_cluster_status, or
 * -1 if there is no such entry. `field` includes its quotes. */
static inline long member_field(const struct server *observer,
                                const struct server *member,
                                const char *field) {
    struct client c = client_make(observer->port);
    const char *entry = NULL;
    char name[MAX_PATH];

    snprintf(name, sizeof name, "\"name\":\"%s\",\"host\"", member->name);
    if (client_request_text(&c, "GET", "/_cluster_status", NULL) == 200)
        entry = strstr(c.body, name);
    long number = entry != NULL ? (long)number_after(entry, field) : -1;
    client_free(&c);
    return number;
}

/* Wait for the outcome of server_start(). Return true if the node logs that it
 * is ready, or false if it exits. In that case, check that the exit code is 1
 * and that the error names the data directory. */
static inline bool standalone_wait_startup(struct server *node) {
    long deadline = now_ms() + TIMEOUT_MS;

    while (!server_logged_ready(node)) {
        int exit_code = process_wait(node->pid, POLL_INTERVAL_MS);
        if (exit_code >= 0) {
            char *log = server_log(node);

            node->pid = 0;
            check(exit_code == 1, "exit code %d: %s", exit_code, log);
            check(strstr(log, node->dir) != NULL,
                  "the error does not name the data directory: %s", log);
            free(log);
            return false;
        }
        check(now_ms() < deadline, "the node neither started nor exited");
    }
    return true;
}

/* Start a node. Return true if it becomes ready, or false if it refuses. */
static inline bool standalone_try_start(struct server *node) {
    server_start(node);
    return standalone_wait_startup(node);
}

/* Check that a node refuses to start, with an error that contains `text`. */
static inline void check_startup_fails(struct server *node, const char *text) {
    check(!standalone_try_start(node), "the node started");
    char *error = server_log(node);
    check(strstr(error, text) != NULL, "expected \"%s\" in: %s", text, error);
    free(error);
}

static inline void run_salvage(struct command_result *result, const char *dir) {
    run_command(result, "%s -dataPath %s -salvage", sandbox.binary, dir);
}

/* ---- Files */

/* Run a shell script in a node's data directory, and check that it succeeds. */
static inline void run_in_data_dir(const struct server *node,
                                   const char *script) {
    struct command_result result;

    run_command(&result, "set -e; cd %s; %s", node->dir, script);
    check(result.exit_code == 0, "%s: %s%s", script, result.out, result.err);
}

/* Return the path of a partition's log. It is valid until the next call. */
static inline const char *log_file_path(const struct server *node,
                                        int partition) {
    static char path[2 * MAX_PATH];

    snprintf(path, sizeof path, "%s/%03d.log", node->dir, partition);
    return path;
}

static inline long log_file_size(const struct server *node, int partition) {
    return file_size(log_file_path(node, partition));
}

/* Return the contents of a partition's log. The caller frees the result. */
static inline char *log_file_read(const struct server *node, int partition,
                                  size_t *len) {
    const char *path = log_file_path(node, partition);
    char *contents = file_read(path, len);

    check(contents != NULL, "cannot read %s", path);
    return contents;
}

static inline void log_file_write(const struct server *node, int partition,
                                  const char *contents, size_t len) {
    const char *path = log_file_path(node, partition);
    bool is_written = file_write(path, contents, len);

    check(is_written, "cannot write %s", path);
}

/* Invert one bit of a file in place, which also works while a node has the file
 * open. Bit 0 is the least significant one. */
static inline void file_flip_bit(const char *path, size_t offset, size_t bit) {
    int fd = open(path, O_RDWR);
    unsigned char byte;

    check(fd >= 0, "cannot open %s: %s", path, strerror(errno));
    ssize_t count = pread(fd, &byte, 1, (off_t)offset);
    check(count == 1, "cannot read byte %zu of %s", offset, path);
    byte ^= (unsigned char)(1u << bit);
    count = pwrite(fd, &byte, 1, (off_t)offset);
    check(count == 1, "cannot write byte %zu of %s", offset, path);
    close(fd);
}

/* Flip a bit in the first occurrence of `text` in partition 0's log. */
static inline void corrupt_text(const struct server *node, const char *text) {
    size_t text_len = strlen(text);
    size_t offset = 0;
    size_t len;
    char *log = log_file_read(node, 0, &len);

    while (offset + text_len <= len &&
           memcmp(log + offset, text, text_len) != 0)
        offset++;
    free(log);
    check(offset + text_len <= len, "the log does not contain \"%s\"", text);
    file_flip_bit(log_file_path(node, 0), offset, 0);
}

/* ---- Requests. Each of these uses a new connection. */

/* Send a request, whose body may be NULL, and check the response's status. */
static inline void check_request(const struct server *node, const char *method,
                                 const char *target, const char *body,
                                 int expected_status) {
    struct client c = client_make(node->port);
    int status = client_request_text(&c, method, target, body);

    check(status == expected_status, "%s %s: expected %d, got %d: %.200s",
          method, target, expected_status, status, c.body);
    client_free(&c);
}

static inline void check_value(const struct server *node, const char *target,
                               const char *expected) {
    struct client c = client_make(node->port);
    int status = client_request_text(&c, "GET", target, NULL);

    check(status == 200, "GET %s: %d %.200s", target, status, c.body);
    check(strcmp(c.body, expected) == 0,
          "GET %s: expected \"%.200s\", got \"%.200s\"", target, expected,
          c.body);
    client_free(&c);
}

/* Return the target "/key/NUMBER". It is valid until the next call. */
static inline const char *numbered_key(int number) {
    static char target[32];

    snprintf(target, sizeof target, "/key/%d", number);
    return target;
}

/* Return a string of `len` copies of a character. The caller frees it. */
static inline char *repeated_char(char character, size_t len) {
    char *text = realloc_or_abort(NULL, len + 1);

    memset(text, character, len);
    text[len] = '\0';
    return text;
}

/* Start a node with one partition, and store /first, /middle and /last. */
static inline struct server *start_node_with_three_keys(void) {
    struct server *node = standalone_new("node", 1);

    standalone_start(node);
    check_request(node, "PUT", "/first", "first-value", 201);
    check_request(node, "PUT", "/middle", "middle-value", 201);
    check_request(node, "PUT", "/last", "last-value", 201);
    return node;
}

#endif
