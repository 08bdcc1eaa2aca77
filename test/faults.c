/*
 * faults.c - A library that gives a node a bad disk or clock.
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
 *     slow-disk        a sync takes as long as a disk of 20 MB/s needs for all
 *                      that the process has written, to whichever file
 *     slow-read        a read takes 10 ms, or goes at 20 MB/s if that is slower
 *     no-space         a write fails with ENOSPC, although the disk has space
 *     full-disk        the disk reports 48 MiB of free space, but takes writes
 *     fast-clock       both clocks run 60 times as fast, and stay ahead later
 *     future-clock     the time of day is an hour later
 *     past-clock       the time of day is two minutes earlier
 *     traced-reads     the file $FAULTS.trace gets an "a" for each advice to
 *                      prefetch, and an "r" for each read
 *
 * A call that hangs creates the file $FAULTS.NAME.met.
 *
 * The nodes of a cluster must agree on the time. So both clocks of every node
 * are also ahead by one second for each byte of the file $SANDBOX/time-passed.
 */
#define _GNU_SOURCE    /* For RTLD_NEXT. */
#undef _FORTIFY_SOURCE /* It would define functions in the headers. */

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
#include <sys/param.h>
#include <sys/stat.h>
#include <sys/statvfs.h>
#include <time.h>
#include <unistd.h>

#define SLOW_SECONDS 3
#define BYTES_PER_US 20
#define SLOW_READ_US 10000
#define FREE_BYTES   (48 << 20)
#define CLOCK_SPEED  60
#define HOUR_SECONDS 3600
#define PAST_SECONDS 120
#define SECOND_US    1000000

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

static int64_t microseconds(struct timespec time) {
    return (int64_t)time.tv_sec * SECOND_US + time.tv_nsec / 1000;
}

static int64_t real_now_us(void) {
    struct timespec now;

    REAL(clock_gettime)(CLOCK_MONOTONIC, &now);
    return microseconds(now);
}

/* ---- The disk */

/* The bytes that slow-disk has taken since the latest sync began. */
static _Atomic int64_t unsynced_bytes;

/* Queue all unsynced bytes behind those of earlier syncs, and wait until
 * slow-disk has written the whole queue. */
static void slow_disk_flush(void) {
    static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
    static int64_t busy_until_us;
    int64_t now_us = real_now_us();

    pthread_mutex_lock(&lock);
    int64_t bytes = atomic_exchange(&unsynced_bytes, 0);
    busy_until_us = MAX(busy_until_us, now_us) + bytes / BYTES_PER_US;
    int64_t wait_us = busy_until_us - now_us;
    pthread_mutex_unlock(&lock);
    usleep((useconds_t)wait_us);
}

int fsync(int fd) {
    struct stat info;

    /* This leaves the real disk out, because other tests may load it. */
    if (is_on("slow-disk")) {
        slow_disk_flush();
        return 0;
    }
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

static void trace_add(const char *letter) {
    char path[PATH_MAX];

    if (!is_on("traced-reads"))
        return;
    snprintf(path, sizeof path, "%s.trace", getenv("FAULTS"));
    FILE *trace = fopen(path, "a");
    fputs(letter, trace);
    fclose(trace);
}

/* A program that asks for 64-bit offsets calls these four by these names. */
int statvfs64(const char *path, struct statvfs64 *info) {
    int result = REAL(statvfs64)(path, info);

    if (result == 0 && is_on("full-disk"))
        info->f_bavail = FREE_BYTES / info->f_frsize;
    return result;
}

int posix_fadvise64(int fd, off64_t offset, off64_t len, int advice) {
    if (advice == POSIX_FADV_WILLNEED)
        trace_add("a");
    return REAL(posix_fadvise64)(fd, offset, len, advice);
}

ssize_t pwrite64(int fd, const void *data, size_t len, off64_t offset) {
    if (is_on("failing-write"))
        return failure(EIO);
    if (is_on("no-space"))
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
    trace_add("r");
    return REAL(pread64)(fd, data, len, offset);
}

int rename(const char *from, const char *to) {
    int result = REAL(rename)(from, to);

    hang_if("hanging-rename");
    return result;
}

/* ---- The clocks */

/* Return how far fast-clock has put the clocks ahead since the start. */
static int64_t fast_clock_lead_us(void) {
    static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
    static int64_t lead_us, last_read_us;

    pthread_mutex_lock(&lock);
    int64_t now_us = real_now_us();
    if (last_read_us != 0 && is_on("fast-clock"))
        lead_us += (now_us - last_read_us) * (CLOCK_SPEED - 1);
    last_read_us = now_us;
    int64_t result = lead_us;
    pthread_mutex_unlock(&lock);
    return result;
}

/* Return how far the test has put the clocks of all nodes ahead. */
static time_t passed_seconds(void) {
    char path[PATH_MAX];
    struct stat info;
    int saved_errno = errno;

    snprintf(path, sizeof path, "%s/time-passed", getenv("SANDBOX"));
    bool exists = stat(path, &info) == 0;
    errno = saved_errno;
    return exists ? info.st_size : 0;
}

int clock_gettime(clockid_t id, struct timespec *now) {
    if (REAL(clock_gettime)(id, now) < 0)
        return -1;
    int64_t us = microseconds(*now) + fast_clock_lead_us();

    *now = (struct timespec){us / SECOND_US, us % SECOND_US * 1000};
    now->tv_sec += passed_seconds();
    if (id == CLOCK_REALTIME && is_on("future-clock"))
        now->tv_sec += HOUR_SECONDS;
    if (id == CLOCK_REALTIME && is_on("past-clock"))
        now->tv_sec -= PAST_SECONDS;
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
    if (timeout_ms > 0 && is_on("fast-clock"))
        timeout_ms /= CLOCK_SPEED;
    return REAL(poll)(fds, count, timeout_ms);
}
