/*
 * harness.c - Sandboxes, processes, nodes and an HTTP client. See harness.h.
 *
 * A test program may crash or be killed, so it cannot be trusted to clean up.
 * Each test therefore has a cleaner process, which learns through a pipe which
 * processes the test starts. The pipe closes when the test or its program ends.
 * The cleaner then kills those processes and removes the sandbox.
 */
#include "harness.h"

#include "../../ring.h"
#include "faults.h"

#include <arpa/inet.h>
#include <assert.h>
#include <fcntl.h>
#include <fnmatch.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <spawn.h>
#include <sys/ioctl.h>
#include <sys/mman.h>
#include <sys/param.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/statvfs.h>
#include <sys/time.h>
#include <sys/un.h>
#include <sys/wait.h>
#include <time.h>

constexpr int NODE_LIMIT = 64;
constexpr int TESTS_MAX = 64;

/* A test that takes longer has hung, and SIGALRM ends its program. */
constexpr int TEST_SECONDS_MAX = 300;

/* These ports are below the ones that kernels give to outgoing connections. */
constexpr int PORT_FIRST = 12000;
constexpr int PORT_COUNT = 20000;

struct test {
    void (*function)(void);
    const char *file_system;
};

static struct sandbox {
    const char *file_system; /* For disk_create(). */
    bool has_failed;
    FILE *cleaner; /* The pipe to the cleaner. */
    struct node nodes[NODE_LIMIT];
    int node_count;
} sandbox;

static char *faults_library;
const char *checkout;

/* ---- Helpers */

int64_t now_ms(void) {
    struct timespec now;

    clock_gettime(CLOCK_MONOTONIC, &now);
    return (int64_t)now.tv_sec * 1000 + now.tv_nsec / 1000000;
}

void sleep_ms(int64_t ms) {
    struct timespec duration = {ms / 1000, ms % 1000 * 1000000};

    nanosleep(&duration, nullptr);
}

void second_await(void) {
    struct timespec time;

    clock_gettime(CLOCK_REALTIME, &time);
    sleep_ms(1020 - time.tv_nsec / 1000000);
}

char *text(const char *format, ...) {
    va_list arguments;
    char *result;

    va_start(arguments, format);
    if (vasprintf(&result, format, arguments) < 0)
        abort();
    va_end(arguments);
    return result;
}

char *repeated(char byte, size_t count) {
    return memset(calloc(count + 1, 1), byte, count);
}

char *random_text(size_t count, size_t percent) {
    char *string = repeated('v', count);

    for (size_t i = 0; i < count; i++)
        if (i % 1000 < 10 * percent)
            string[i] = (char)(1 + random() % 255);
    return string;
}

const char *large_value(int number) {
    static const char *noise;

    if (noise == nullptr)
        noise = random_text(16 * MIB, 100);
    return noise + number;
}

unsigned checksum_of_bytes(const char *bytes, size_t len) {
    return (uint32_t)ring_hash(0, bytes, len);
}

unsigned checksum(const char *string) {
    return checksum_of_bytes(string, strlen(string));
}

bool is_one_line(const char *string) {
    const char *newline = strchr(string, '\n');

    return newline != nullptr && newline > string && newline[1] == '\0';
}

int occurrences(const char *whole, const char *part) {
    int count = 0;

    for (const char *at = strstr(whole, part); at != nullptr;
         at = strstr(at + 1, part))
        count++;
    return count;
}

/* Copy until `limit` bytes or the end of `from`, and return how many it was. */
static size_t stream_copy(FILE *from, FILE *to, size_t limit) {
    char block[16384];
    size_t done = 0;

    while (done < limit) {
        size_t wanted = MIN(limit - done, sizeof block);
        size_t count = fread(block, 1, wanted, from);
        done += fwrite(block, 1, count, to);
        if (count < wanted)
            break;
    }
    return done;
}

char *file_read(const char *path, size_t *len) {
    char *data;
    size_t unused;
    FILE *memory = open_memstream(&data, len != nullptr ? len : &unused);
    FILE *file = fopen(path, "r");

    if (file != nullptr) {
        stream_copy(file, memory, SIZE_MAX);
        fclose(file);
    }
    fclose(memory);
    return data;
}

void file_write(const char *path, const void *data, size_t len) {
    FILE *file = fopen(path, "w");

    EXPECT(file != nullptr, "cannot write %s: %s", path, strerror(errno));
    assert_int_equal(fwrite(data, 1, len, file), len);
    assert_int_equal(fclose(file), 0);
}

/* A journal is mostly zeros, which a sparse copy need not write. */
void directory_copy(const char *from, const char *to) {
    MUST("rm -rf %s && cp -R --sparse=always %s/ %s", to, from, to);
}

static struct sockaddr_in loopback(int port) {
    return (struct sockaddr_in){.sin_family = AF_INET,
                                .sin_port = htons((uint16_t)port),
                                .sin_addr.s_addr = htonl(INADDR_LOOPBACK)};
}

