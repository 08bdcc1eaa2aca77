/*
 * faults.c - A library that gives a node a bad disk or clock.
 *
 * It is loaded with LD_PRELOAD and replaces a few functions of libc. Each fault
 * has a switch in the file $FAULTS.switches, which node_fault() can turn while
 * the node runs. These are the names:
 *
 *     failing-sync, failing-write, failing-read   the call fails with EIO
 *     no-directory-sync                           fsync() fails with EINVAL
 *     no-full-sync                                any sync fails with ENOTTY
 *     no-directory-lock                           so does a directory's lock
 *     failing-log-sync                            a log's sync fails with EIO
 *     hanging-sync, hanging-read                  the call waits while it is on
 *     hanging-log-sync so does the sync of a log, but not that of the journal
 *     hanging-copy     so does the sync of a compaction's copy of over 100 MiB
 *     hanging-close    so does closing a deleted file of over 100 MiB
 *     hanging-lock     so does taking a lock on a directory
 *     slow-sync        a sync takes three seconds
 *     slow-disk        a sync takes as long as a disk of 20 MB/s needs for all
 *                      that the process has written, to whichever file
 *     cold-disk        a read takes as long as a disk of 60 MB/s needs
 *     noted-syncs      a sync only gives the file $FAULTS.synced-INODE the size
 *                      of the file that is synced; see node_cut_power()
 *     slow-read        the monotonic clock gains a second for each MiB that is
 *                      read, even if it is stopped
 *     timed-syncs      it likewise gains a second for each sync of the journal
 *     short-read       a read returns at most ten bytes
 *     hidden-damage    a file's byte at 5 MiB changes when it leaves the cache
 *     no-space         a write fails with ENOSPC, although the disk has space
 *     over-quota       a write fails with EDQUOT
 *     root-reserve     statvfs() reports a negative number of available blocks,
 *                      as FreeBSD does once root has used some of its reserve
 *     windows-drive    fstat() fails with ENOENT for a descriptor that was open
 *                      while its file was renamed, as under /mnt/c in WSL 2
 *     stalled-values   a socket takes nothing while over 1 MiB waits for it, so
 *                      large values stall, and other messages pass
 *     starved          each poll() returns 300 ms late
 *     wide-poll        is met by a poll() of over 100 descriptors, which works
 *     few-threads      the process gets at most 128 threads
 *     no-threads       it gets no further thread
 *     bsd-bind         SO_REUSEADDR lets an address bind beside a wildcard, as
 *                      on a BSD, if both nodes have this fault
 *     host-down        connect() fails with EHOSTDOWN
 *     silent-hosts     connect() waits while it is on
 *     accept-ENFILE    accept() fails with this error, and adds an "x" to the
 *                      file $FAULTS.trace; so with EMFILE, ENOMEM and ENOBUFS
 *     wrong-clock      the time of day is two minutes ahead
 *     fast-clock       it is 45 seconds ahead, which the other nodes tolerate
 *     stopped-clock    the monotonic clock stands still, so nothing times out
 *                      without pass_time(); switch this on only before the
 *                      node starts
 *     racing-clock     a worker's monotonic clock gains up to a second whenever
 *                      that worker reads it
 *     backward-clock   the monotonic clock is a second behind
 *     unset-clock      the time of day stays in the first second of 1970
 *     traced-reads     the file $FAULTS.trace gets an "a" for each advice to
 *                      prefetch, an "r" for each read, and a "d" for each
 *                      advice to drop the cache
 *     traced-syncs     that file gets a line "fsync PATH" or "F_FULLFSYNC PATH"
 *                      for each sync
 *
 * As on macOS, fcntl() has the command F_FULLFSYNC, and poll() fails if it gets
 * more than 10,240 descriptors. getcwd() opens and closes the directory, as
 * glibc's does after `umount -l`.
 *
 * If $ADDRESSES is set, each hostname resolves to the addresses in that list,
 * which are separated by commas.
 *
 * A call that hangs or stalls creates the file $FAULTS.NAME.met. If $KILL_AT is
 * N, the node gets SIGKILL just before its Nth write, sync, rename or unlink.
 * Calls do not count while the fault uncounted-steps is on. If $UNREADABLE is
 * set, the first read that finds this text fails with EIO.
 *
 * No read from offset 0 fails or hangs. A node reads the headers of its logs
 * every second, and would otherwise meet such a fault before a client does.
 *
 * For pass_time(), both clocks of every node are ahead by one second for each
 * byte of the file $SANDBOX/time-passed.
 */
