/* people.c - what people who run such stores stumble over

   A log that nobody reads, closed descriptors, a disk that only root may fill,
   proxies in the environment, a clock that is wrong by years, clients that are
   slow: a node does its work all the same, or says at the start what to do. */

#define _XOPEN_SOURCE 700 /* terminals */
#include "../lib/harness.h"

/* For LD_PRELOAD, a system with peculiar habits: the time of day jumps over
   centuries from one look to the next, and all other clocks run FAST times as
   fast; a disk has any amount of room, if one asks, needs three seconds for a
   sync while there is a file "slow", and takes no small record while there is
   one "bad". */
static const char system_source[] =
    "#define _GNU_SOURCE\n"
    "#include <errno.h>\n#include <stdlib.h>\n#include <sys/statvfs.h>\n"
    "#include <sys/syscall.h>\n#include <time.h>\n#include <unistd.h>\n"
    "int fsync(int fd) {\n"
    "    sleep(access(\"slow\", F_OK) == 0 ? 3 : 0);\n"
    "    return (int)syscall(SYS_fsync, fd);\n}\n"
    "ssize_t pwrite(int fd, const void *p, size_t n, off_t at) {\n"
    "    errno = EIO;\n"
    "    return n < 60 && access(\"bad\", F_OK) == 0 ? -1 :\n"
    "           syscall(SYS_pwrite64, fd, p, n, at);\n}\n"
    "int statvfs(const char *path, struct statvfs *fs) {\n"
    "    *fs = (struct statvfs){.f_frsize = 4096, .f_blocks = 1 << 28,\n"
    "                           .f_bfree = 1 << 28, .f_bavail = 1 << 28};\n"
    "    return path == NULL;\n}\n"
    "int clock_gettime(clockid_t id, struct timespec *t) {\n"
    "    static int looks;\n"
    "    int error = (int)syscall(SYS_clock_gettime, id, t);\n"
    "    long ns = (t->tv_sec % 100000000 * 1000000000 + t->tv_nsec) *\n"
    "              atol(getenv(\"FAST\"));\n"
    "    t->tv_sec = id != CLOCK_REALTIME ? ns / 1000000000\n"
    "                : ++looks % 2 ? 1000 : 7258118400;\n"
    "    t->tv_nsec = ns % 1000000000;\n"
    "    return error;\n}\n";

/* A node on ports of its own, whose command line begins with words for the
   shell; not started yet. */
static struct server *node_new(const char *before, const char *name) {
    struct server *s = server_new_command(name, before);

    s->port = port_reserve_pair();
    server_add_args(s, "%s -name %s -dataPath %s -port %d -peerPort %d",
                    sandbox.binary, name, s->dir, s->port, s->port - 1);
    return s;
}

/* Starts a node, whose log may be anywhere, and waits until it serves. */
static void node_serve(struct server *s) {
    server_start(s);
    wait_until(request_status(s->port, "GET", "/_ready") == 200, 2 * TIMEOUT_MS,
               "%s does not serve", s->name);
}

/* Makes the system above: the words that give it to a node. */
static const char *system_make(int fast) {
    static char words[2 * MAX_PATH];
    struct command_result o;

    snprintf(words, sizeof words, "%s/system.c", sandbox.dir);
    check(file_write(words, system_source, sizeof system_source - 1), "write");
    run_command(&o, "${CC:-cc} -shared -fPIC -o %s/system.so %s", sandbox.dir,
                words);
    check(o.exit_code == 0, "%s", o.err);
    snprintf(words, sizeof words,
             "env FAST=%d ASAN_OPTIONS=verify_asan_link_order=0 "
             "LD_PRELOAD=%s/system.so",
             fast, sandbox.dir);
    return words;
}

/* Lines that nobody reads are lost, and nothing else happens; nor does it when
   there is no stdin, stdout and stderr at all. */