/* Return a socket that is bound to the port, or -1 if the port is in use. */
static int port_bind(int port, int type) {
    struct sockaddr_in address = loopback(port);
    int fd = socket(AF_INET, type, 0);

    if (bind(fd, (struct sockaddr *)&address, sizeof address) == 0)
        return fd;
    close(fd);
    return -1;
}

/* The UDP port with the same number serves as a lock among test programs, so
 * its socket stays open. */
int port_reserve(void) {
    for (int attempt = 0; attempt < PORT_COUNT; attempt++) {
        int port = PORT_FIRST + (int)(random() % PORT_COUNT);
        if (port_bind(port, SOCK_DGRAM) < 0)
            continue;
        int probe = port_bind(port, SOCK_STREAM);
        if (probe >= 0) {
            close(probe);
            return port;
        }
    }
    fail_msg("%s", "there is no free port");
    return -1;
}

int port_listen(int port) {
    struct timeval patience = {.tv_sec = PATIENCE_MS / 1000};
    int fd = port_bind(port, SOCK_STREAM);

    setsockopt(fd, SOL_SOCKET, SO_RCVTIMEO, &patience, sizeof patience);
    assert_int_equal(listen(fd, SOMAXCONN), 0);
    return fd;
}

struct rlimit file_limit_raise(rlim_t count) {
    struct rlimit usual;

    getrlimit(RLIMIT_NOFILE, &usual);
    struct rlimit raised = {.rlim_cur = count, .rlim_max = usual.rlim_max};
    if (setrlimit(RLIMIT_NOFILE, &raised) < 0)
        test_skip(text("this user may not open %d files", (int)count));
    return usual;
}

/* ---- Processes */

/* The shell starts a session and sends its pid to the cleaner, which will kill
 * the whole group. fork() would be slow, as tests can use a lot of memory. */
pid_t process_spawn(const char *command) {
    char *script = text("echo $$ >&3; exec 3>&- </dev/null; %s", command);
    char *arguments[] = {"sh", "-c", script, nullptr};
    posix_spawn_file_actions_t files;
    posix_spawnattr_t attributes;
    sigset_t default_signals;
    pid_t pid;

    posix_spawn_file_actions_init(&files);
    posix_spawn_file_actions_adddup2(&files, fileno(sandbox.cleaner), 3);
    posix_spawn_file_actions_addclosefrom_np(&files, 4);

    sigemptyset(&default_signals);
    sigaddset(&default_signals, SIGPIPE);
    sigaddset(&default_signals, SIGINT);
    posix_spawnattr_init(&attributes);
    posix_spawnattr_setsigdefault(&attributes, &default_signals);
    posix_spawnattr_setflags(&attributes,
                             POSIX_SPAWN_SETSID | POSIX_SPAWN_SETSIGDEF);

    int error =
        posix_spawn(&pid, "/bin/sh", &files, &attributes, arguments, environ);
    assert_int_equal(error, 0);
    posix_spawn_file_actions_destroy(&files);
    free(script);
    return pid;
}

/* Return the exit code, or -1 if the process is running. It remains a zombie
 * until the test ends, so that the cleaner cannot meet a reused pid. */
static int process_exit_code(pid_t pid) {
    siginfo_t info = {};

    waitid(P_PID, (id_t)pid, &info, WEXITED | WNOHANG | WNOWAIT);
    if (info.si_pid == 0)
        return -1;
    return info.si_code == CLD_EXITED ? info.si_status : 128 + info.si_status;
}

bool process_is_running(pid_t pid) {
    return process_exit_code(pid) < 0;
}

int process_wait(pid_t pid) {
    WAIT_UNTIL(!process_is_running(pid));
    return process_exit_code(pid);
}

/* ---- Nodes */

struct node *node_new(const char *name) {
    assert(sandbox.node_count < NODE_LIMIT);
    struct node *node = &sandbox.nodes[sandbox.node_count++];

    *node = (struct node){.name = strdup(name), .prefix = "", .flags = ""};
    node->port = port_reserve();
    node->can_have_faults = true;
    return node;
}

/* Open the file with a node's switches, and create it if it is missing. */
static int switches_open(const struct node *node) {
    int fd = open(text("%s.switches", node->name), O_RDWR | O_CREAT, 0644);

    assert_int_equal(ftruncate(fd, sizeof(struct switches)), 0);
    return fd;
}

void node_spawn(struct node *node) {
    const char *name = node->name;
    const char *preload = "";
    bool has_etcd = strstr(node->flags, "-etcd") != nullptr;
    const char *name_flag = has_etcd ? text("-name %s", name) : "";
    bool has_path = strstr(node->flags, "-dataPath") != nullptr;
    const char *path_flag = has_path ? "" : text("-dataPath %s", name);
    char *log = text("%s.log", name);

    EXPECT(node->pid == 0, "node %s has been started already", name);
    if (access(log, F_OK) == 0)
        shell("cat %s >>%s.earlier.log && rm %s", log, name, log);
    if (node->can_have_faults) {
        EXPECT(faults_library != nullptr, "build/faults.so is missing");
        close(switches_open(node));

        /* LD_PRELOAD splits at spaces, which the library's path may have. */
        if (access("faults.so", F_OK) != 0)
            assert_int_equal(symlink(faults_library, "faults.so"), 0);
        preload =
            text("env LD_PRELOAD=./faults.so FAULTS=\"$SANDBOX/%s\"", name);
    }
    node->pid = process_start("exec >%s 2>&1; exec %s %s \"$ESTORAJE\""
                              " %s -port %d %s %s",
                              log, preload, node->prefix, name_flag, node->port,
                              path_flag, node->flags);
}

