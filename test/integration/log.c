/* log.c - what becomes of the log of one node, from outside

   The node is killed, its file is cut and flipped, its disk is full: after
   each of it the node says what is wrong, or answers what was acknowledged,
   and never a wrong byte. */

#include "../lib/harness.h"

#include <pthread.h>

enum {
    WRITERS = 64,     /* connections that write until the node is killed */
    SIDE_BY_SIDE = 16 /* nodes that start at the same time; a multiple of 8 */
};

/* A node that runs alone with one partition, so that its log is one file; not
   started yet. */
static struct server *node_new(const char *name) {
    struct server *s = server_new(name);

    server_add_args(s, "-port 0 -peerPort 0 -partitions 1");
    return s;
}

/* The path of its log. */
static const char *log_path(const struct server *s) {
    static char path[MAX_PATH + 16];

    snprintf(path, sizeof path, "%s/000.log", s->dir);
    return path;
}

/* Waits for the outcome of a start: true for ready, false for exit code 1 with
   a last line that names the file. */
static bool started(struct server *s) {
    long until = now_ms() + TIMEOUT_MS;

    while (!server_logged_ready(s)) {
        int status;

        if (waitpid(s->pid, &status, WNOHANG) == s->pid) {
            char *log = server_log(s);

            s->pid = 0;
            check(WIFEXITED(status) && WEXITSTATUS(status) == 1 &&
                      strstr(log, s->dir) != NULL,
                  "status %x: %s", (unsigned)status, log);
            free(log);
            return false;
        }
        check(now_ms() < until, "neither ready nor ended");
        sleep_ms(1);
    }
    return true;
}

/* Asks on a connection of its own, and checks the status, and the body if one
   is given. */
static void ask(const struct server *s, const char *method, const char *target,
                const char *body, int status, const char *gives) {
    struct client c = client_make(s->port);

    client_request_text(&c, method, target, body);
    check(c.status == status, "%s %s: %d, not %d: %s", method, target, c.status,
          status, c.body);
    check(gives == NULL || strcmp(c.body, gives) == 0, "%s %s: %s, not %s",
          method, target, c.body, gives);
    client_free(&c);
}

/* ---- Files that are not as they were left ---------------------------- */

/* The log is cut at every byte of its last record, and there may be zeros or
   garbage behind the cut, as after a loss of power: all that was before is
   there, and writing goes on. */
static void test_cut(void **state) {
    struct server *s = node_new("cut");
    long from, to;
    size_t len;
    char *log;

    (void)state;
    server_start(s);
    server_wait_ready(s);
    ask(s, "PUT", "/a", "one", 201, NULL);
    ask(s, "PUT", "/b", "two", 201, NULL);
    from = file_size(log_path(s));
    ask(s, "PUT", "/b", "three", 204, NULL);
    to = file_size(log_path(s));
    server_kill(s);
    log = file_read(log_path(s), &len);
    check(from > 0 && to > from && (size_t)to == len, "%ld, %ld, %zu bytes",
          from, to, len);
    log = realloc(log, len + 100);
    for (long cut = from; cut <= to; cut++) {
        char *now = malloc(len + 100);
        size_t more = cut % 3 == 0 || cut == to ? 0 : 100;

        memcpy(now, log, (size_t)cut);
        memset(now + cut, cut % 3 == 1 ? 0 : 0xa5, more);
        check(file_write(log_path(s), now, (size_t)cut + more), "write");
        free(now);
        server_start(s);
        check(started(s), "cut at %ld of %ld", cut, to);
        ask(s, "GET", "/a", NULL, 200, "one");
        ask(s, "GET", "/b", NULL, 200, cut == to ? "three" : "two");
        ask(s, "PUT", "/b", "four", 204, NULL);
        server_kill(s);
        server_start(s);
        check(started(s), "cut at %ld of %ld, then written", cut, to);
        ask(s, "GET", "/a", NULL, 200, "one");
        ask(s, "GET", "/b", NULL, 200, "four");
        server_kill(s);
    }
    free(log);
}

/* After one bit was flipped: the start is refused, or the value is right or
   500; the last record may be taken for a torn one. */
static bool flip_judge(struct server *s, size_t bit) {
    static const char *const values[] = {"one", "two"};
    bool ready = started(s);

    for (int i = 0; ready && i <= 1; i++) {
        struct client c = client_make(s->port);

        client_request_text(&c, "GET", i == 0 ? "/a" : "/b", NULL);
        check(c.status == 200 ? strcmp(c.body, values[i]) == 0
                              : c.status == 500 || (c.status == 404 && i == 1),
              "bit %zu of byte %zu: %s is %d %s", bit % 8, bit / 8, values[i],
              c.status, c.body);
        client_free(&c);
    }
    if (ready)
        server_kill(s);
    return ready;
}

