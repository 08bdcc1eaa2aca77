/* harness.h - what the black-box tests share

   The tests that include this file know the program only as a user does:
   a binary (environment ESTORAJE, default ./estoraje), its flags, its exit
   codes, its log and its sockets.  Every wait has a deadline and polls for
   what it waits for.  A check that fails says where and why, and shows the
   end of every server's log.  However a test ends, a keeper kills what it has
   started and removes its files.

   Environment: KEEP=1 keeps the files, ONLY=pattern runs the tests of that
   name.

   Checks may be made in the main thread only (cmocka jumps out of the
   test); other threads count their errors and the main thread checks. */

#ifndef HARNESS_H
#define HARNESS_H

#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>

#include <cmocka.h>

#include <arpa/inet.h>
#include <ctype.h>
#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <signal.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <strings.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/statvfs.h>
#include <sys/time.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

enum {
    LIMIT_MS = 30000, /* the longest that any one wait may take */
    MAX_SERVERS = 32, /* servers of one test at a time */
    MAX_PATH = 512    /* a path under the temporary directory */
};

/* A process with a log that the test starts and ends. */
struct server {
    char name[32];
    char dir[MAX_PATH]; /* its -dataPath */
    char log[MAX_PATH]; /* its stdout and stderr, appended */
    long log_from;      /* where this start's part of it begins */
    char command[4096]; /* for sh, which it replaces */
    pid_t pid;          /* 0 when it is not running */
    int port;           /* client port, once it is ready */
    int peer;           /* peer port, for the test to note */
};

/* The state of this test program, of which there is one. */
static struct run {
    char dir[MAX_PATH];
    char exe[MAX_PATH]; /* a link to the binary, in dir: so every process of
                           ours has dir in its command line and can be found
                           by it */
    pid_t keeper;
    int keeper_fd;
    uint64_t random;
    struct server servers[MAX_SERVERS];
    size_t server_count;
    unsigned made; /* servers made so far, for their names */
} the_run;

/* ---- Time and chance ------------------------------------------------- */

/* Milliseconds on the monotonic clock. */
static inline long now_ms(void) {
    struct timespec t;

    clock_gettime(CLOCK_MONOTONIC, &t);
    return (long)t.tv_sec * 1000 + t.tv_nsec / 1000000;
}

/* Rests between two looks at a condition. */
static inline void pause_ms(long ms) {
    struct timespec t = {.tv_sec = ms / 1000, .tv_nsec = ms % 1000 * 1000000};

    nanosleep(&t, NULL);
}

/* The next number of the xorshift sequence in *s, which is never 0. */
static inline uint64_t random_next(uint64_t *s) {
    *s ^= *s << 13;
    *s ^= *s >> 7;
    *s ^= *s << 17;
    return *s;
}

/* ---- Files ----------------------------------------------------------- */

/* The bytes of a file and a NUL after them, or NULL; the caller frees. */
static inline char *file_read(const char *path, size_t *len) {
    FILE *f = fopen(path, "rb");
    char *p = NULL;
    size_t n;

    *len = 0;
    if (f == NULL)
        return NULL;
    do {
        p = realloc(p, *len + 65537);
        if (p == NULL)
            abort();
        n = fread(p + *len, 1, 65536, f);
        *len += n;
    } while (n > 0);
    fclose(f);
    p[*len] = '\0';
    return p;
}

/* Makes path hold exactly these bytes. */
static inline bool file_write(const char *path, const void *p, size_t len) {
    FILE *f = fopen(path, "wb");
    bool ok = f != NULL && fwrite(p, 1, len, f) == len;

    return f != NULL && fclose(f) == 0 && ok;
}

/* The size of a file, or -1 when there is none. */
static inline long file_size(const char *path) {
    struct stat st;

    return stat(path, &st) == 0 ? (long)st.st_size : -1;
}

/* ---- Processes ------------------------------------------------------- */

/* The processes whose command line holds text, at most max of them; answers
   how many. */