void node_start(struct node *node) {
    node_spawn(node);
    WAIT_UNTIL(is_ready(node) || !process_is_running(node->pid));
    EXPECT(process_is_running(node->pid), "node %s has exited", node->name);
}

struct node *node_run(const char *flags) {
    struct node *node = node_new("a");

    node->flags = flags;
    node_start(node);
    return node;
}

struct node *node_run_on_socket(const char *flags) {
    struct node *node = node_new("a");

    node->socket = "socket";
    node->flags = text("-listen ./socket %s", flags);
    node_start(node);
    return node;
}

struct node *node_run_without_timeouts(const char *flags) {
    struct node *node = node_new("a");

    node->flags = flags;
    node_fault(node, "stopped-clock", true);
    node_start(node);
    return node;
}

/* Send a signal, unless it is 0, and wait for the node's end. No other signal
 * may be the cause of that. Return the exit code. */
static int node_end(struct node *node, int signal_number) {
    EXPECT(node->pid != 0, "node %s is not running", node->name);
    kill(node->pid, signal_number);
    int code = process_wait(node->pid);

    node->pid = 0;
    bool is_orderly = code <= 2 || code == 128 + signal_number;
    EXPECT(is_orderly, "node %s crashed with exit code %d", node->name, code);
    EXPECT(node_logged(node, "Sanitizer") == 0,
           "a sanitizer has reported an error in node %s", node->name);
    return code;
}

int node_wait(struct node *node) {
    return node_end(node, 0);
}

void expect_exit(struct node *node, int code, const char *part) {
    assert_int_equal(node_wait(node), code);
    EXPECT(strstr(output("tail -n 1 %s.log", node->name), part) != nullptr,
           "the last line of node %s lacks \"%s\"", node->name, part);
}

void node_stop(struct node *node) {
    int code = node_end(node, SIGTERM);

    EXPECT(code == 0, "node %s stopped with exit code %d", node->name, code);
}

void node_kill(struct node *node) {
    int code = node_end(node, SIGKILL);

    EXPECT(code == 128 + SIGKILL, "node %s had exited by itself with code %d",
           node->name, code);
}

void node_restart(struct node *node) {
    node_kill(node);
    node_start(node);
}

void expect_refused_start(struct node *node, const char *reason) {
    directory_copy(node->name, "refused");
    node_spawn(node);
    expect_exit(node, 1, reason);
    MUST("diff -r -x lock %s/ refused", node->name);
}

char *old_server(const char *commit) {
    bool is_c23 = strstr(VERSION_6_2 " " VERSION_6_3, commit) != nullptr;
    const char *standard = is_c23 ? "c23" : "c11";

    if (shell("git -C '%s' archive %s >old.tar 2>git.log", checkout, commit) !=
        0)
        test_skip(text("git does not have the commit %s", commit));
    MUST("mkdir %s && cd %s && tar -xf ../old.tar &&"
         " ${CC:-cc} -std=%s -pthread -w -o estoraje estoraje.c ring.c",
         commit, commit, standard);
    return text("sh -c 'shift && exec %s/estoraje \"$@\"' sh", commit);
}

/* ---- Looking at a node */

bool is_listening(const struct node *node) {
    FILE *connection = http_connect(node);

    return connection != nullptr && fclose(connection) == 0;
}

bool is_ready(const struct node *node) {
    struct response response = http(node, "GET /_ready", "", nullptr);
    bool is_ok = response.status == 200 && strcmp(response.body, "ok\n") == 0;

    response_free(response);
    return is_ok;
}

int node_logged(const struct node *node, const char *part) {
    char *log = file_read(text("%s.log", node->name), nullptr);
    int count = occurrences(log, part);

    free(log);
    return count;
}

double node_metric(const struct node *node, const char *name) {
    char *page = http_expect(node, "GET /_metrics", "", nullptr, 200).body;
    char *label = text("\nestoraje_%s ", name);
    char *found = strstr(page, label);

    EXPECT(found != nullptr, "node %s has no metric %s", node->name, name);
    return atof(found + strlen(label));
}

size_t node_statistic(const struct node *node, const char *file,
                      const char *label) {
    char *lines = file_read(text("/proc/%d/%s", (int)node->pid, file), nullptr);
    char *found = strstr(lines, label);

    if (lines[0] == '\0' || found == nullptr)
        test_skip(text("there is no %s in /proc/PID/%s", label, file));
    return found != nullptr ? strtoul(found + strlen(label), nullptr, 10) : 0;
}

bool node_stores(const struct node *node, const char *part) {
    return shell("grep -qsF '%s' %s/*.data", part, node->name) == 0;
}