/* Each bit of a small log is flipped. */
static void test_flip(void **state) {
    struct server *s[SIDE_BY_SIDE];
    char *logs[SIDE_BY_SIDE];
    size_t len, refused = 0;

    (void)state;
    for (int i = 0; i < SIDE_BY_SIDE; i++) {
        s[i] = node_new("flip");
        server_start(s[i]);
        server_wait_ready(s[i]);
        ask(s[i], "PUT", "/a", "one", 201, NULL);
        ask(s[i], "PUT", "/b", "two", 201, NULL);
        server_stop(s[i]);
        logs[i] = file_read(log_path(s[i]), &len);
    }
    for (size_t bit = 0; bit < 8 * len; bit += SIDE_BY_SIDE) {
        for (size_t i = 0; i < SIDE_BY_SIDE; i++) {
            char *byte = &logs[i][(bit + i) / 8], flip = (char)(1 << i % 8);

            *byte ^= flip;
            check(file_write(log_path(s[i]), logs[i], len), "write");
            *byte ^= flip;
            server_start(s[i]);
        }
        for (size_t i = 0; i < SIDE_BY_SIDE; i++)
            refused += !flip_judge(s[i], bit + i);
    }
    check(refused > 0 && refused < 8 * len, "%zu starts were refused", refused);
    for (int i = 0; i < SIDE_BY_SIDE; i++)
        free(logs[i]);
}

/* Flips a bit of the log so many bytes behind the place where a text is. */
static void log_flip(const struct server *s, const char *text, size_t behind) {
    int fd = open(log_path(s), O_RDWR);
    size_t len, at = 0;
    char *log = file_read(log_path(s), &len);

    while (at + behind < len && memcmp(log + at, text, strlen(text)) != 0)
        at++;
    check(fd >= 0 && at + behind < len, "no %s in %s", text, log_path(s));
    log[at + behind] ^= 4;
    check(pwrite(fd, log + at + behind, 1, (off_t)(at + behind)) == 1, "write");
    free(log);
    close(fd);
}

/* Damage in the middle: a start is refused and says what to do, and changes
   nothing; with -acceptDamage all is there that can be read.  What rots while
   the node runs is answered 500. */
static void test_damage(void **state) {
    struct server *s = node_new("damage"), *other = node_new("other");
    char *before, *after, *log, path[MAX_PATH + 8];
    size_t n, m;

    (void)state;
    server_start(s);
    server_wait_ready(s);
    ask(s, "PUT", "/first", "first-value", 201, NULL);
    ask(s, "PUT", "/middle", "middle-value", 201, NULL);
    ask(s, "PUT", "/last", "last-value", 201, NULL);

    print_step("a value that rots");
    log_flip(s, "middle-value", 3);
    ask(s, "GET", "/middle", NULL, 500, NULL);
    ask(s, "GET", "/first", NULL, 200, "first-value");
    ask(s, "PUT", "/middle", "middle-again", 204, NULL);
    ask(s, "GET", "/middle", NULL, 200, "middle-again");
    server_stop(s);

    print_step("a key");
    log_flip(s, "first", 0);
    before = file_read(log_path(s), &n);
    server_start(s);
    check(!started(s), "it starts");
    log = server_log(s);
    check(strstr(log, "-acceptDamage") != NULL, "not what to do: %s", log);
    free(log);
    after = file_read(log_path(s), &m);
    check(n == m && memcmp(before, after, n) == 0, "the log was changed");
    free(before);
    free(after);
    server_add_args(s, "-acceptDamage");
    server_start(s);
    check(started(s), "it does not start");
    ask(s, "GET", "/middle", NULL, 200, "middle-again");
    ask(s, "GET", "/last", NULL, 200, "last-value");
    ask(s, "PUT", "/first", "first-again", 201, NULL);
    server_stop(s);

    print_step("the log of another cluster");
    server_start(other);
    server_wait_ready(other);
    server_stop(other);
    before = file_read(log_path(s), &n);
    check(file_write(log_path(other), before, n), "write");
    free(before);
    server_start(other);
    check(!started(other), "it starts");

    print_step("a wrong digit in what says who it is");
    snprintf(path, sizeof path, "%s/node", s->dir);
    log = file_read(path, &n);
    for (size_t i = 0; i < n - 1; i += 7) {
        log[i] ^= 1;
        check(file_write(path, log, n), "write");
        log[i] ^= 1;
        server_start(s);
        check(!started(s), "it starts with byte %zu wrong", i);
    }
    free(log);
}

