/* Long-running processes that a test starts and stops, such as estoraje nodes
 * and etcd, and the ports that they listen on. */

#ifndef TEST_SERVER_H
#define TEST_SERVER_H

#include "check.h"
#include "client.h"
#include "process.h"
#include "sandbox.h"

enum { MAX_SERVERS = 32 };

struct server {
    char name[32];
    char command[MAX_COMMAND]; /* A shell command that ends in an exec. */
    char dir[MAX_PATH];        /* The data directory. It is not created here. */
    char log_path[MAX_PATH];   /* Standard output and error are appended. */
    long log_offset;           /* The size of the log at the latest start. */
    pid_t pid;                 /* 0 while it is not running. */
    int port;                  /* The client port, known once it is ready. */
    int peer_port;             /* Set by the tests that need it. */
};

/* The servers that were created since the last servers_teardown(). */
static struct {
    struct server all[MAX_SERVERS];
    size_t count;
    unsigned next_id; /* Makes file names unique. It is never reset. */
} server_table;

/* ---- Ports */

/* Reserve a port by binding a socket that never listens. Return the socket, or
 * -1 if the port is taken. SO_REUSEADDR is set only after bind(): our bind()
 * fails if another test program holds the port, but a server can still use
 * it. */
static inline int port_reserve(int port) {
    struct sockaddr_in address = loopback_address(port);
    int fd = socket(AF_INET, SOCK_STREAM, 0);
    int enable = 1;

    check(fd >= 0, "cannot create a socket: %s", strerror(errno));
    if (bind(fd, (struct sockaddr *)&address, sizeof address) < 0) {
        close(fd);
        return -1;
    }
    setsockopt(fd, SOL_SOCKET, SO_REUSEADDR, &enable, sizeof enable);
    return fd;
}

/* Reserve two consecutive ports until the program exits, and return the higher
 * one. Both are below the range that Linux uses for outgoing connections. */
static inline int port_reserve_pair(void) {
    enum { FIRST_PORT = 12000, PORT_COUNT = 19999, MAX_ATTEMPTS = 10000 };

    for (int attempt = 0; attempt < MAX_ATTEMPTS; attempt++) {
        int low = FIRST_PORT + (int)(random_next(&sandbox.random) % PORT_COUNT);
        int low_fd = port_reserve(low);
        if (low_fd < 0)
            continue;
        int high_fd = port_reserve(low + 1);
        if (high_fd >= 0)
            return low + 1;
        close(low_fd);
    }
    check(false, "no two consecutive ports are free");
    return -1;
}

/* ---- Creating and starting servers */

/* Append arguments, given as a printf() format, to a server's command. If a
 * flag is repeated, estoraje uses the last value. */
static inline void server_add_args(struct server *s, const char *format, ...) {
    size_t used = strlen(s->command);
    va_list args;

    s->command[used++] = ' ';
    size_t available = sizeof s->command - used;
    va_start(args, format);
    int len = vsnprintf(s->command + used, available, format, args);
    va_end(args);
    check(len >= 0 && (size_t)len < available, "the command is too long");
}

/* Create a server that will run `command`. It is not started yet. */
static inline struct server *server_new_command(const char *name,
                                                const char *command) {
    char log_path[MAX_PATH];

    check(server_table.count < MAX_SERVERS, "too many servers");
    struct server *s = &server_table.all[server_table.count++];
    unsigned id = ++server_table.next_id;

    memset(s, 0, sizeof *s);
    snprintf(s->name, sizeof s->name, "%s", name);
    snprintf(s->dir, sizeof s->dir, "%s/%.31s-%u.d", sandbox.dir, name, id);
    snprintf(log_path, sizeof log_path, "%s/%.31s-%u.log", sandbox.dir, name,
             id);
    strcpy(s->log_path, log_path);
    server_add_args(s, "exec </dev/null >>%s 2>&1 %s", log_path, command);
    return s;
}

/* Create an estoraje node with a data directory of its own. The caller adds the
 * other flags, including -port and -peerPort, and starts it. */
static inline struct server *server_new(const char *name) {
    struct server *s = server_new_command(name, sandbox.binary);

    server_add_args(s, "-dataPath %s", s->dir);
    return s;
}

/* Start or restart a server without waiting for it. */
static inline void server_start(struct server *s) {
    long log_size = file_size(s->log_path);

    s->log_offset = log_size > 0 ? log_size : 0;
    s->pid = process_spawn(s->command);
    check(s->pid > 0, "cannot fork: %s", strerror(errno));
}