char *node_log_with(const struct node *node, const char *part) {
    WAIT_UNTIL(node_stores(node, part));
    return strtok(output("grep -lF '%s' %s/*.data", part, node->name), "\n");
}

/* ---- Faults */

char *node_damage(const struct node *node, const char *value) {
    char *log = node_log_with(node, value);
    int offset = atoi(output("grep -abo %s %s", value, log));

    MUST("printf X | dd of=%s bs=1 seek=%d conv=notrunc 2>dd.log", log, offset);
    return log;
}

/* Without the sync, btrfs would not count the latest changes yet. */
size_t disk_free_bytes(const struct node *node) {
    struct statvfs disk;

    MUST("sync -f %s/", node->name);
    assert_int_equal(statvfs(node->name, &disk), 0);
    return disk.f_bavail * disk.f_frsize;
}

/* Let a file grow or shrink until so much of a node's disk is free. `name` is
 * relative to the node's directory. */
static void disk_occupy(const struct node *node, const char *name,
                        size_t free_mib) {
    char *path = text("%s/%s", node->name, name);
    long excess_bytes = (long)disk_free_bytes(node) - (long)(free_mib * MIB);

    /* XFS wants free space for all of a range, even for what a file has. */
    if (excess_bytes > 0)
        MUST("touch %s && fallocate -o $(stat -c %%s %s) -l %ld %s", path, path,
             excess_bytes, path);
    else
        MUST("truncate -s %+ld %s && test -s %s", excess_bytes, path, path);
    MUST("sync -f %s", path);
}

/* The disk is in the mount namespace of a process that only sleeps, and so it
 * vanishes with that process, as does its loop device. The node's directory is
 * a link that reaches the disk through /proc. */
static void disk_mount(const struct node *node, const char *unshare,
                       const char *arguments, const char *reason_to_skip) {
    if (shell("mkdir -p disk && %s mount %s disk 2>mount.log", unshare,
              arguments) != 0)
        test_skip(reason_to_skip);
    process_start("exec %s sh -ec 'mount %s disk; mkdir disk/data;"
                  " ln -s /proc/$$/cwd/disk/data %s; exec sleep 1d'",
                  unshare, arguments, node->name);
    WAIT_UNTIL(access(node->name, F_OK) == 0);
}

/* These are the file systems besides tmpfs. nodatacow does what `chattr +C`
 * does. btrfs brings its free space up to date at each commit, and the usual 30
 * seconds between those would try our patience.
 *
 * Compression must be forced, because some kernels never compress a file whose
 * first write was small. A new log would then be uncompressed and its copy
 * compressed, so a compaction would free far more room than a test expects. */
static const struct image_type {
    const char *name, *mkfs, *mkfs_options, *mount_options;
} image_types[] = {
    {"ext4", "mkfs.ext4", "-b 4096 -m 0", "loop"},
    {"xfs", "mkfs.xfs", "", "loop"},
    {"btrfs", "mkfs.btrfs", "", "loop,commit=10"},
    {"btrfs-nocow", "mkfs.btrfs", "", "loop,commit=10,nodatacow"},
    {"btrfs-zstd", "mkfs.btrfs", "", "loop,commit=10,compress-force=zstd:1"}};

static const struct image_type *image_type_named(const char *name) {
    for (size_t i = 0; i < COUNT(image_types); i++)
        if (strcmp(image_types[i].name, name) == 0)
            return &image_types[i];
    fail_msg("there is no file system named %s", name);
    return nullptr;
}

/* Each file system keeps another part of its image for itself, and XFS needs at
 * least 300 MiB. So we make the image too large, and occupy the rest. */
static void disk_create_in_image(const struct node *node, size_t free_mib) {
    const struct image_type *type = image_type_named(sandbox.file_system);
    char *image = text("%s.image", node->name);

    test_needs(type->mkfs);
    MUST("truncate -s %zum %s && %s -q %s %s >mkfs.log 2>&1", free_mib + 300,
         image, type->mkfs, type->mkfs_options, image);
    disk_mount(node, "unshare -m", text("-o %s %s", type->mount_options, image),
               text("mounting %s needs root, loop devices and a kernel that "
                    "supports it",
                    type->name));
    disk_occupy(node, "../ballast", free_mib);
}

void disk_create(const struct node *node, size_t free_mib) {
    if (strcmp(sandbox.file_system, "sandbox") == 0)
        MUST("mkdir %s", node->name);
    else if (strcmp(sandbox.file_system, "tmpfs") == 0)
        disk_mount(node, "unshare -rm",
                   text("-t tmpfs -o size=%zum,nr_inodes=1000 none", free_mib),
                   "this system does not allow `unshare -rm mount`");
    else
        disk_create_in_image(node, free_mib);
}

void disk_leave(const struct node *node, size_t free_mib) {
    enum { LONGER_THAN_A_TICK_MS = 150 };

    disk_occupy(node, "other.file", free_mib);

    /* The node may have measured the disk halfway through that change. Once
     * its next tick is due, it measures again before it answers a request. */
    sleep_ms(LONGER_THAN_A_TICK_MS);
    http_status(node, "GET /_health", nullptr);
}