#define _GNU_SOURCE    /* For RTLD_NEXT. */
#undef _FORTIFY_SOURCE /* It would define functions in the headers. */

#include "faults.h"

#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <fnmatch.h>
#include <limits.h>
#include <netdb.h>
#include <poll.h>
#include <pthread.h>
#include <signal.h>
#include <stdarg.h>
#include <stdatomic.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/statvfs.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

constexpr int SLOW_SECONDS = 3;
constexpr int BYTES_PER_US = 20;
constexpr int COLD_BYTES_PER_US = 60;
constexpr int DAMAGE_OFFSET = 5 << 20;
constexpr int FAST_SECONDS = 45;
#define F_FULLFSYNC 51 /* This is its number on macOS. */
constexpr int FEW_THREADS = 128;
constexpr int HUGE_BYTES = 100 << 20;
constexpr int POLL_MAX = 10240;
constexpr int SHORT_BYTES = 10;
constexpr int STALLED_BYTES = 1 << 20;
constexpr int STARVED_US = 300000;
constexpr int WIDE_POLL = 100;
constexpr int WRONG_SECONDS = 120;

/* Call the function of libc that `name` replaces. */
#define REAL(name)                          \
    (__extension__({                        \
        static void *_Atomic real;          \
        if (real == nullptr)                \
            real = dlsym(RTLD_NEXT, #name); \
        (__typeof__(name) *)real;           \
    }))

/* A sanitizer may call our functions before the constructor has set these. */
static const struct switches *switches;
static char time_path[PATH_MAX];

[[gnu::constructor]]
static void faults_init(void) {
    char path[PATH_MAX];

    snprintf(time_path, sizeof time_path, "%s/time-passed", getenv("SANDBOX"));
    snprintf(path, sizeof path, "%s.switches", getenv("FAULTS"));
    int fd = open(path, O_RDONLY);
    void *bytes = mmap(nullptr, sizeof *switches, PROT_READ, MAP_SHARED, fd, 0);
    if (bytes == MAP_FAILED) {
        perror(path);
        abort();
    }
    close(fd);
    switches = bytes;
}

static bool is_on(const char *fault) {
    for (int i = 0; switches != nullptr && i < switches->count; i++)
        if (strcmp(switches->names[i], fault) == 0)
            return switches->is_on[i];
    return false;
}

/* Let the test know that a call has met the fault. */
static void note_meeting(const char *fault) {
    char path[PATH_MAX];

    snprintf(path, sizeof path, "%s.%s.met", getenv("FAULTS"), fault);
    close(creat(path, 0644));
}

/* Wait while the fault is on. */
static void hang_if(const char *fault) {
    while (is_on(fault)) {
        note_meeting(fault);
        usleep(10000);
    }
}

/* Return what a call returns when it fails with this error. */
static int failure(int error) {
    errno = error;
    return -1;
}

/* ---- The disk */

static void kill_if_due(void) {
    static _Atomic int calls;
    const char *kill_at = getenv("KILL_AT");

    if (kill_at == nullptr || is_on("uncounted-steps"))
        return;
    if (++calls == strtol(kill_at, nullptr, 10))
        raise(SIGKILL);
}

/* The descriptors for which windows-drive makes fstat() fail. */
static _Atomic bool is_stale[POLL_MAX];

static void descriptors_mark_stale(const char *name) {
    struct stat named, opened;

    if (stat(name, &named) < 0)
        return;
    for (int fd = 0; fd < POLL_MAX; fd++) {
        bool is_open = fstat(fd, &opened) == 0;

        if (is_open && opened.st_dev == named.st_dev &&
            opened.st_ino == named.st_ino)
            is_stale[fd] = true;
    }
}

int rename(const char *name, const char *new_name) {
    kill_if_due();
    if (is_on("windows-drive"))
        descriptors_mark_stale(name);
    return REAL(rename)(name, new_name);
}

int unlink(const char *name) {
    kill_if_due();
    return REAL(unlink)(name);
}

/* The bytes that slow-disk has taken since the latest sync began. */
static _Atomic size_t unsynced_bytes;

/* Wait for earlier syncs, and then until slow-disk has written those bytes. */
static void slow_disk_flush(void) {
    static pthread_mutex_t disk = PTHREAD_MUTEX_INITIALIZER;

    pthread_mutex_lock(&disk);
    usleep((useconds_t)(atomic_exchange(&unsynced_bytes, 0) / BYTES_PER_US));
    pthread_mutex_unlock(&disk);
}

/* Get the path of an open file, or "" if it has none. The path of a deleted
 * file ends with "(deleted)". */
static void descriptor_path(int fd, char path[PATH_MAX]) {
    char link[32];

    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    ssize_t len = readlink(link, path, PATH_MAX - 1);
    path[len > 0 ? len : 0] = '\0';
}

/* Return whether a descriptor is that of a huge file with `part` in its
 * path. */
static bool is_huge_file(int fd, const char *part) {
    char path[PATH_MAX];
    struct stat info;

    if (fstat(fd, &info) < 0 || info.st_size <= HUGE_BYTES)
        return false;
    descriptor_path(fd, path);
    return strstr(path, part) != nullptr;
}

int close(int fd) {
    if (is_huge_file(fd, "(deleted)"))
        hang_if("hanging-close");
    if (fd >= 0 && fd < POLL_MAX)
        is_stale[fd] = false;
    return REAL(close)(fd);
}

char *getcwd(char *path, size_t size) {
    close(open(".", O_RDONLY));
    return REAL(getcwd)(path, size);
}

static bool is_directory(int fd) {
    struct stat info;

    return fstat(fd, &info) == 0 && S_ISDIR(info.st_mode);
}

static FILE *trace_open(void) {
    char path[PATH_MAX];

    snprintf(path, sizeof path, "%s.trace", getenv("FAULTS"));
    return fopen(path, "a");
}

static void trace_read(const char *event) {
    if (!is_on("traced-reads"))
        return;
    FILE *trace = trace_open();
    fputs(event, trace);
    fclose(trace);
}

static void trace_sync(int fd, const char *call) {
    char path[PATH_MAX];

    if (!is_on("traced-syncs"))
        return;
    descriptor_path(fd, path);
    FILE *trace = trace_open();
    fprintf(trace, "%s %s\n", call, path);
    fclose(trace);
}

static bool is_log(int fd) {
    char path[PATH_MAX];

    descriptor_path(fd, path);
    return fnmatch("*/[0-9][0-9].data", path, 0) == 0;
}

/* Note how much of a file a power cut would leave from now on. */
static int sync_note(int fd) {
    char path[PATH_MAX];
    struct stat info;

    if (fstat(fd, &info) < 0)
        return -1;
    snprintf(path, sizeof path, "%s.synced-%ju", getenv("FAULTS"),
             (uintmax_t)info.st_ino);
    int note = open(path, O_WRONLY | O_CREAT, 0644);
    int result = ftruncate(note, info.st_size);
    close(note);
    return result;
}

/* How often the journal has been synced while timed-syncs was on. */
static _Atomic time_t timed_syncs;

static bool is_journal(int fd) {
    char path[PATH_MAX];

    descriptor_path(fd, path);
    return fnmatch("*/estoraje.journal", path, 0) == 0;
}

/* Sync a file or a directory. `call` names what the node has asked for. */
static int descriptor_sync(int fd, const char *call) {
    kill_if_due();
    trace_sync(fd, call);
    if (is_on("timed-syncs") && is_journal(fd))
        timed_syncs++;
    if (is_huge_file(fd, "/compacting"))
        hang_if("hanging-copy");

    /* This leaves the real disk out, because other tests may load it. */
    if (is_on("slow-disk")) {
        slow_disk_flush();
        return 0;
    }
    if (is_on("no-directory-sync") && is_directory(fd))
        return failure(EINVAL);
    if (is_on("no-full-sync"))
        return failure(ENOTTY);
    if (is_on("slow-sync"))
        sleep(SLOW_SECONDS);
    hang_if("hanging-sync");
    if (is_log(fd))
        hang_if("hanging-log-sync");
    if (is_on("failing-sync") || (is_on("failing-log-sync") && is_log(fd)))
        return failure(EIO);
    return is_on("noted-syncs") ? sync_note(fd) : REAL(fsync)(fd);
}

int fsync(int fd) {
    return descriptor_sync(fd, "fsync");
}

int fdatasync(int fd) {
    return fsync(fd);
}

/* A program that asks for 64-bit offsets calls these six by these names. */
int statvfs64(const char *name, struct statvfs64 *info) {
    int result = REAL(statvfs64)(name, info);

    if (result == 0 && is_on("root-reserve"))
        info->f_bavail = (fsblkcnt64_t)-1000;
    return result;
}

int fstat64(int fd, struct stat64 *info) {
    if (fd >= 0 && fd < POLL_MAX && is_stale[fd])
        return failure(ENOENT);
    return REAL(fstat64)(fd, info);
}

int fcntl64(int fd, int command, ...) {
    bool is_about_locks = command == F_GETLK || command == F_SETLK;
    va_list arguments;

    if (command == F_FULLFSYNC)
        return descriptor_sync(fd, "F_FULLFSYNC");
    va_start(arguments, command);

    /* NOLINTNEXTLINE(*.VAList): The check overlooks the va_start() of C23. */
    void *argument = va_arg(arguments, void *);
    va_end(arguments);
    if (command == F_SETLK && is_directory(fd))
        hang_if("hanging-lock");
    if (is_about_locks && is_directory(fd) && is_on("no-directory-lock"))
        return failure(EINVAL);
    return REAL(fcntl64)(fd, command, argument);
}

int posix_fadvise64(int fd, off64_t offset, off64_t len, int advice) {
    off64_t end = len == 0 ? LLONG_MAX : offset + len;
    bool has_damage = offset <= DAMAGE_OFFSET && DAMAGE_OFFSET < end;

    if (advice == POSIX_FADV_DONTNEED && has_damage && is_on("hidden-damage"))
        REAL(pwrite64)(fd, "?", 1, DAMAGE_OFFSET);
    if (advice == POSIX_FADV_WILLNEED)
        trace_read("a");
    if (advice == POSIX_FADV_DONTNEED)
        trace_read("d");
    return REAL(posix_fadvise64)(fd, offset, len, advice);
}

ssize_t pwrite64(int fd, const void *data, size_t len, off64_t offset) {
    kill_if_due();
    if (is_on("failing-write"))
        return failure(EIO);
    if (is_on("no-space"))
        return failure(ENOSPC);
    if (is_on("over-quota"))
        return failure(EDQUOT);
    if (is_on("slow-disk"))
        unsynced_bytes += len;
    return REAL(pwrite64)(fd, data, len, offset);
}

/* The bytes that have been read while slow-read was on. */
static _Atomic size_t slowly_read_bytes;

ssize_t pread64(int fd, void *data, size_t len, off64_t offset) {
    const char *unreadable = getenv("UNREADABLE");
    bool is_spared = offset == 0;
    static bool has_failed;

    if (!is_spared && is_on("failing-read"))
        return failure(EIO);
    if (!is_spared)
        hang_if("hanging-read");
    trace_read("r");
    if (is_on("short-read") && len > SHORT_BYTES)
        len = SHORT_BYTES;

    ssize_t count = REAL(pread64)(fd, data, len, offset);
    if (is_on("cold-disk") && count > 0)
        usleep((useconds_t)(count / COLD_BYTES_PER_US));
    if (is_on("slow-read") && count > 0)
        slowly_read_bytes += (size_t)count;
    if (unreadable == nullptr || has_failed || is_spared || count <= 0)
        return count;
    has_failed = memmem(data, (size_t)count, unreadable, strlen(unreadable));
    return has_failed ? failure(EIO) : count;
}

/* ---- The clocks */

/* Return how far the test has put the clocks of all nodes ahead. */
static time_t passed_seconds(void) {
    struct stat info;
    int saved_errno = errno;
    bool exists = stat(time_path, &info) == 0;

    errno = saved_errno;
    return exists ? info.st_size : 0;
}

/* Put a time ahead by all that racing-clock has given to this thread. */
static void clock_race(struct timespec *now) {
    constexpr long NS_PER_SECOND = 1000000000;
    static thread_local long gained_ns;

    gained_ns += random() % NS_PER_SECOND;
    now->tv_sec += (now->tv_nsec + gained_ns) / NS_PER_SECOND;
    now->tv_nsec = (now->tv_nsec + gained_ns) % NS_PER_SECOND;
}

int clock_gettime(clockid_t id, struct timespec *now) {
    if (REAL(clock_gettime)(id, now) < 0)
        return -1;
    if (id == CLOCK_REALTIME && is_on("unset-clock"))
        now->tv_sec = 0;
    now->tv_sec += passed_seconds();
    if (id == CLOCK_REALTIME && is_on("wrong-clock"))
        now->tv_sec += WRONG_SECONDS;
    if (id == CLOCK_REALTIME && is_on("fast-clock"))
        now->tv_sec += FAST_SECONDS;
    if (id == CLOCK_MONOTONIC && is_on("stopped-clock"))
        *now = (struct timespec){.tv_sec = 1 + passed_seconds()};
    if (id == CLOCK_MONOTONIC && gettid() != getpid() && is_on("racing-clock"))
        clock_race(now);
    if (id == CLOCK_MONOTONIC && is_on("backward-clock"))
        now->tv_sec--;
    if (id == CLOCK_MONOTONIC)
        now->tv_sec += (time_t)(slowly_read_bytes >> 20) + timed_syncs;
    return 0;
}

/* ---- The network */

/* The node will try again at once, so a pause keeps it from spinning. */
ssize_t writev(int fd, const struct iovec *parts, int count) {
    size_t bytes = 0;

    for (int i = 0; i < count; i++)
        bytes += parts[i].iov_len;
    if (bytes <= STALLED_BYTES || !is_on("stalled-values"))
        return REAL(writev)(fd, parts, count);
    note_meeting("stalled-values");
    usleep(2000);
    return failure(EAGAIN);
}

/* On Linux, it is SO_REUSEPORT that allows this. */
int bind(int fd, __CONST_SOCKADDR_ARG address, socklen_t len) {
    int reuses = 0;

    getsockopt(fd, SOL_SOCKET, SO_REUSEADDR, &reuses,
               &(socklen_t){sizeof reuses});
    if (is_on("bsd-bind"))
        setsockopt(fd, SOL_SOCKET, SO_REUSEPORT, &reuses, sizeof reuses);
    return REAL(bind)(fd, address, len);
}

int connect(int fd, __CONST_SOCKADDR_ARG address, socklen_t len) {
    hang_if("silent-hosts");
    if (!is_on("host-down"))
        return REAL(connect)(fd, address, len);
    note_meeting("host-down");
    return failure(EHOSTDOWN);
}

/* Return the error that a fault named "accept-E..." asks for, or 0. */
static int accept_error(void) {
    static const int errors[] = {ENFILE, EMFILE, ENOMEM, ENOBUFS};
    char fault[32];

    for (size_t i = 0; i < sizeof errors / sizeof *errors; i++) {
        snprintf(fault, sizeof fault, "accept-%s", strerrorname_np(errors[i]));
        if (is_on(fault))
            return errors[i];
    }
    return 0;
}

int accept(int fd, __SOCKADDR_ARG address, socklen_t *len) {
    int error = accept_error();

    if (error == 0)
        return REAL(accept)(fd, address, len);
    FILE *trace = trace_open();
    fputc('x', trace);
    fclose(trace);
    return failure(error);
}

/* glibc frees the entries of a list one by one, so we may join lists. */
int getaddrinfo(const char *host, const char *port,
                const struct addrinfo *hints, struct addrinfo **result) {
    const char *addresses = getenv("ADDRESSES");
    char list[256], *rest = list;

    if (addresses == nullptr)
        return REAL(getaddrinfo)(host, port, hints, result);
    snprintf(list, sizeof list, "%s", addresses);
    while (rest != nullptr) {
        const char *address = strsep(&rest, ",");
        int error = REAL(getaddrinfo)(address, port, hints, result);

        if (error != 0)
            return error;
        while (*result != nullptr)
            result = &(*result)->ai_next;
    }
    return 0;
}

/* ---- The processor */

int poll(struct pollfd *fds, nfds_t count, int timeout_ms) {
    if (count > POLL_MAX)
        return failure(EINVAL);
    if (count > WIDE_POLL && is_on("wide-poll"))
        note_meeting("wide-poll");

    int result = REAL(poll)(fds, count, timeout_ms);
    if (result > 0 && is_on("starved"))
        usleep(STARVED_US);
    return result;
}

/* A real limit would count the user's other processes, and spare root. */
int pthread_create(pthread_t *thread, const pthread_attr_t *attributes,
                   void *(*run)(void *), void *argument) {
    static int thread_count = 1;

    if (thread_count >= FEW_THREADS && is_on("few-threads"))
        return EAGAIN;
    if (is_on("no-threads"))
        return EAGAIN;
    thread_count++;
    return REAL(pthread_create)(thread, attributes, run, argument);
}