static void test_log(void **state) {
    char pipe_name[MAX_PATH + 8], key[1000] = "/";
    int terminal = posix_openpt(O_RDWR | O_NOCTTY), unread;
    const char *logs[3] = {pipe_name, NULL, "&- <&- >&-"};

    (void)state;
    snprintf(pipe_name, sizeof pipe_name, "%s/pipe", sandbox.dir);
    check(mkfifo(pipe_name, 0600) == 0 && grantpt(terminal) == 0 &&
              unlockpt(terminal) == 0,
          "no pipe or terminal");
    unread = open(pipe_name, O_RDWR);
    logs[1] = ptsname(terminal);
    memset(key + 1, 'k', sizeof key - 2);
    for (int i = 0; i < 3; i++) {
        struct server *s = node_new("", "unread");
        struct client c = client_make(s->port);

        server_add_args(s, "-partitions 4 -debug 2>%s", logs[i]);
        node_serve(s);
        for (int k = 0; k < 300; k++)
            check(client_request_text(&c, "PUT", key, "1") / 100 == 2, "%s: %d",
                  logs[i], c.status);
        server_stop(s);
        client_disconnect(&c);
        node_serve(s);
        check(client_request_text(&c, "GET", key, NULL) == 200, "%d", c.status);
        client_free(&c);
        server_stop(s);
    }
    close(terminal);
    close(unread);
}

/* Writes keys of all partitions, up to the first that is refused. */
static int write_many(struct client *c) {
    char key[16];
    int i = 0;

    do {
        snprintf(key, sizeof key, "/%d", i);
        client_request_text(c, "PUT", key, "1");
    } while (c->status / 100 == 2 && ++i < 100);
    return c->status;
}

/* Root may use what is kept for it. Without inodes writes are refused, but not
   the deletion of what is not there; with some again they are taken. What fits
   can be overwritten for ever, though the disk is full of it soon. */
static void test_disk(void **state) {
    enum { SIZE = 20000, KEYS = 200, WRITES = 5000 };
    static char value[SIZE + 1];
    struct server *disk = server_new_command("disk", "unshare -m sh -c");
    struct server *s = node_new("", "root");
    struct client c = client_make(s->port);
    char root[MAX_PATH];
    struct command_result o;
    int refused = 0;

    (void)state;
    server_add_args(
        disk,
        "'exec 2>/dev/null; mkdir %s && cd %s && truncate -s 64M ../disk && "
        "PATH=$PATH:/sbin mkfs.ext4 -qFm 50 -N 64 ../disk && "
        "mount -o loop ../disk %s && cd %s && "
        "head -c 36M /dev/zero >other && echo mounted || echo no; "
        "exec tail -f /dev/null %s'",
        disk->dir, disk->dir, disk->dir, disk->dir, disk->dir);
    server_start(disk);
    wait_until(file_size(disk->log_path) > 0, TIMEOUT_MS,
               "no word of the disk");
    run_command(&o, "grep mounted %s", disk->log_path);
    if (o.exit_code != 0)
        skip_because("mounting an ext4 image needs root and a loop device");
    snprintf(root, sizeof root, "/proc/%d/root%.400s", (int)disk->pid,
             disk->dir);
    server_add_args(s, "-partitions 16 -dataPath %s/d", root);
    node_serve(s);
    check(client_request_text(&c, "PUT", "/k", "1") == 201, "%d %s", c.status,
          c.body);
    run_command(&o, "cd %s && i=0; while : >$i; do i=$((i + 1)); done", root);
    check(write_many(&c) == 507, "%d", c.status);
    check(client_request_text(&c, "DELETE", "/none", NULL) == 404, "%d",
          c.status);
    check(client_request_text(&c, "DELETE", "/k", NULL) == 204, "%d", c.status);
    run_command(&o, "cd %s && rm -f [0-9]*", root);
    wait_until(write_many(&c) < 300, 5000, "%d %s", c.status, c.body);
    memset(value, 'v', SIZE);
    for (int i = 0; i < WRITES; i++) {
        snprintf(root, sizeof root, "/large/%d", i * 7 % KEYS);
        while (client_request_text(&c, "PUT", root, value) / 100 != 2) {
            sleep_ms(10); /* old values are not gone yet */
            refused++;
        }
    }
    check(refused < WRITES / 50, "%d times", refused);
    client_free(&c);
    server_stop(s);
}