/* ext4 frees a little when it writes a file out, so we fill the disk twice. */
void disk_use_up_bytes(const struct node *node) {
    MUST("cd -P %s/.. && mkdir -p hog && for i in 1 2; do"
         " cat /dev/zero >>hog/bytes 2>/dev/null; sync -f hog; done",
         node->name);
}

void disk_use_up_inodes(const struct node *node) {
    int count = 0;

    MUST("mkdir -p %s/../hog", node->name);
    while (mknod(text("%s/../hog/%d", node->name, count), S_IFREG, 0) == 0)
        count++;
    assert_int_equal(errno, ENOSPC);
}

/* This shuts ext4 or XFS down. With that flag, neither writes anything more. */
#define IOC_SHUTDOWN _IOR('X', 125, uint32_t)
constexpr int NO_LOG_FLUSH = 2;

/* The signal comes first, so that the node does not see its disk fail. We do
 * not wait for the node's end, so the shutdown hits the syncs under way. */
void disk_cut_power(struct node *node) {
    const struct image_type *type = image_type_named(sandbox.file_system);
    int fd = open(node->name, O_RDONLY | O_CLOEXEC);

    assert_true(fd >= 0);
    if (node->pid != 0)
        kill(node->pid, SIGKILL);
    assert_int_equal(ioctl(fd, IOC_SHUTDOWN, &(uint32_t){NO_LOG_FLUSH}), 0);
    close(fd);
    if (node->pid != 0)
        node_kill(node);
    MUST("nsenter -t $(readlink %s | cut -d / -f 3) -m -w sh -c"
         " 'umount disk && mount -o %s %s.image disk'",
         node->name, type->mount_options, node->name);
}

/* A log has no note if the node has ended before it came to that log. */
void node_cut_power(struct node *node) {
    if (node->pid != 0)
        node_kill(node);
    for (int partition = 0; partition < PARTITIONS; partition++) {
        char *path = text("%s/%02d.data", node->name, partition);
        struct stat log, note;

        assert_int_equal(stat(path, &log), 0);
        char *name = text("%s.synced-%ju", node->name, (uintmax_t)log.st_ino);
        if (stat(name, &note) == 0 && note.st_size < log.st_size)
            assert_int_equal(truncate(path, note.st_size), 0);
    }
    MUST("rm -f %s.synced-*", node->name);
}

bool node_start_until_step(struct node *node, int step) {
    const char *prefix = node->prefix;

    node->prefix = text("env KILL_AT=%d %s", step, prefix);
    node_spawn(node);
    node->prefix = prefix;
    WAIT_UNTIL(!process_is_running(node->pid) ||
               http_status(node, "GET /_health", nullptr) == 200);
    bool is_killed = !process_is_running(node->pid);
    node_kill(node);
    return is_killed;
}

/* Return the index of a fault's switch, and add that switch if it is new. */
static int switch_find(struct switches *switches, const char *fault) {
    for (int i = 0; i < switches->count; i++)
        if (strcmp(switches->names[i], fault) == 0)
            return i;
    assert(switches->count < SWITCHES_MAX);
    assert(strlen(fault) < sizeof switches->names[0]);
    strcpy(switches->names[switches->count], fault);
    return switches->count++;
}

void node_fault(const struct node *node, const char *fault, bool is_on) {
    int fd = switches_open(node);
    struct switches *switches = mmap(nullptr, sizeof *switches,
                                     PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);

    assert_true(node->can_have_faults);
    assert(switches != MAP_FAILED);
    if (is_on)
        unlink(text("%s.%s.met", node->name, fault));
    switches->is_on[switch_find(switches, fault)] = is_on;
    munmap(switches, sizeof *switches);
    close(fd);
}

void node_await_hang(const struct node *node, const char *fault) {
    char *marker = text("%s.%s.met", node->name, fault);

    WAIT_UNTIL(access(marker, F_OK) == 0);
}

/* faults.c reads the file time-passed. Each step is too short for a link to
 * time out, and a request after it wakes each node. So a busy machine just
 * makes the time pass more slowly. */
void pass_time(int seconds) {
    enum { STEP_MS = 15 };
    FILE *passed = fopen("time-passed", "a");

    for (int second = 0; second < seconds; second++) {
        fputc('.', passed);
        fflush(passed);
        for (int i = 0; i < sandbox.node_count; i++) {
            if (sandbox.nodes[i].pid != 0)
                http_expect(&sandbox.nodes[i], "GET /_health", "", nullptr,
                            200);
        }
        sleep_ms(STEP_MS);
    }
    fclose(passed);
}

/* ---- The HTTP client */

static int socket_create(const struct node *node) {
    int family = node->socket != nullptr ? AF_UNIX : AF_INET;

    return socket(family, SOCK_STREAM | SOCK_CLOEXEC, 0);
}