/* ---- Observing servers */

/* Return what a server has logged since its latest start. The caller frees the
 * result. */
static inline char *server_log(const struct server *s) {
    size_t offset = (size_t)s->log_offset;
    size_t len;
    char *log = file_read(s->log_path, &len);

    if (log == NULL || offset > len)
        string_assign(&log, "", 0);
    else
        memmove(log, log + offset, len - offset + 1);
    return log;
}

/* Return true if a node has logged "ready http://HOST:PORT" since its latest
 * start. If so, store the port in `s->port`. */
static inline bool server_logged_ready(struct server *s) {
    char *log = server_log(s);
    char *line = strstr(log, "ready http://");
    char *line_end = line != NULL ? strchr(line, '\n') : NULL;
    bool is_ready = line_end != NULL;

    if (is_ready) {
        *line_end = '\0';
        s->port = (int)strtol(strrchr(line, ':') + 1, NULL, 10);
    }
    free(log);
    return is_ready;
}

/* Wait until a node has logged that it is ready and /_ready returns 200. */
static inline void server_wait_ready(struct server *s) {
    long deadline = now_ms() + 2 * TIMEOUT_MS;

    while (!server_logged_ready(s)) {
        bool has_exited = waitpid(s->pid, NULL, WNOHANG) != 0;
        if (has_exited)
            s->pid = 0;
        check(!has_exited, "%s exited before it was ready", s->name);
        check(now_ms() < deadline, "%s did not log that it is ready", s->name);
        sleep_ms(POLL_INTERVAL_MS);
    }
    wait_until(request_status(s->port, "GET", "/_ready") == 200, TIMEOUT_MS,
               "/_ready on %s does not return 200", s->name);
}

/* Return true if a node reports that `node_count` nodes are ready and alive,
 * and that no partition is moving. */
static inline bool server_sees_stable_cluster(const struct server *s,
                                              size_t node_count) {
    struct client c = client_make(s->port);
    int status = client_request_text(&c, "GET", "/_cluster_status", NULL);
    bool is_stable = status == 200 && number_after(c.body, "\"moving\"") == 0 &&
                     text_count(c.body, "\"Ready\"") == node_count &&
                     text_count(c.body, "\"alive\":true") == node_count;

    client_free(&c);
    return is_stable;
}

/* Wait until GET `target` returns `status` with a body that contains `text`. */
static inline void server_wait_response(const struct server *s,
                                        const char *target, int status,
                                        const char *text, long timeout_ms) {
    struct client c = client_make(s->port);

    wait_until(client_request_text(&c, "GET", target, NULL) == status &&
                   strstr(c.body, text) != NULL,
               timeout_ms, "GET %s on %s: expected %d \"%s\", got %d: %s",
               target, s->name, status, text, c.status, c.body);
    client_free(&c);
}

/* Return true if a server has logged `text` since its latest start. */
static inline bool server_has_logged(const struct server *s, const char *text) {
    char *log = server_log(s);
    bool is_found = strstr(log, text) != NULL;

    free(log);
    return is_found;
}

static inline void server_wait_log(const struct server *s, const char *text) {
    wait_until(server_has_logged(s, text), TIMEOUT_MS, "%s did not log \"%s\"",
               s->name, text);
}

/* A sidecar rejects every request that has a Host header. */
static inline bool sidecar_is_healthy(int port) {
    static const char request[] = "GET /health HTTP/1.0\r\n\r\n";
    struct client c = client_make(port);
    bool is_healthy = client_connect(&c) &&
                      client_send(&c, request, strlen(request)) &&
                      client_read_response(&c, false) == 200;

    client_free(&c);
    return is_healthy;
}

/* Return true if a node reports no problem with etcd, and all etcd members that
 * it lists are healthy. We ask each member ourselves, because a node takes a
 * few seconds to notice that a member has failed. */
static inline bool server_has_healthy_sidecars(const struct server *s) {
    struct client c = client_make(s->port);
    bool is_healthy = client_request_text(&c, "GET", "/_ready", NULL) == 200 &&
                      strstr(c.body, "etcd") == NULL &&
                      client_request_text(&c, "GET", "/_etcd", NULL) == 200;

    for (char *url = c.body; is_healthy && url != NULL;
         url = strchr(url + 1, ',')) {
        int port = (int)number_after(strstr(url, "//"), ":");

        is_healthy = sidecar_is_healthy(port);
    }
    client_free(&c);
    return is_healthy;
}