static inline size_t processes_find(const char *text, pid_t *pids, size_t max) {
    DIR *d = opendir("/proc");
    struct dirent *e;
    size_t n = 0;

    while (n < max && (e = readdir(d)) != NULL) {
        char path[300], *all;
        size_t len;

        snprintf(path, sizeof path, "/proc/%s/cmdline", e->d_name);
        if (!isdigit((unsigned char)e->d_name[0]) ||
            (all = file_read(path, &len)) == NULL)
            continue;
        for (size_t i = 0; i < len; i++)
            all[i] = all[i] == '\0' ? ' ' : all[i];
        if (strstr(all, text) != NULL)
            pids[n++] = (pid_t)strtol(e->d_name, NULL, 10);
        free(all);
    }
    closedir(d);
    return n;
}

/* Starts a command of sh in a process group of its own. */
static inline pid_t spawn(const char *command) {
    pid_t pid = fork();

    if (pid != 0)
        return pid;
    setpgid(0, 0);
    for (int fd = 3; fd < 1024; fd++)
        close(fd);
    signal(SIGPIPE, SIG_DFL);
    execl("/bin/sh", "sh", "-c", command, (char *)NULL);
    _exit(127);
}

/* Waits until a child has ended; its exit code, 128 + the signal that ended
   it, or -1 when it is still there after ms. */
static inline int process_wait(pid_t pid, long ms) {
    long until = now_ms() + ms;
    int status;

    while (waitpid(pid, &status, WNOHANG) == 0) {
        if (now_ms() >= until)
            return -1;
        pause_ms(1);
    }
    return WIFEXITED(status) ? WEXITSTATUS(status) : 128 + WTERMSIG(status);
}

/* ---- Checks ---------------------------------------------------------- */

/* Fails the test that is running: says where and why, shows the logs. */
static inline void test_failed(const char *file, int line, const char *what,
                               const char *fmt, ...) {
    va_list ap;

    fprintf(stderr, "%s:%d: failed: %s\n    ", file, line, what);
    va_start(ap, fmt);
    vfprintf(stderr, fmt, ap);
    va_end(ap);
    fprintf(stderr, "\n");
    for (size_t i = 0; i < the_run.server_count; i++) {
        char tail[MAX_PATH + 32];

        snprintf(tail, sizeof tail, "tail -vn 12 %s >&2",
                 the_run.servers[i].log);
        process_wait(spawn(tail), LIMIT_MS);
    }
    _fail(file, line);
    abort();
}