/* Call connect() with a node's port, or with its Unix socket. */
static int socket_dial(int fd, const struct node *node) {
    struct sockaddr_in address = loopback(node->port);
    struct sockaddr_un path = {.sun_family = AF_UNIX};

    if (node->socket != nullptr) {
        strcpy(path.sun_path, node->socket);
        return connect(fd, (struct sockaddr *)&path, sizeof path);
    }
    if (node->host != nullptr)
        inet_pton(AF_INET, node->host, &address.sin_addr);
    return connect(fd, (struct sockaddr *)&address, sizeof address);
}

static FILE *socket_connect(int fd, const struct node *node) {
    struct timeval patience = {.tv_sec = PATIENCE_MS / 1000};
    int on = 1;

    setsockopt(fd, SOL_SOCKET, SO_RCVTIMEO, &patience, sizeof patience);
    setsockopt(fd, SOL_SOCKET, SO_SNDTIMEO, &patience, sizeof patience);
    setsockopt(fd, IPPROTO_TCP, TCP_NODELAY, &on, sizeof on);
    if (socket_dial(fd, node) == 0)
        return fdopen(fd, "r");
    close(fd);
    return nullptr;
}

FILE *http_connect(const struct node *node) {
    return socket_connect(socket_create(node), node);
}

/* If the buffer shrank only later, the node's own would still grow to 4 MiB. */
FILE *http_connect_narrow(const struct node *node) {
    int fd = socket_create(node);

    setsockopt(fd, SOL_SOCKET, SO_RCVBUF, &(int){4096}, sizeof(int));
    return socket_connect(fd, node);
}

bool http_write(FILE *connection, const void *data, size_t len) {
    size_t done = 0;

    while (connection != nullptr && done < len) {
        const char *rest = (const char *)data + done;
        ssize_t count = write(fileno(connection), rest, len - done);
        if (count < 0)
            break;
        done += (size_t)count;
    }
    return done == len;
}

bool http_print(FILE *connection, const char *string) {
    return http_write(connection, string, strlen(string));
}

bool http_send(FILE *connection, const char *line, const char *headers,
               const void *body, size_t len) {
    char length[64] = "";

    if (body != nullptr)
        snprintf(length, sizeof length, "Content-Length: %zu\r\n", len);
    char *head =
        text("%s HTTP/1.1\r\nHost: test\r\n%s%s\r\n", line, length, headers);
    bool is_sent = http_print(connection, head);
    free(head);
    return is_sent && http_write(connection, body, len);
}

char *response_header(struct response response, const char *name) {
    char label[64];

    snprintf(label, sizeof label, "\r\n%s: ", name);
    const char *found = strcasestr(response.head, label);
    const char *value = found != nullptr ? found + strlen(label) : "";
    return strndup(value, strcspn(value, "\r"));
}

/* Copy lines up to an empty one, and return whether that one arrived. */
static bool head_receive(FILE *connection, FILE *head) {
    char line[4096];

    while (fgets(line, sizeof line, connection) != nullptr) {
        fputs(line, head);
        if (strcmp(line, "\r\n") == 0)
            return true;
    }
    return false;
}

/* Copy a chunked body, and return whether it was complete. */
static bool chunks_receive(FILE *connection, FILE *body) {
    char line[64];

    while (fgets(line, sizeof line, connection) != nullptr) {
        size_t len = strtoul(line, nullptr, 16);
        if (stream_copy(connection, body, len) < len)
            return false;
        if (fgetc(connection) != '\r' || fgetc(connection) != '\n')
            return false;
        if (len == 0)
            return true;
    }
    return false;
}

/* Copy the body that the headers announce. Return whether it was complete. */
static bool body_receive(FILE *connection, struct response response,
                         FILE *body) {
    char *encoding = response_header(response, "Transfer-Encoding");
    char *length = response_header(response, "Content-Length");
    bool is_chunked = strcmp(encoding, "chunked") == 0;
    bool has_length = length[0] != '\0';
    size_t len = strtoul(length, nullptr, 10);

    free(encoding);
    free(length);
    if (is_chunked)
        return chunks_receive(connection, body);
    if (has_length)
        return stream_copy(connection, body, len) == len;
    stream_copy(connection, body, SIZE_MAX);
    return !ferror(connection);
}

struct response http_receive(FILE *connection, bool is_head) {
    struct response response = {};
    size_t head_len;
    FILE *head = open_memstream(&response.head, &head_len);
    FILE *body = open_memstream(&response.body, &response.len);
    bool has_head = connection != nullptr && head_receive(connection, head);
    int status = 0;

    fclose(head);
    if (has_head && strncmp(response.head, "HTTP/1.", 7) == 0)
        status = atoi(response.head + strlen("HTTP/1.1"));
    bool has_body = !is_head && status >= 200 && status != 204 && status != 304;
    if (has_body && !body_receive(connection, response, body))
        status = 0;
    fclose(body);
    response.status = status;
    return response;
}

bool http_has_input(FILE *connection, int timeout_ms) {
    struct pollfd input = {.fd = fileno(connection), .events = POLLIN};

    return poll(&input, 1, timeout_ms) == 1;
}

FILE *http_start(const struct node *node, const char *line, const char *headers,
                 const char *body) {
    FILE *connection = http_connect(node);

    http_send(connection, line, headers, body,
              body != nullptr ? strlen(body) : 0);
    return connection;
}