/* -dump prints a line for each record. */
static void test_dump(void **state) {
    struct server *s = node_new("dump");
    struct command_result o;

    (void)state;
    server_start(s);
    server_wait_ready(s);
    ask(s, "PUT", "/some/key", "1", 201, NULL);
    ask(s, "PUT", "/a%0Ab", "1", 201, NULL);
    ask(s, "DELETE", "/some/key", NULL, 204, NULL);
    server_stop(s);
    run_command(&o, "%s -dump %s", sandbox.binary, log_path(s));
    check(o.exit_code == 0 && text_count(o.out, "\n") == 3 &&
              text_count(o.out, "some/key") == 2,
          "%d %s%s", o.exit_code, o.out, o.err);
}

/* ---- kill -9 --------------------------------------------------------- */

/* Who writes one number after the other to a key of his own. */
static struct writer {
    pthread_t thread;
    int port, id;
    _Atomic long acked; /* the last number that was acknowledged */
} writers[WRITERS];

/* Writes until the node does not answer. */
static void *writer_main(void *arg) {
    struct writer *w = arg;
    struct client c = client_make(w->port);
    char target[32], value[2000];

    memset(value, 'w', sizeof value);
    value[sizeof value - 1] = '\0';
    snprintf(target, sizeof target, "/w/%d", w->id);
    for (;;) {
        value[snprintf(value, 20, "%ld", w->acked + 1)] = ' ';
        client_request_text(&c, "PUT", target, value);
        if (c.status != 201 && c.status != 204)
            break;
        w->acked++;
    }
    client_free(&c);
    return NULL;
}

/* Checks that a node has the last number that each writer was acknowledged, or
   a later one, up to the one that he may have sent. */
static void writers_check(const struct server *s, const long *acked) {
    struct client c = client_make(s->port);
    char target[32];

    for (int i = 0; i < WRITERS; i++) {
        long seen;

        snprintf(target, sizeof target, "/w/%d", i);
        client_request_text(&c, "GET", target, NULL);
        seen = c.status == 200 ? strtol(c.body, NULL, 10) : 0;
        check(c.status == 200 || (c.status == 404 && acked[i] == 0), "%s: %d",
              target, c.status);
        check(seen >= acked[i] && seen <= writers[i].acked + 1,
              "%s is %ld; acknowledged: %ld, then %ld", target, seen, acked[i],
              (long)writers[i].acked);
        check(seen == 0 || c.body_len == 1999, "%zu bytes", c.body_len);
        writers[i].acked = seen > writers[i].acked ? seen : writers[i].acked;
    }
    client_free(&c);
}

/* 64 write, the directory is copied meanwhile, and then the node is killed:
   it has all that was acknowledged, and the copy has all that was so when it
   was begun. */
static void test_kill(void **state) {
    struct server *s = node_new("killed");
    long acked[WRITERS];
    struct command_result o;

    (void)state;
    server_start(s);
    server_wait_ready(s);
    for (int round = 0; round < 10; round++) {
        struct server *copy = node_new("copy");

        for (int i = 0; i < WRITERS; i++) {
            writers[i].id = i;
            writers[i].port = s->port;
            check(pthread_create(&writers[i].thread, NULL, writer_main,
                                 &writers[i]) == 0,
                  "no thread");
        }
        sleep_ms(50 + 37 * round); /* of chance: any moment will do */
        for (int i = 0; i < WRITERS; i++)
            acked[i] = writers[i].acked;
        run_command(&o, "cp -r %s %s", s->dir, copy->dir);
        server_kill(s);
        for (int i = 0; i < WRITERS; i++)
            pthread_join(writers[i].thread, NULL);
        server_start(copy);
        server_wait_ready(copy);
        writers_check(copy, acked);
        server_kill(copy);
        for (int i = 0; i < WRITERS; i++)
            acked[i] = writers[i].acked;
        server_start(s);
        server_wait_ready(s);
        writers_check(s, acked);
    }
    server_stop(s);
}

/* ---- Room ------------------------------------------------------------ */

/* What is overwritten or deleted takes no room for long. The first value is a
   large one, whose pieces stay for a while. */
