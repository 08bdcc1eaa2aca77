/*
 * faults.c - A library that gives a node a bad disk, socket or clock.
 *
 * It is loaded with LD_PRELOAD and replaces a few functions of libc. A fault is
 * on while the file $FAULTS.NAME exists, so node_fault() can switch it while
 * the node runs. These are the names:
 *
 *     failing-sync, failing-write, failing-read   the call fails with EIO
 *     no-directory-sync                           fsync() fails with EINVAL
 *     hanging-sync, hanging-read                  the call waits while it is on
 *     hanging-rename   a rename takes effect, and then waits in the same way
 *     slow-sync        a sync takes three seconds
 *     steady-sync      a sync takes 130 ms, however much has been written
 *     slow-disk        a sync takes as long as a disk of 20 MB/s needs for all
 *                      that the process has written, to whichever file
 *     slow-read        a read takes 10 ms, or goes at 20 MB/s if that is slower
 *     traced-reads     reads and advice are noted in the file $FAULTS.trace
 *     slow-client      reading a GET or writing a response takes 10 ms
 *     late-input       input always arrives just after poll()
 *     stuck-socket     write() takes everything but a final '$'
 *     lost-race        etcd rejects each proposal, as if a peer had been faster
 *     no-space         a write fails with ENOSPC, although the disk has space
 *     draft-quota      the same, but only beyond 8 MiB of a file named *.copy
 *     fast-clock       the monotonic clock runs 30 times as fast
 *     future-clock     the time of day is an hour later
 *
 * A call that hangs creates the file $FAULTS.NAME.met.
 */
#define _GNU_SOURCE    /* For RTLD_NEXT. */
#undef _FORTIFY_SOURCE /* It would define functions in the headers. */

#include <assert.h>
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <poll.h>
#include <pthread.h>
#include <stdatomic.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>
#include <sys/stat.h>
#include <time.h>
#include <unistd.h>

#define SLOW_SECONDS      3
#define STEADY_SYNC_US    130000
#define BYTES_PER_US      20
#define SLOW_READ_US      10000
#define SLOW_CLIENT_US    10000
#define TARGET_WITHIN     200 /* A proposal has its target in so many bytes. */
#define DRAFT_QUOTA_BYTES (8 << 20)
#define PAGE_BYTES        4096
#define TRACED_PAGES      4096
#define TRACED_FDS        256
#define CLOCK_SPEED       30
#define HOUR_SECONDS      3600
#define SECOND_NS         1000000000

/* Call the function of libc that `name` replaces. */
#define REAL(name) (__extension__(__typeof__(name) *) dlsym(RTLD_NEXT, #name))

/* Return whether the fault is on, and leave errno alone. */
static bool is_on(const char *fault) {
    char path[PATH_MAX];
    int saved_errno = errno;

    snprintf(path, sizeof path, "%s.%s", getenv("FAULTS"), fault);
    bool exists = access(path, F_OK) == 0;
    errno = saved_errno;
    return exists;
}

/* Wait while the fault is on, and let the test know. */
static void hang_if(const char *fault) {
    char path[PATH_MAX];

    snprintf(path, sizeof path, "%s.%s.met", getenv("FAULTS"), fault);
    while (is_on(fault)) {
        close(creat(path, 0644));
        usleep(10000);
    }
}

/* Return what a call returns when it fails with this error. */
static int failure(int error) {
    errno = error;
    return -1;
}

/* The bytes that slow-disk has taken since the latest sync began. */
static _Atomic int64_t unsynced_bytes;

/* Queue all unsynced bytes behind those of earlier syncs, and wait until
 * slow-disk has written the whole queue. */
static void slow_disk_flush(void) {
    static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
    static int64_t busy_until_us;
    struct timespec now;

    clock_gettime(CLOCK_MONOTONIC, &now);
    int64_t now_us = (int64_t)now.tv_sec * 1000000 + now.tv_nsec / 1000;

    pthread_mutex_lock(&lock);
    int64_t bytes = atomic_exchange(&unsynced_bytes, 0);
    busy_until_us = MAX(busy_until_us, now_us) + bytes / BYTES_PER_US;
    int64_t wait_us = busy_until_us - now_us;
    pthread_mutex_unlock(&lock);
    usleep((useconds_t)wait_us);
}

int fsync(int fd) {
    struct stat info;

    /* These two leave the real disk out, because other tests may load it. */
    if (is_on("slow-disk")) {
        slow_disk_flush();
        return 0;
    }
    if (is_on("steady-sync"))
        return usleep(STEADY_SYNC_US);
    if (is_on("no-directory-sync") && fstat(fd, &info) == 0 &&
        S_ISDIR(info.st_mode))
        return failure(EINVAL);
    if (is_on("slow-sync"))
        sleep(SLOW_SECONDS);
    hang_if("hanging-sync");
    return is_on("failing-sync") ? failure(EIO) : REAL(fsync)(fd);
}

int fdatasync(int fd) {
    return fsync(fd);
}

static bool is_draft(int fd) {
    char link[32];
    char path[PATH_MAX] = "";

    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    return readlink(link, path, sizeof path - 1) > 0 && strstr(path, ".copy");
}