static inline void server_wait_sidecars(const struct server *s) {
    wait_until(server_has_healthy_sidecars(s), TIMEOUT_MS,
               "the etcd members that %s lists are not all healthy", s->name);
}

/* Print the last lines of every server's log to standard error. */
static inline void servers_print_logs(void) {
    for (size_t i = 0; i < server_table.count; i++) {
        char command[MAX_COMMAND];

        snprintf(command, sizeof command, "tail -vn 12 %s >&2",
                 server_table.all[i].log_path);
        process_wait(process_spawn(command), TIMEOUT_MS);
    }
}

/* ---- Stopping servers */

static inline void server_send_signal(const struct server *s, int number) {
    check(s->pid > 0, "%s is not running", s->name);
    int result = kill(s->pid, number);
    check(result == 0, "cannot signal %s: %s", s->name, strerror(errno));
}

/* Send a signal and check that the server exits with `expected_code`. */
static inline void server_stop_with(struct server *s, int signal_number,
                                    int expected_code) {
    server_send_signal(s, signal_number);
    int exit_code = process_wait(s->pid, TIMEOUT_MS);
    if (exit_code < 0) {
        kill(s->pid, SIGKILL);
        process_wait(s->pid, TIMEOUT_MS);
    }
    s->pid = 0;
    check(exit_code == expected_code, "%s: expected exit code %d, got %d",
          s->name, expected_code, exit_code);
}

/* Shut a server down cleanly. */
static inline void server_stop(struct server *s) {
    server_stop_with(s, SIGTERM, 0);
}

static inline void server_kill(struct server *s) {
    server_stop_with(s, SIGKILL, EXIT_SIGNAL_BASE + SIGKILL);
}

static inline void server_pause(const struct server *s) {
    server_send_signal(s, SIGSTOP);
}

static inline void server_resume(const struct server *s) {
    server_send_signal(s, SIGCONT);
}

/* ---- An external etcd, for nodes that are started with -etcd */

static struct server *etcd;
static char etcd_url[64];

static inline void etcd_create(void) {
    int peer_port = port_reserve_pair();

    etcd = server_new_command("etcd", "etcd");
    etcd->peer_port = peer_port;
    etcd->port = peer_port - 1;
    snprintf(etcd_url, sizeof etcd_url, "http://127.0.0.1:%d", etcd->port);
    server_add_args(etcd, "--data-dir %s --unsafe-no-fsync", etcd->dir);
    server_add_args(etcd, "--listen-client-urls %s", etcd_url);
    server_add_args(etcd, "--advertise-client-urls %s", etcd_url);
    server_add_args(etcd, "--listen-peer-urls http://127.0.0.1:%d", peer_port);
}

/* Start etcd and wait until it is healthy. If it ran before in this test, it
 * keeps its data and its ports. */
static inline void etcd_start(void) {
    if (etcd == NULL)
        etcd_create();
    server_start(etcd);
    wait_until(request_status(etcd->port, "GET", "/health") == 200, TIMEOUT_MS,
               "etcd does not become healthy");
}

/* ---- Teardown */

/* Print the sanitizer's report in a server's log. Return false if it has
 * none. */
static inline bool server_print_sanitizer_report(const struct server *s) {
    size_t len;
    char *log = file_read(s->log_path, &len);
    const char *report = log != NULL ? sanitizer_report(log) : NULL;
    bool has_report = report != NULL;

    if (has_report)
        fprintf(stderr, "%s: %.6000s\n", s->name, report);
    free(log);
    return has_report;
}

/* A cmocka teardown function. Kill the servers that are still running, discard
 * all servers, and fail if a sanitizer reported an error in any of them. */
static inline int servers_teardown(void **state) {
    int reports = 0;

    (void)state;
    while (server_table.count > 0) {
        struct server *s = &server_table.all[--server_table.count];

        if (s->pid > 0) {
            kill(s->pid, SIGKILL);
            process_wait(s->pid, TIMEOUT_MS);
        }
        if (server_print_sanitizer_report(s))
            reports++;
    }
    etcd = NULL;
    check(reports == 0, "a sanitizer reported errors in %d servers", reports);
    return 0;
}

#endif