static void test_compaction(void **state) {
    enum { KEYS = 20, SIZE = 100000 };
    static char value[3 * SIZE + 1];
    struct server *s = node_new("compact");
    char target[32];

    (void)state;
    server_start(s);
    server_wait_ready(s);
    memset(value, 'a', 3 * SIZE);
    ask(s, "PUT", "/c/0", value, 201, NULL);
    value[SIZE] = '\0';
    for (int i = 0; i < 100 * KEYS; i++) {
        memset(value, 'a' + i / KEYS, SIZE);
        snprintf(target, sizeof target, "/c/%d", i % KEYS);
        ask(s, "PUT", target, value, i > 0 && i < KEYS ? 201 : 204, NULL);
    }
    wait_until(file_size(log_path(s)) < 3 * KEYS * SIZE, TIMEOUT_MS,
               "%ld bytes", file_size(log_path(s)));
    for (int turn = 0; turn <= 1; turn++) {
        for (int i = 0; i < KEYS; i++) {
            snprintf(target, sizeof target, "/c/%d", i);
            ask(s, "GET", target, NULL, 200, value);
        }
        server_kill(s);
        server_start(s);
        server_wait_ready(s);
    }
    for (int i = 0; i < KEYS; i++) {
        snprintf(target, sizeof target, "/c/%d", i);
        ask(s, "DELETE", target, NULL, 204, NULL);
    }
    wait_until(file_size(log_path(s)) < KEYS * SIZE / 2, TIMEOUT_MS,
               "%ld bytes", file_size(log_path(s)));
    server_stop(s);
}

/* A log does not grow faster than it is compacted, however fast the same keys
   are written. */
static void test_compaction_fast(void **state) {
    enum { CLIENTS = 16, KEYS = 100, SIZE = 1000 };
    static char batch[KEYS * (SIZE + 100)];
    struct server *s = node_new("fast");
    struct client c[CLIENTS];
    size_t n = 0;
    long most = 0, size, written = 0, until;

    (void)state;
    for (int i = 0; i < KEYS; i++)
        n += (size_t)sprintf(batch + n,
                             "PUT /fast/%d HTTP/1.1\r\nHost: a\r\n"
                             "Content-Length: %d\r\n\r\n%0*d",
                             i, SIZE, SIZE, i);
    server_start(s);
    server_wait_ready(s);
    for (int i = 0; i < CLIENTS; i++) {
        c[i] = client_make(s->port);
        check(client_connect(&c[i]), "connect");
    }
    for (until = now_ms() + 6000; now_ms() < until; written += KEYS * SIZE) {
        for (int i = 0; i < CLIENTS; i++)
            check(client_send(&c[i], batch, n), "send");
        for (int i = 0; i < CLIENTS * KEYS; i++)
            check(client_read_response(&c[i / KEYS], false) / 100 == 2,
                  "write");
        size = file_size(log_path(s));
        most = size > most ? size : most;
    }
    for (int i = 0; i < CLIENTS; i++)
        client_free(&c[i]);
    written *= CLIENTS;
    check(most < written / 2, "%ld bytes of %ld", most, written);
    server_stop(s);
}

/* A bad byte, even in a value that was replaced, costs its own log the
   compaction, and no other one; /_ready says so. */
static void test_compaction_damaged(void **state) {
    enum { KEYS = 40, SIZE = 50000 };
    static char value[SIZE + 1];
    struct server *s = server_new("damaged");
    struct client c;
    char target[32], path[2][MAX_PATH + 16], *log;
    size_t len;

    (void)state;
    server_add_args(s, "-port 0 -peerPort 0 -partitions 2");
    for (int i = 0; i < 2; i++)
        snprintf(path[i], sizeof path[i], "%s/00%d.log", s->dir, i);
    memset(value, 'v', SIZE);
    for (int round = 0; round < 5; round++) {
        server_start(s);
        server_wait_ready(s);
        for (int i = 0; i < KEYS; i++) {
            snprintf(target, sizeof target, "/d/%d", i);
            ask(s, "PUT", target, value, round == 0 ? 201 : 204, NULL);
        }
        if (round == 4)
            break;
        server_stop(s);
        if (round == 0) {
            log = file_read(path[0], &len);
            log[SIZE / 2] ^= 1;
            check(file_write(path[0], log, len), "write");
            free(log);
        }
    }
    wait_until(file_size(path[1]) < KEYS * SIZE, TIMEOUT_MS, "%ld bytes",
               file_size(path[1]));
    c = client_make(s->port);
    wait_until(client_request_text(&c, "GET", "/_ready", NULL) == 200 &&
                   strstr(c.body, "damaged") != NULL,
               TIMEOUT_MS, "%s", c.body);
    client_free(&c);
    server_stop(s);
}