/* check(condition, "format", ...): the format says what was seen. */
#define check(cond, ...)                                         \
    do {                                                         \
        if (!(cond))                                             \
            test_failed(__FILE__, __LINE__, #cond, __VA_ARGS__); \
    } while (0)

/* Polls until the condition holds; fails when it does not within ms. */
#define wait_until(cond, ms, ...)                  \
    do {                                           \
        long until_ = now_ms() + (ms);             \
        while (!(cond)) {                          \
            check(now_ms() < until_, __VA_ARGS__); \
            pause_ms(2);                           \
        }                                          \
    } while (0)

/* Says which part of a longer test begins. */
#define part(...) (printf("    - " __VA_ARGS__), printf("\n"))

/* The sanitizer's report in a text, or NULL when there is none. */
static inline const char *sanitizer_report(const char *text) {
    const char *at = strstr(text, "Sanitizer");

    return at != NULL ? at : strstr(text, "runtime error:");
}

/* How often a word occurs in a text. */
static inline size_t text_count(const char *text, const char *word) {
    size_t n = 0;

    for (const char *p = text; (p = strstr(p, word)) != NULL; p++)
        n++;
    return n;
}

/* True for one line of text with its newline. */
static inline bool text_one_line(const char *text) {
    return text_count(text, "\n") == 1 && text[0] != '\n' &&
           text[strlen(text) - 1] == '\n';
}

/* The number behind a word in a text, -1 if it is not there. */
static inline double number_after(const char *text, const char *word) {
    const char *p = text != NULL ? strstr(text, word) : NULL;

    p = p != NULL ? p + strlen(word) : "-1";
    return strtod(p + strspn(p, "\": "), NULL);
}

/* What a command that ran to its end gave. */
struct output {
    int code;
    char *out, *err; /* of the last run, which frees that of the one before */
};

/* Runs a command of sh to its end, within the time allowed, and checks that
   no sanitizer spoke. */
static inline void run(struct output *o, const char *fmt, ...) {
    static char *texts[2];
    char line[4096], out[MAX_PATH + 16], err[MAX_PATH + 16];
    size_t len;
    pid_t pid;
    va_list ap;
    int n;

    snprintf(out, sizeof out, "%s/run.out", the_run.dir);
    snprintf(err, sizeof err, "%s/run.err", the_run.dir);
    n = snprintf(line, sizeof line, "exec </dev/null >%s 2>%s; ", out, err);
    va_start(ap, fmt);
    vsnprintf(line + n, sizeof line - (size_t)n, fmt, ap);
    va_end(ap);
    pid = spawn(line);
    o->code = process_wait(pid, LIMIT_MS);
    if (o->code < 0)
        kill(-pid, SIGKILL);
    free(texts[0]);
    free(texts[1]);
    o->out = texts[0] = file_read(out, &len);
    o->err = texts[1] = file_read(err, &len);
    check(o->out != NULL && o->err != NULL, "no output of %s", fmt);
    check(o->code >= 0, "%s: did not end; it said:\n%s", fmt, o->err);
    check(sanitizer_report(o->err) == NULL, "%s", o->err);
}

/* Checks that a command was refused as the contract says: the exit code,
   nothing on stdout, one line on stderr that names the word. */
static inline void check_refused(struct output *o, int code, const char *word) {
    check(o->code == code, "exit code %d, not %d: %s", o->code, code, o->err);
    check(text_one_line(o->err), "not one line: \"%s\"", o->err);
    check(strstr(o->err, word) != NULL, "\"%s\" not named in: %s", word,
          o->err);
    check(o->out[0] == '\0', "on stdout: %s", o->out);
}

/* Whether the program was built with sanitizers, which make it slow and large. */
static inline bool sanitized(void) {
    struct output o;

    run(&o, "grep -q __asan_init %s", the_run.exe);
    return o.code == 0;
}

/* ---- Skipping tests -------------------------------------------------- */

/* Skips the current test. `make test` finds the reason by its prefix. */
#define skip_because(...) \
    (printf("    skipped: " __VA_ARGS__), printf("\n"), skip())

/* Skips the current test unless `unshare -rm` lets it mount file systems that
   no other process sees. Chroots and most containers do not allow that. */
static inline void require_private_mounts(void) {
    struct output o;

    run(&o, "unshare -rm mount -t tmpfs none %s", the_run.dir);
    if (o.code != 0)
        skip_because("cannot mount in a private namespace (%.*s)",
                     (int)strcspn(o.err, "\n"), o.err);
}

/* Skips the current test unless the IPv6 loopback address is configured. */
static inline void require_ipv6(void) {
    struct sockaddr_in6 address = {.sin6_family = AF_INET6,
                                   .sin6_addr = IN6ADDR_LOOPBACK_INIT};
    int fd = socket(AF_INET6, SOCK_STREAM, 0);
    int result = bind(fd, (struct sockaddr *)&address, sizeof address);

    close(fd);
    if (result < 0)
        skip_because("the IPv6 loopback address ::1 is not available");
}

/* ---- The run --------------------------------------------------------- */

/* The keeper's life: waits until the test program is gone, however it went,
   then kills every process with the directory in its command line, until
   none is left, and removes the directory. */
static inline void keeper_run(int fd) {
    int quiet = 0;
    char byte;

    while (read(fd, &byte, 1) > 0)
        continue;
    for (int turn = 0; turn < 100 && quiet < 2; turn++) {
        pid_t pids[64];
        size_t n = processes_find(the_run.dir, pids, 64);

        for (size_t i = 0; i < n; i++)
            kill(pids[i], SIGKILL);
        quiet = n == 0 ? quiet + 1 : 0;
        pause_ms(20);
    }
    if (getenv("KEEP") == NULL)
        execlp("rm", "rm", "-rf", "--", the_run.dir, (char *)NULL);
    _exit(0);
}

/* Lets the keeper clean up, and waits for it. */
static inline void run_end(void) {
    if (getenv("KEEP") != NULL)
        fprintf(stderr, "kept: %s\n", the_run.dir);
    close(the_run.keeper_fd);
    waitpid(the_run.keeper, NULL, 0);
}

/* Has the files of this run in memory if so many GB are free: each change of a
   cluster is synced by its etcds, which on a busy disk can take seconds, and
   would be measured. To be called before the run begins. */
static inline void files_in_memory(size_t gigabytes) {
    struct statvfs memory;

    if (statvfs("/dev/shm", &memory) == 0 &&
        memory.f_bavail > (gigabytes << 30) / memory.f_frsize)
        setenv("TMPDIR", "/dev/shm", 0);
}

/* Begins the run: the directory, the keeper, the link to the binary.  The
   whole program may take limit seconds, which only one that hangs needs; then
   it is killed. */
static inline void run_begin(unsigned limit) {
    const char *tmp = getenv("TMPDIR"), *exe = getenv("ESTORAJE");
    char full[2 * MAX_PATH], cwd[MAX_PATH] = "";
    int ends[2];

    setvbuf(stdout, NULL, _IOLBF, 0);
    signal(SIGPIPE, SIG_IGN);
    the_run.random = ((uint64_t)time(NULL) << 32 ^ (uint64_t)getpid()) | 1;
    exe = exe != NULL ? exe : "./estoraje";
    if (exe[0] != '/' && getcwd(cwd, sizeof cwd - 1) == NULL)
        abort();
    snprintf(full, sizeof full, "%s%s%s", cwd, cwd[0] ? "/" : "", exe);
    snprintf(the_run.dir, sizeof the_run.dir, "%.200s/estoraje-test-XXXXXX",
             tmp != NULL && tmp[0] == '/' ? tmp : "/tmp");
    if (access(full, X_OK) < 0 || mkdtemp(the_run.dir) == NULL ||
        snprintf(the_run.exe, MAX_PATH, "%.400s/estoraje", the_run.dir) < 0 ||
        symlink(full, the_run.exe) < 0 || pipe(ends) < 0) {
        fprintf(stderr, "cannot run %s: %s\n", full, strerror(errno));
        exit(1);
    }
    the_run.keeper = fork();
    if (the_run.keeper == 0) {
        setpgid(0, 0);
        close(ends[1]);
        keeper_run(ends[0]);
    }
    close(ends[0]);
    the_run.keeper_fd = ends[1];
    atexit(run_end);
    alarm(limit);
    if (getenv("ONLY") != NULL)
        cmocka_set_test_filter(getenv("ONLY"));
}

/* Tries to reserve one port on the loopback address: a bound socket that
   does not listen.  Once SO_REUSEADDR is set after the bind, a server may
   bind the port beside it, while other copies of the tests are refused. */
static inline int port_reserve(int port) {
    struct sockaddr_in a = {.sin_family = AF_INET};
    int fd = socket(AF_INET, SOCK_STREAM, 0), one = 1;

    a.sin_port = htons((uint16_t)port);
    a.sin_addr.s_addr = htonl(INADDR_LOOPBACK);
    if (fd >= 0 && bind(fd, (struct sockaddr *)&a, sizeof a) == 0 &&
        setsockopt(fd, SOL_SOCKET, SO_REUSEADDR, &one, sizeof one) == 0)
        return fd;
    close(fd);
    return -1;
}

/* A port of our own with the one below it, for as long as we run. */
static inline int port_pair(void) {
    for (int turn = 0; turn < 10000; turn++) {
        int port = 12001 + (int)(random_next(&the_run.random) % 19999);
        int low = port_reserve(port - 1);
        int high = low >= 0 ? port_reserve(port) : -1;

        if (high >= 0)
            return port; /* the two sockets stay */
        close(low);
    }
    check(false, "no free port between 12000 and 32000");
    return -1;
}

/* ---- The client ------------------------------------------------------ */

/* A connection, and the last reply that was read from it. */
struct client {
    int fd; /* -1 when not connected */
    int port;
    long limit_ms; /* a wait for the server; counts from the next connect */
    char *in;      /* received; [from, len) is not yet taken */
    size_t from, len, cap;
    int status;  /* of the last reply, or -1 */
    bool closes; /* the reply says that the server closes */
    char *head;  /* its status line and headers, and a NUL */
    char *body;  /* its body, and a NUL */
    size_t body_len;
};

/* A client of a port of 127.0.0.1; it connects when it first asks. */
static inline struct client client_make(int port) {
    return (struct client){
        .fd = -1, .port = port, .limit_ms = LIMIT_MS, .status = -1};
}

/* Drops the connection; the last reply stays. */
static inline void client_drop(struct client *c) {
    close(c->fd);
    c->fd = -1;
    c->from = c->len = 0;
}

/* Drops the connection and frees all. */
static inline void client_end(struct client *c) {
    client_drop(c);
    free(c->in);
    free(c->head);
    free(c->body);
    *c = client_make(c->port);
}

/* Connects afresh; false when the port refuses. */
static inline bool client_connect(struct client *c) {
    struct timeval t = {c->limit_ms / 1000, c->limit_ms % 1000 * 1000};
    struct sockaddr_in a = {.sin_family = AF_INET};
    int one = 1;

    client_drop(c);
    a.sin_port = htons((uint16_t)c->port);
    a.sin_addr.s_addr = htonl(INADDR_LOOPBACK);
    c->fd = socket(AF_INET, SOCK_STREAM, 0);
    if (c->fd < 0 ||
        setsockopt(c->fd, SOL_SOCKET, SO_RCVTIMEO, &t, sizeof t) < 0 ||
        setsockopt(c->fd, SOL_SOCKET, SO_SNDTIMEO, &t, sizeof t) < 0 ||
        setsockopt(c->fd, IPPROTO_TCP, TCP_NODELAY, &one, sizeof one) < 0 ||
        connect(c->fd, (struct sockaddr *)&a, sizeof a) < 0) {
        client_drop(c);
        return false;
    }
    return true;
}

/* Sends all of the bytes; false when the connection failed first. */
static inline bool client_send(struct client *c, const void *p, size_t len) {
    ssize_t n;

    for (const char *at = p; len > 0; at += n, len -= (size_t)n)
        if ((n = send(c->fd, at, len, MSG_NOSIGNAL)) <= 0)
            return false;
    return true;
}

/* Receives once: 1 when bytes came, 0 at the end, -1 failed or too late. */
static inline int client_fill(struct client *c) {
    ssize_t n;

    if (c->from == c->len)
        c->from = c->len = 0;
    if (c->cap - c->len < 65536) {
        c->cap = 2 * c->cap + 65536;
        c->in = realloc(c->in, c->cap);
        if (c->in == NULL)
            abort();
    }
    n = recv(c->fd, c->in + c->len, c->cap - c->len, 0);
    c->len += n > 0 ? (size_t)n : 0;
    return n > 0 ? 1 : (int)n;
}

/* The value of a header of the last reply, in a buffer of out_len bytes;
   false when there is no such header. */
static inline bool client_header(const struct client *c, const char *name,
                                 char *out, size_t out_len) {
    size_t n = strlen(name);

    for (const char *p = strstr(c->head, "\r\n"); p != NULL && p[2] != '\0';
         p = strstr(p + 2, "\r\n")) {
        const char *v = p + 2 + n;
        if (strncasecmp(p + 2, name, n) != 0 || *v != ':')
            continue;
        v += 1 + strspn(v + 1, " \t");
        snprintf(out, out_len, "%.*s", (int)strcspn(v, "\r"), v);
        return true;
    }
    return false;
}

/* A copy of len bytes and a NUL in place of what *to held. */
static inline void copy_to(char **to, const char *p, size_t len) {
    *to = realloc(*to, len + 1);
    if (*to == NULL)
        abort();
    if (len > 0)
        memcpy(*to, p, len);
    (*to)[len] = '\0';
}

/* Takes one reply from the bytes received: 1 when it is whole, 0 when more
   are needed, -1 when it is no HTTP with a length.  bodyless is for answers
   to HEAD. */
static inline int client_take(struct client *c, bool bodyless) {
    const char *p = c->in + c->from, *end = p;
    size_t len = c->len - c->from, want = 0;
    char text[64];

    for (; end + 4 <= p + len && memcmp(end, "\r\n\r\n", 4) != 0; end++)
        continue;
    if (len == 0 || end + 4 > p + len)
        return 0;
    copy_to(&c->head, p, (size_t)(end - p) + 2);
    if (strncmp(c->head, "HTTP/1.", 7) != 0 || strlen(c->head) < 14)
        return -1;
    c->status = (int)strtol(c->head + 9, NULL, 10);
    c->closes = client_header(c, "Connection", text, sizeof text) &&
                strcasecmp(text, "close") == 0;
    if (!bodyless && c->status >= 200 && c->status != 204 && c->status != 304) {
        if (!client_header(c, "Content-Length", text, sizeof text))
            return -1;
        want = (size_t)strtoul(text, NULL, 10);
    }
    end += 4;
    if (len - (size_t)(end - p) < want)
        return 0;
    copy_to(&c->body, end, want);
    c->body_len = want;
    c->from += (size_t)(end - p) + want;
    return 1;
}

/* Reads one reply: its status, 0 when the server closed instead of giving
   one, -1 when it failed, came too late or is no HTTP. */
static inline int client_read(struct client *c, bool bodyless) {
    c->status = -1;
    for (;;) {
        int got = c->len > c->from ? client_take(c, bodyless) : 0;

        if (got != 0)
            return got > 0 ? c->status : -1;
        got = client_fill(c);
        if (got > 0)
            continue;
        c->status = -1;
        return c->len == c->from && (got == 0 || errno == ECONNRESET) ? 0 : -1;
    }
}

/* Asks one request and reads the answer, on the open connection when there
   is one: the status, or 0 or -1 as client_read.  headers are whole lines
   with their \r\n, or NULL; body NULL is no body. */
static inline int client_ask(struct client *c, const char *method,
                             const char *target, const char *headers,
                             const void *body, size_t len) {
    char head[40000];
    int n, status;

    c->status = -1;
    if (c->fd < 0 && !client_connect(c))
        return -1;
    n = snprintf(head, sizeof head - 64, "%s %s HTTP/1.1\r\nHost: h\r\n%s",
                 method, target, headers != NULL ? headers : "");
    if (n >= (int)sizeof head - 64)
        abort();
    if (body != NULL)
        n += sprintf(head + n, "Content-Length: %zu\r\n", len);
    n += sprintf(head + n, "\r\n");
    if (client_send(c, head, (size_t)n) && body != NULL)
        client_send(c, body, len);
    status = client_read(c, strcmp(method, "HEAD") == 0);
    if (status <= 0 || c->closes)
        client_drop(c);
    return status;
}

/* As client_ask, for text and no headers of its own. */
static inline int client_text(struct client *c, const char *method,
                              const char *target, const char *body) {
    return client_ask(c, method, target, NULL, body,
                      body != NULL ? strlen(body) : 0);
}

/* Asks once on a connection of its own; the status alone. */
static inline int status_of(int port, const char *method, const char *target) {
    struct client c = client_make(port);
    int status = client_ask(&c, method, target, NULL, NULL, 0);

    client_end(&c);
    return status;
}

/* Follows a listing from its first page to its last, each page from the next
   of n ports, and calls between(page), if there is one, after each page: all
   lines, which the caller frees, and *pages. */
static inline char *list_walk(const int *ports, size_t n, const char *query,
                              void (*between)(size_t page), size_t *pages) {
    char target[4200], link[4200], *all = calloc(1, 1);
    size_t len = 0;
    bool more = true;

    snprintf(target, sizeof target, "/?list%s", query);
    for (*pages = 0; more; ++*pages) {
        struct client c = client_make(ports[*pages % n]);

        check(client_text(&c, "GET", target, NULL) == 200, "%s: %d: %s", target,
              c.status, c.body);
        all = realloc(all, len + c.body_len + 1);
        if (all == NULL)
            abort();
        memcpy(all + len, c.body, c.body_len + 1);
        len += c.body_len;
        more = client_header(&c, "Link", link, sizeof link);
        client_end(&c);
        if (between != NULL)
            between(*pages);
        check(!more || (sscanf(link, "<%4199[^>]>", target) == 1 &&
                        strstr(link, ">; rel=\"next\"") != NULL),
              "Link: %s", link);
    }
    return all;
}

/* How often a line is among the lines of a listing. */
static inline size_t listed_count(const char *lines, const char *line) {
    size_t count = 0, n = strlen(line);

    for (const char *p = lines; *p != '\0'; p += strcspn(p, "\n") + 1)
        count += strncmp(p, line, n) == 0 && p[n] == '\n';
    return count;
}

/* ---- Servers --------------------------------------------------------- */

/* Adds words to a server's command line. */
static inline void server_args(struct server *s, const char *fmt, ...) {
    size_t used = strlen(s->command), room = sizeof s->command - used;
    va_list ap;
    int n;

    s->command[used] = ' ';
    va_start(ap, fmt);
    n = vsnprintf(s->command + used + 1, room - 1, fmt, ap);
    va_end(ap);
    check(n >= 0 && (size_t)n < room - 1, "command line too long");
}

/* A new server, not yet started, whose command line so far is the program's
   name.  Its directory and log are named after it. */
static inline struct server *server_plain(const char *name,
                                          const char *program) {
    struct server *s = &the_run.servers[the_run.server_count];
    char base[400];

    check(the_run.server_count < MAX_SERVERS, "too many servers");
    the_run.server_count++;
    memset(s, 0, sizeof *s);
    snprintf(s->name, sizeof s->name, "%s", name);
    snprintf(base, sizeof base, "%.300s/%.60s-%u", the_run.dir, name,
             ++the_run.made);
    snprintf(s->dir, sizeof s->dir, "%s.d", base);
    snprintf(s->log, sizeof s->log, "%s.log", base);
    server_args(s, "exec </dev/null >>%s.log 2>&1 %s", base, program);
    return s;
}

/* A new node with a data directory of its own; its other flags are still to
   be added, -port and -peerPort among them. */
static inline struct server *server_new(const char *name) {
    struct server *s = server_plain(name, the_run.exe);

    server_args(s, "-dataPath %s", s->dir);
    return s;
}

/* Starts the process; the log's part of this start begins here. */
static inline void server_start(struct server *s) {
    long size = file_size(s->log);

    s->log_from = size > 0 ? size : 0;
    s->pid = spawn(s->command);
    check(s->pid > 0, "cannot fork: %s", strerror(errno));
}

/* This start's part of the log; the caller frees. */
static inline char *server_log(const struct server *s) {
    size_t len, from = (size_t)s->log_from;
    char *all = file_read(s->log, &len);

    if (all == NULL || from > len)
        copy_to(&all, "", 0);
    else
        memmove(all, all + from, len - from + 1);
    return all;
}

/* True once the ready line is in the log; it gives the port. */
static inline bool server_said_ready(struct server *s) {
    char *log = server_log(s), *p = strstr(log, "ready http://");
    char *end = p != NULL ? strchr(p, '\n') : NULL;

    if (end != NULL) {
        while (*end != ':')
            end--;
        s->port = (int)strtol(end + 1, NULL, 10);
    }
    free(log);
    return end != NULL;
}

/* Waits until a node that was started is ready: it has said so, and
   /_ready answers 200. */
static inline void server_ready(struct server *s) {
    long until = now_ms() + 2 * LIMIT_MS;

    while (!server_said_ready(s)) {
        if (waitpid(s->pid, NULL, WNOHANG) != 0)
            s->pid = 0;
        check(s->pid > 0, "%s ended instead of becoming ready", s->name);
        check(now_ms() < until, "%s: no ready line", s->name);
        pause_ms(2);
    }
    wait_until(status_of(s->port, "GET", "/_ready") == 200, LIMIT_MS,
               "%s: /_ready does not answer 200", s->name);
}

/* Ends a server with a signal; it must end with this code. */
static inline void server_signal(struct server *s, int signal, int want) {
    int code;

    check(s->pid > 0 && kill(s->pid, signal) == 0, "%s not running", s->name);
    code = process_wait(s->pid, LIMIT_MS);
    if (code < 0) {
        kill(s->pid, SIGKILL);
        process_wait(s->pid, LIMIT_MS);
    }
    s->pid = 0;
    check(code == want, "%s: exit code %d, not %d", s->name, code, want);
}

/* Ends a server with SIGTERM; it must exit 0. */
static inline void server_stop(struct server *s) {
    server_signal(s, SIGTERM, 0);
}

/* Ends a server with kill -9. */
static inline void server_kill(struct server *s) {
    server_signal(s, SIGKILL, 128 + SIGKILL);
}

/* Lets a server hang, or go on: SIGSTOP, SIGCONT. */
static inline void server_hang(const struct server *s, bool hang) {
    check(s->pid > 0 && kill(s->pid, hang ? SIGSTOP : SIGCONT) == 0,
          "%s not running", s->name);
}

/* Whether a node says that so many are in the cluster and well, and that all
   data is where it should be. */
static inline bool server_content(const struct server *s, size_t nodes) {
    struct client c = client_make(s->port);
    bool content = client_text(&c, "GET", "/_cluster_status", NULL) == 200 &&
                   number_after(c.body, "\"moving\"") == 0 &&
                   text_count(c.body, "\"Ready\"") == nodes &&
                   text_count(c.body, "true") == nodes;

    client_end(&c);
    return content;
}

/* An etcd of its own, for clusters that have no other. */
static struct server *etcd;
static char etcd_url[64];

/* Starts the etcd, the one from before if there was one. */
static inline void etcd_start(void) {
    if (etcd == NULL) {
        int port = port_pair();

        snprintf(etcd_url, sizeof etcd_url, "http://127.0.0.1:%d", port - 1);
        etcd = server_plain("etcd", "etcd");
        etcd->port = port - 1;
        server_args(etcd,
                    "--data-dir %s --unsafe-no-fsync --listen-client-urls %s "
                    "--advertise-client-urls %s --listen-peer-urls "
                    "http://127.0.0.1:%d",
                    etcd->dir, etcd_url, etcd_url, port);
    }
    server_start(etcd);
    wait_until(status_of(etcd->port, "GET", "/health") == 200, LIMIT_MS,
               "etcd does not become healthy");
}

/* A cmocka teardown: ends what a failed test left running, forgets the
   servers, and checks that no sanitizer spoke in their logs. */
static inline int servers_end(void **state) {
    const char *report = NULL;

    (void)state;
    for (; the_run.server_count > 0; the_run.server_count--) {
        struct server *s = &the_run.servers[the_run.server_count - 1];
        size_t len;
        char *log = file_read(s->log, &len);

        if (s->pid > 0 && kill(s->pid, SIGKILL) == 0)
            process_wait(s->pid, LIMIT_MS);
        if (log != NULL && sanitizer_report(log) != NULL)
            report = sanitizer_report(log);
        else
            free(log);
    }
    etcd = NULL;
    check(report == NULL, "a sanitizer's report: %.6000s", report);
    return 0;
}

#endif