/* A disk with a quota says that it has room when it has none: deletions are
   taken all the same, also after a restart, and make room. */
static void test_quota(void **state) {
    struct server *disk = server_new_command("disk", "unshare -rm sh -c");
    struct server *s = node_new(system_make(1), "quota");
    struct client c = client_make(s->port);
    static char value[100001];
    char text[MAX_PATH];
    int count = 0;

    (void)state;
    require_private_mounts();
    server_add_args(
        disk,
        "'exec 2>/dev/null; mkdir %s && cd %s && "
        "mount -t tmpfs -o size=60m none %s && echo mounted || echo no; "
        "exec tail -f /dev/null %s'",
        disk->dir, disk->dir, disk->dir, disk->dir);
    server_start(disk);
    wait_until(file_size(disk->log_path) > 0, TIMEOUT_MS,
               "no word of the disk");
    server_add_args(s, "-dataPath /proc/%d/root%.400s/d -partitions 2",
                    (int)disk->pid, disk->dir);
    node_serve(s);
    memset(value, 'v', 100000);
    do
        snprintf(text, sizeof text, "/%d", ++count);
    while (client_request_text(&c, "PUT", text, value) == 201);
    check(c.status == 507 && strstr(c.body, "quota") != NULL, "%d %s", c.status,
          c.body);
    snprintf(text, sizeof text, "cat /dev/zero 2>&- >/proc/%d/root%.400s/rest",
             (int)disk->pid, disk->dir);
    check(system(text) != 0, "there is room left for deletions");
    for (int i = 1; i < count; i++) {
        snprintf(text, sizeof text, "/%d", i);
        check(client_request_text(&c, "DELETE", text, NULL) == 204, "%d: %d %s",
              i, c.status, c.body);
        if (i == count / 2) {
            server_kill(s);
            client_disconnect(&c);
            node_serve(s);
        }
    }
    wait_until(client_request_text(&c, "PUT", "/k", value) == 201, TIMEOUT_MS,
               "%d %s", c.status, c.body);
    client_free(&c);
    server_stop(s);
}

/* A node whose disk takes nothing gives up the lead. One whose disk is slow is
   no replica, and comes back seldom: else all would wait for it again and
   again. */
static void test_slow_disk(void **state) {
    struct server *s[3];
    int beside = port_reserve_pair();
    struct client c;
    char file[MAX_PATH + 8], key[16];
    int waits = 0;
    long began;

    (void)state;
    for (int i = 0; i < 3; i++) {
        s[i] = node_new(i == 2 ? system_make(1) : "", i == 0   ? "a"
                                                      : i == 1 ? "b"
                                                               : "c");
        server_add_args(s[i],
                        "-partitions 4 -sync always "
                        "-initialCluster a=http://127.0.0.1:%d %s",
                        beside, i == 0 ? "" : "-add");
        node_serve(s[i]);
    }
    c = client_make(s[0]->port);
    wait_until(client_request_text(&c, "GET", "/_cluster_status", NULL) ==
                       200 &&
                   strstr(c.body, "\"moving\":0") != NULL,
               TIMEOUT_MS, "%s", c.body);
    snprintf(file, sizeof file, "%s/bad", s[2]->dir);
    check(file_write(file, "", 0), "no file");
    for (int i = 0; i < 16; i++) { /* it leads some of these */
        sprintf(key, "/%d", i);
        wait_until(client_request_text(&c, "PUT", key, "1") / 100 == 2,
                   TIMEOUT_MS, "%s: %s", key, c.body);
    }
    unlink(file);
    wait_until(client_request_text(&c, "GET", "/_cluster_status", NULL) ==
                       200 &&
                   strstr(c.body, "\"moving\":0") != NULL,
               TIMEOUT_MS, "%s", c.body);
    snprintf(file, sizeof file, "%s/slow", s[2]->dir);
    check(file_write(file, "", 0), "no file");
    for (int i = 0; i < 6; i++) {
        began = now_ms();
        client_request_text(&c, "PUT", "/k", "1");
        waits += now_ms() - began > 1000;
        sleep_ms(4000);
    }
    check(waits < 3, "%d of 6 writes waited for it", waits);
    client_free(&c);
    for (int i = 2; i >= 0; i--)
        server_stop(s[i]);
}