/* Writes values of a size until the disk is full; how many there are then, of
   which there were from before. */
static int fill(const struct server *s, int from, size_t size) {
    struct client c = client_make(s->port);
    char target[32], *value = calloc(1, size + 1);

    memset(value, 'f', size);
    do {
        snprintf(target, sizeof target, "/f/%d", from++);
        client_request_text(&c, "PUT", target, value);
    } while (c.status == 201);
    check(c.status == 507 && text_is_one_line(c.body), "%d %s", c.status,
          c.body);
    client_free(&c);
    free(value);
    return from - 1;
}

/* Checks that all the values are there, the first of them deleted. */
static void filled_check(const struct server *s, int deleted, int count) {
    char target[32];

    for (int i = 0; i <= count; i++) {
        snprintf(target, sizeof target, "/f/%d", i);
        ask(s, "GET", target, NULL, i < deleted || i == count ? 404 : 200,
            NULL);
    }
}

/* A full disk: 507, and nothing is lost; reading and deleting go on, and make
   room.  The disk is a small one in a name space that is gone with the process
   that holds it. */
static void test_full_disk(void **state) {
    struct server *disk = server_new_command("disk", "unshare -rm sh -c");
    struct server *s = server_new_command("full", sandbox.binary);
    char dir[MAX_PATH], text[32], *value;
    struct client c;
    struct command_result o;
    int count;

    (void)state;
    require_private_mounts();
    server_add_args(
        disk,
        "'mkdir %s && cd %s && mount -t tmpfs -o size=4m none %s && "
        "echo mounted && exec tail -f /dev/null %s'",
        disk->dir, disk->dir, disk->dir, disk->dir);
    server_start(disk);
    wait_until(file_size(disk->log_path) > 0, TIMEOUT_MS,
               "the disk is not mounted");
    snprintf(dir, sizeof dir, "/proc/%d/root%.400s/d", (int)disk->pid,
             disk->dir);
    memcpy(s->dir, dir, sizeof dir);
    server_add_args(s, "-dataPath %s -port 0 -peerPort 0 -partitions 32",
                    s->dir);
    server_start(s);
    server_wait_ready(s);
    count = fill(s, 0, 100000);
    count = fill(s, count, 10000);
    count = fill(s, count, 1000);
    count = fill(s, count, 1);
    c = client_make(s->port);
    wait_until(client_request_text(&c, "GET", "/_ready", NULL) == 200 &&
                   strstr(c.body, "degraded: ") != NULL,
               5000, "%d %s", c.status, c.body);
    ask(s, "PUT", "/f/0", "other", 507, NULL);
    filled_check(s, 0, count);

    print_step("%d values; a restart, and deletes", count);
    server_kill(s);
    server_start(s);
    server_wait_ready(s);
    filled_check(s, 0, count);
    for (int i = 0; i < count - 10; i++) {
        snprintf(text, sizeof text, "/f/%d", i);
        ask(s, "DELETE", text, NULL, 204, NULL);
    }
    filled_check(s, count - 10, count);
    c.port = s->port;
    client_disconnect(&c);
    value = calloc(1, 1000001);
    memset(value, 'x', 1000000); /* as much as the first ten had */
    wait_until(client_request_text(&c, "PUT", "/room", value) < 300, TIMEOUT_MS,
               "%d %s", c.status, c.body);
    free(value);
    client_free(&c);
    server_stop(s);
    run_command(&o, "cd %s; set *.log; mv $1 t; mv $2 $1; mv t $2", dir);
    server_start(s);
    check(o.exit_code == 0 && !started(s),
          "it starts, though logs changed places");
}

int main(void) {
#define OWN(test) cmocka_unit_test_teardown(test, servers_teardown)
    const struct CMUnitTest tests[] = {
        OWN(test_cut),
        OWN(test_flip),
        OWN(test_damage),
        OWN(test_dump),
        OWN(test_kill),
        OWN(test_full_disk),
        OWN(test_compaction),
        OWN(test_compaction_fast),
        OWN(test_compaction_damaged),
    };

    harness_init(1200);
    return cmocka_run_group_tests(tests, NULL, NULL);
}