/* The pages that the node has asked the kernel to prefetch, by descriptor. */
static bool is_advised[TRACED_FDS][TRACED_PAGES];

/* Append a letter to the trace. cluster_reads.c explains the letters. */
static void trace_add(const char *letter) {
    char path[PATH_MAX];

    snprintf(path, sizeof path, "%s.trace", getenv("FAULTS"));
    FILE *trace = fopen(path, "a");
    fputs(letter, trace);
    fclose(trace);
}

/* Trace a call that is about some bytes of a file. */
static void trace_call(bool is_advice, int fd, off64_t offset, off64_t len) {
    bool is_hit = true;

    if (!is_on("traced-reads"))
        return;
    for (off64_t i = offset / PAGE_BYTES; i * PAGE_BYTES < offset + len; i++) {
        assert(fd < TRACED_FDS && i < TRACED_PAGES);
        if (is_advice)
            is_advised[fd][i] = true;
        if (!is_advised[fd][i])
            is_hit = false;
    }
    if (is_advice)
        trace_add("a");
    else
        trace_add(is_hit ? "h" : "m");
}

/* A program that asks for 64-bit offsets calls these three by these names. */
int posix_fadvise64(int fd, off64_t offset, off64_t len, int advice) {
    if (advice == POSIX_FADV_WILLNEED)
        trace_call(true, fd, offset, len);
    return REAL(posix_fadvise64)(fd, offset, len, advice);
}

ssize_t pwrite64(int fd, const void *data, size_t len, off64_t offset) {
    if (is_on("failing-write"))
        return failure(EIO);
    if (is_on("no-space"))
        return failure(ENOSPC);
    if (is_on("draft-quota") && offset > DRAFT_QUOTA_BYTES && is_draft(fd))
        return failure(ENOSPC);
    if (is_on("slow-disk"))
        unsynced_bytes += (int64_t)len;
    return REAL(pwrite64)(fd, data, len, offset);
}

ssize_t pread64(int fd, void *data, size_t len, off64_t offset) {
    if (is_on("failing-read"))
        return failure(EIO);
    if (is_on("slow-read"))
        usleep((useconds_t)MAX(SLOW_READ_US, len / BYTES_PER_US));
    hang_if("hanging-read");
    trace_call(false, fd, offset, (off64_t)len);
    return REAL(pread64)(fd, data, len, offset);
}

/* Let slow-client delay a call whose data begins with `start`. */
static void delay_if(const void *data, size_t len, const char *start) {
    bool matches = len >= strlen(start) && !memcmp(data, start, strlen(start));

    if (matches && is_on("slow-client"))
        usleep(SLOW_CLIENT_US);
}

ssize_t read(int fd, void *data, size_t len) {
    ssize_t count = REAL(read)(fd, data, len);

    if (count > 0)
        delay_if(data, (size_t)count, "GET ");
    return count;
}

/* Let lost-race edit a proposal in the node's buffer. With target 0, etcd
 * compares the key's version with 0, which fails because the key exists. */
static void spoil_proposal(const void *data, size_t len) {
    static const char target[] = "\"target\":";
    char *found = memmem(data, MIN(len, TARGET_WITHIN), target, strlen(target));

    if (found != NULL && is_on("lost-race"))
        found[strlen(target)] = '0';
}

ssize_t write(int fd, const void *data, size_t len) {
    bool has_mark = len > 0 && ((const char *)data)[len - 1] == '$';

    delay_if(data, len, "HTTP/");
    spoil_proposal(data, len);
    if (!has_mark || !is_on("stuck-socket"))
        return REAL(write)(fd, data, len);
    return len > 1 ? REAL(write)(fd, data, len - 1) : failure(EAGAIN);
}

int rename(const char *from, const char *to) {
    int result = REAL(rename)(from, to);

    hang_if("hanging-rename");
    return result;
}

/* We look for fast-clock only once, so switch it on before the node starts. A
 * node reads the clock so often that looking each time would slow it down. */
static bool has_fast_clock;

__attribute__((constructor)) static void clock_choose(void) {
    has_fast_clock = is_on("fast-clock");
}

int clock_gettime(clockid_t id, struct timespec *now) {
    if (REAL(clock_gettime)(id, now) < 0)
        return -1;
    if (id == CLOCK_REALTIME) {
        if (is_on("future-clock"))
            now->tv_sec += HOUR_SECONDS;
    } else if (has_fast_clock) {
        int64_t ns = (int64_t)now->tv_nsec * CLOCK_SPEED;
        now->tv_sec = now->tv_sec * CLOCK_SPEED + ns / SECOND_NS;
        now->tv_nsec = ns % SECOND_NS;
    }
    return 0;
}

time_t time(time_t *result) {
    struct timespec now = {0};

    clock_gettime(CLOCK_REALTIME, &now);
    if (result != NULL)
        *result = now.tv_sec;
    return now.tv_sec;
}

int poll(struct pollfd *fds, nfds_t count, int timeout_ms) {
    if (timeout_ms > 0 && has_fast_clock)
        timeout_ms = timeout_ms / CLOCK_SPEED;
    int result = REAL(poll)(fds, count, timeout_ms);

    if (is_on("late-input"))
        for (nfds_t i = 0; i < count; i++)
            fds[i].revents &= ~POLLIN;
    return result;
}