/* An address at which nobody reaches a node is refused; the flag is named. */
static void test_address(void **state) {
    static const char *const flags[] = {
        "-host 0.0.0.0",
        "-etcd http://10.9.8.7:2379 -listen 0.0.0.0",
        "-name a -initialCluster a=http://10.9.8.7:2380,b=http://10.9.8.6:2380",
    };
    struct command_result o;

    (void)state;
    for (size_t i = 0; i < sizeof flags / sizeof *flags; i++) {
        run_command(&o, "%s -dataPath %s/unused %s", sandbox.binary,
                    sandbox.dir, flags[i]);
        check_command_error(&o, 2, "-host");
    }
}

/* Debian maps the machine's own name to 127.0.1.1, which no other node can
   reach. */
static void test_loopback_hostname(void **state) {
    static const char hosts[] = "127.0.1.1 n1\n10.9.8.7 n2\n";
    struct command_result o;
    char text[MAX_PATH + 8];

    (void)state;
    require_private_mounts();
    snprintf(text, sizeof text, "%s/hosts", sandbox.dir);
    check(file_write(text, hosts, sizeof hosts - 1), "write");
    run_command(&o,
                "unshare -rm sh -c 'mount --bind %s /etc/hosts && "
                "exec %s -dataPath %s/unused -name a -host n1 "
                "-initialCluster a=http://n1:2380,b=http://n2:2380'",
                text, sandbox.binary, sandbox.dir);
    check_command_error(&o, 2, "-host n1");
}

/* A query is a form, as curl -G sends it; and localhost is ::1 for some. With
   nohup a node outlives its terminal. */
static void test_curl(void **state) {
    struct server *s = node_new("nohup", "curl");
    struct command_result o;

    (void)state;
    node_serve(s);
    kill(s->pid, SIGHUP);
    run_command(
        &o,
        "at=127.0.0.1:%d; curl -sSd 1 $at/my%%20photos/1 && "
        "curl -sSG \"$at/?list\" --data-urlencode 'prefix=my photos/' && "
        "curl -sS \"$at/?list&prefix=my+photos/\"",
        s->port);
    check(o.exit_code == 0 && text_count(o.out, "my%20photos/1\n") == 2, "%s%s",
          o.out, o.err);
    require_ipv6();
    run_command(&o, "curl -sSg http://[::1]:%d/", s->port);
    check(o.exit_code == 0, "%s", o.err);
    server_stop(s);
}

/* Three nodes whose time of day is nonsense, started from a shell that has
   proxies and an etcd of its own; one comes back at another address. */