struct response http_finish(FILE *connection) {
    struct response response = http_receive(connection, false);

    fclose(connection);
    return response;
}

struct response http(const struct node *node, const char *line,
                     const char *headers, const char *body) {
    FILE *connection = http_start(node, line, headers, body);
    bool is_head = strncmp(line, "HEAD ", 5) == 0;
    struct response response = http_receive(connection, is_head);

    if (connection != nullptr)
        fclose(connection);
    return response;
}

int http_status(const struct node *node, const char *line, const char *body) {
    struct response response = http(node, line, "", body);

    response_free(response);
    return response.status;
}

void response_free(struct response response) {
    free(response.head);
    free(response.body);
}

/* ---- Requests that assert */

struct response http_expect(const struct node *node, const char *line,
                            const char *headers, const char *body, int status) {
    struct response response = http(node, line, headers, body);
    bool is_head = strncmp(line, "HEAD ", 5) == 0;

    EXPECT(response.status == status, "expected %d for %.99s\n%sgot:\n%s%.200s",
           status, line, headers, response.head, response.body);
    if (status != 0)
        EXPECT(strstr(response.head, "\r\nCache-Control: no-cache\r\n"),
               "the response to %.99s may be cached", line);
    if (status >= 400 && status != 404 && !is_head)
        EXPECT(is_one_line(response.body), "%.99s got the text \"%s\"", line,
               response.body);
    return response;
}

void put(const struct node *node, const char *key, const char *value) {
    char *line = text("%s %s", value != nullptr ? "PUT" : "DELETE", key);

    http_expect(node, line, "", value, 200);
}

void expect_read(const struct node *node, const char *key, const char *value) {
    struct response got = http(node, text("GET %s", key), "", nullptr);
    bool is_right = got.status == 404;

    if (value != nullptr)
        is_right = got.status == 200 && strcmp(got.body, value) == 0;
    EXPECT(is_right, "GET %s on %s got %d \"%.200s\"", key, node->name,
           got.status, got.body);
    response_free(got);
}

void expect_body(struct response response, int status, const char *bytes,
                 size_t len) {
    EXPECT(response.status == status, "expected %d, but got:\n%s%.200s", status,
           response.head, response.status >= 400 ? response.body : "");
    assert_int_equal(response.len, len);
    assert_true(memcmp(response.body, bytes, len) == 0);
    response_free(response);
}

FILE *download_begin(const struct node *node, const char *key,
                     const char *headers) {
    FILE *connection = http_start(node, text("GET %s", key), headers, nullptr);

    EXPECT(http_has_input(connection, PATIENCE_MS), "GET %s still waits", key);
    return connection;
}

char *key_in_log(int partition, int index) {
    for (int number = 0, count = 0;; number++) {
        char key[32];
        size_t len = (size_t)sprintf(key, "huge%d", number);

        if ((int)(ring_hash(0, key, len) % PARTITIONS) != partition)
            continue;
        if (count == index)
            return text("/%s", key);
        count++;
    }
}

char *put_into_log(const struct node *node, int partition, int count,
                   const char *value) {
    for (int i = 0; i < count; i++) {
        char *line = text("PUT %s", key_in_log(partition, i));

        /* On a busy machine, such a write may take too long. */
        WAIT_UNTIL(http_status(node, line, value) == 200);
    }
    return key_in_log(partition, count - 1);
}

char *http_many(const struct node *node, const char *line, const char *options,
                const char *body, int count) {
    const char *target = strchr(line, '/');

    if (body != nullptr)
        file_write("body", body, strlen(body));
    pid_t curl = process_start(
        "exec curl --no-progress-meter --fail-early -m 120 --parallel "
        "--parallel-immediate"
        " --parallel-max 32 -H Expect: -o /dev/null -w '%%{http_code}\\n' %s %s"
        " -X %.*s '%s:%d%s[0-%d]' >statuses 2>curl.log",
        options, body != nullptr ? "-T body" : "", (int)(target - line), line,
        node->host != nullptr ? node->host : "127.0.0.1", node->port, target,
        count - 1);

    /* A flood may last longer than process_wait() would wait. */
    while (process_is_running(curl))
        sleep_ms(10);
    assert_int_equal(process_wait(curl), 0);
    return file_read("statuses", nullptr);
}

void http_expect_many(const struct node *node, const char *line,
                      const char *body, int count, int status) {
    char *statuses = http_many(node, line, "", body, count);

    assert_int_equal(occurrences(statuses, text("%d", status)), count);
}

/* ---- Running the tests */

static const char *setting(const char *name, const char *fallback) {
    const char *value = getenv(name);

    return value != nullptr && value[0] != '\0' ? value : fallback;
}

/* The cleaner leaves the terminal's session, so that Ctrl-C does not reach it.
 * A process that is dying may create a file during the first attempt at rm. */