static void test_cluster(void **state) {
    struct server *s[3];
    int beside = port_reserve_pair();
    char words[3 * MAX_PATH], port[16];
    struct client c;

    (void)state;
    snprintf(words, sizeof words,
             "%s http_proxy=http://127.0.0.1:1 HTTPS_PROXY=http://127.0.0.1:1 "
             "ETCD_NAME=other ETCD_DATA_DIR=/nowhere ETCD_INITIAL_CLUSTER=x=y",
             system_make(1));
    for (int i = 0; i < 3; i++) {
        s[i] = node_new(words, i == 0 ? "a" : i == 1 ? "b" : "c");
        server_add_args(
            s[i], "-partitions 8 -initialCluster a=http://127.0.0.1:%d %s",
            beside, i == 0 ? "" : "-add");
        node_serve(s[i]);
    }
    c = client_make(s[0]->port);
    check(client_request_text(&c, "PUT", "/k", "1") == 201, "%d %s", c.status,
          c.body);
    server_stop(s[2]);
    s[2]->port = port_reserve_pair();
    server_add_args(s[2], "-host 127.0.0.2 -port %d -peerPort %d", s[2]->port,
                    s[2]->port - 1);
    server_start(s[2]);
    snprintf(port, sizeof port, "127.0.0.2:%d", s[2]->port);
    wait_until(client_request_text(&c, "GET", "/_nodes/k", NULL) == 200 &&
                   strstr(c.body, port) != NULL,
               TIMEOUT_MS, "it is not at %s: %s", port, c.body);
    check(client_request_text(&c, "PUT", "/k", "2") == 204, "%d %s", c.status,
          c.body);
    client_free(&c);
    for (int i = 2; i >= 0; i--)
        server_stop(s[i]);
}

/* Who reads steadily gets all, though poll() sees no room for 30 seconds, which
   are one here; who stands still is dropped. */
static void test_slow(void **state) {
    enum { SIZE = 6 << 20, RATE = 800 << 10 };
    struct server *s = node_new(system_make(30), "slow");
    struct client c = client_make(s->port), still = c;
    char *value = calloc(1, SIZE), piece[16384];
    long began, got = 0, n = 1;

    (void)state;
    node_serve(s);
    check(client_request(&c, "PUT", "/k", NULL, value, SIZE) == 201,
          "no write");
    check(client_connect(&still) && client_connect(&c), "cannot connect");
    client_send(&still, "PUT /a HTTP/1.0\r\nContent-Length: 9\r\n\r\nhalf", 42);
    setsockopt(c.fd, SOL_SOCKET, SO_RCVBUF, &(int){65536}, sizeof(int));
    client_send(&c, "GET /k HTTP/1.0\r\n\r\n", 19);
    for (began = now_ms(); n > 0; got += n) {
        n = recv(c.fd, piece, sizeof piece, 0);
        while (got * 1000 / RATE > now_ms() - began)
            sleep_ms(2);
    }
    check(got > SIZE, "%ld bytes after %ld ms", got, now_ms() - began);
    check(client_read_response(&still, false) % 408 == 0, "%d", still.status);
    client_free(&c);
    client_free(&still);
    free(value);
    server_stop(s);
}

/* More clients than there are descriptors for: who comes later waits, and is
   served when others have gone. */
static void test_crowd(void **state) {
    struct server *s =
        node_new("sh -c 'ulimit -n 200 && exec \"$0\" \"$@\"'", "crowd");
    struct client crowd[200];

    (void)state;
    server_add_args(s, "-partitions 4");
    node_serve(s);
    for (int i = 0; i < 200; i++) {
        crowd[i] = client_make(s->port);
        crowd[i].timeout_ms = i < 199 ? TIMEOUT_MS : 20;
        check(client_connect(&crowd[i]), "%d cannot connect", i);
    }
    check(client_request_text(&crowd[0], "GET", "/_health", NULL) == 200 &&
              client_request_text(&crowd[199], "GET", "/_health", NULL) == -1,
          "%d and %d", crowd[0].status, crowd[199].status);
    for (int i = 0; i < 200; i++)
        client_free(&crowd[i]);
    check(request_status(s->port, "GET", "/_health") == 200,
          "nobody is served");
    server_stop(s);
}

int main(void) {
#define OWN(test) cmocka_unit_test_teardown(test, servers_teardown)
    const struct CMUnitTest tests[] = {
        OWN(test_log),       OWN(test_disk),
        OWN(test_address),   OWN(test_curl),
        OWN(test_cluster),   OWN(test_slow),
        OWN(test_crowd),     OWN(test_quota),
        OWN(test_slow_disk), OWN(test_loopback_hostname),
    };

    harness_init(300);
    return cmocka_run_group_tests(tests, NULL, NULL);
}