static const char cleaner_command[] =
    "exec setsid sh -c '"
    "for pid in $(cat); do kill -s KILL -- -$pid 2>/dev/null; done;"
    "[ -z \"$KEEP\" ] || exec echo \"The sandbox is kept in $SANDBOX\" >&2;"
    "rm -rf \"$SANDBOX\" 2>/dev/null || { sleep 1; rm -rf \"$SANDBOX\"; }'";

static int sandbox_create(void **) {
    char *path = text("%s/estoraje-test-XXXXXX", setting("TMPDIR", "/tmp"));

    assert_non_null(mkdtemp(path));
    assert_int_equal(chdir(path), 0);
    setenv("SANDBOX", path, true);
    alarm(TEST_SECONDS_MAX);

    /* curl reads only the first .curlrc that it finds, so not the user's. */
    setenv("CURL_HOME", path, true);
    file_write(".curlrc", "", 0);

    /* If a node inherited the pipe, the cleaner would never see its end. */
    sandbox = (struct sandbox){.cleaner = popen(cleaner_command, "we")};
    assert_non_null(sandbox.cleaner);
    return 0;
}

static int sandbox_destroy(void **) {
    if (sandbox.has_failed)
        shell("tail -v -n 60 *.log >&2");
    pclose(sandbox.cleaner);
    while (wait(nullptr) > 0)
        continue;
    return 0;
}

/* A failed assertion jumps out of this function, and leaves has_failed set. */
static void test_run(void **state) {
    const struct test *test = *state;

    sandbox.file_system = test->file_system;
    sandbox.has_failed = true;
    test->function();
    for (int i = 0; i < sandbox.node_count; i++) {
        if (sandbox.nodes[i].pid != 0)
            node_kill(&sandbox.nodes[i]);
    }
    sandbox.has_failed = false;
}

void test_skip(const char *reason) {
    EXPECT(setting("NO_SKIP", nullptr) == nullptr, "cannot run, because %s",
           reason);
    sandbox.has_failed = false;
    print_message("Skipped because %s.\n", reason);
    skip();
}

void test_extend(void) {
    alarm(TEST_SECONDS_MAX);
}

void test_needs(const char *program) {
    if (shell("command -v %s >/dev/null", program) != 0)
        test_skip(text("%s is not installed", program));
}

static struct CMUnitTest tests[TESTS_MAX];
static size_t test_count;

static bool has_word(const char *words, const char *word) {
    return strstr(text(" %s ", words), text(" %s ", word)) != nullptr;
}

void test_register(const char *name, void (*function)(void),
                   const char *file_systems) {
    const char *wanted = setting("FILE_SYSTEM", nullptr);
    const char *file_system = "tmpfs";

    if (wanted != nullptr) {
        if (file_systems == nullptr || !has_word(file_systems, wanted))
            return;
        file_system = wanted;
    } else if (file_systems != nullptr) {
        file_system = strndup(file_systems, strcspn(file_systems, " "));
    }
    if (file_systems != nullptr)
        name = text("%s_on_%s", name, file_system);

    static struct test states[TESTS_MAX];
    assert(test_count < TESTS_MAX);
    states[test_count] = (struct test){function, file_system};
    tests[test_count] = (struct CMUnitTest){
        name, test_run, sandbox_create, sandbox_destroy, &states[test_count]};
    test_count++;
}

/* etcd refuses to start if a variable and a flag set the same option, and curl
 * would send requests for 127.0.0.1 to a proxy. */
static void environment_clean(void) {
    const char *unwanted = "@(ETCD_*|ETCDCTL_*|*_PROXY|*_proxy)";

    for (size_t i = 0; environ[i] != nullptr;) {
        char *name = strndup(environ[i], strcspn(environ[i], "="));

        if (fnmatch(unwanted, name, FNM_EXTMATCH) == 0)
            unsetenv(name);
        else
            i++;
        free(name);
    }
}

int main(void) {
    const char *server = setting("ESTORAJE", "./estoraje");
    char *absolute = realpath(server, nullptr);

    if (absolute == nullptr) {
        perror(server);
        return 1;
    }
    if (!has_word(EVERYWHERE, setting("FILE_SYSTEM", "tmpfs"))) {
        fputs("FILE_SYSTEM must be one of: " EVERYWHERE "\n", stderr);
        return 1;
    }

    /* Some programs have no test for some file systems. */
    if (test_count == 0)
        return 0;
    environment_clean();
    setenv("ESTORAJE", absolute, true);
    checkout = realpath(".", nullptr);
    faults_library = realpath("build/faults.so", nullptr);

    /* A sanitizer must not exit with a code that the server uses. */
    setenv("ASAN_OPTIONS", "exitcode=99:verify_asan_link_order=0", false);
    setenv("UBSAN_OPTIONS", "exitcode=99:print_stacktrace=1", false);
    setenv("TSAN_OPTIONS", "exitcode=99:halt_on_error=1", false);
    signal(SIGPIPE, SIG_IGN);
    srandom((unsigned)getpid());
    setvbuf(stdout, nullptr, _IOLBF, 0);

    cmocka_set_test_filter(setting("ONLY", "*"));
    int failures =
        _cmocka_run_group_tests("tests", tests, test_count, nullptr, nullptr);
    return failures == 0 ? 0 : 1;
}
