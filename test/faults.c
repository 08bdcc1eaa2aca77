/*
 * faults.c - A library that gives a node a bad disk or a wrong clock.
 *
 * It is loaded with LD_PRELOAD and replaces a few functions of libc. A fault is
 * on while the file $FAULTS.NAME exists, so node_fault() can switch it while
 * the node runs. These are the names:
 *
 *     failing-sync, failing-write, failing-read   the call fails with EIO
 *     slow-sync, slow-write, slow-read            the call takes three seconds
 *     hanging-sync, hanging-write, hanging-read   the call waits while it is on
 *     no-space     a write fails with ENOSPC, although the disk reports space
 *     fast-clock   the monotonic clock runs 30 times as fast
 *     future-clock the time of day is an hour later
 *
 * A call that has met a disk fault creates the file $FAULTS.NAME.met.
 */
#define _GNU_SOURCE    /* For RTLD_NEXT. */
#undef _FORTIFY_SOURCE /* It would define functions in the headers. */

#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <poll.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <time.h>
#include <unistd.h>

#define SLOW_SECONDS 3
#define CLOCK_SPEED  30
#define HOUR_SECONDS 3600
#define SECOND_NS    1000000000

/* Call the function of libc that `name` replaces. */
#define REAL(name) (__extension__(__typeof__(name) *) dlsym(RTLD_NEXT, #name))

static bool is_on(const char *fault) {
    char path[PATH_MAX];
    int saved_errno = errno;

    snprintf(path, sizeof path, "%s.%s", getenv("FAULTS"), fault);
    bool exists = access(path, F_OK) == 0;
    errno = saved_errno;
    return exists;
}

/* Return whether the fault is on, and if so, let the test know. */
static bool meets(const char *fault) {
    char path[PATH_MAX];

    if (!is_on(fault))
        return false;
    snprintf(path, sizeof path, "%s.%s.met", getenv("FAULTS"), fault);
    close(open(path, O_WRONLY | O_CREAT, 0644));
    return true;
}

/* Delay the caller as the faults demand, and return whether its call fails. */
static bool disk_fails(const char *slow, const char *hanging,
                       const char *failing) {
    if (meets(slow))
        sleep(SLOW_SECONDS);
    while (meets(hanging))
        usleep(10000);
    if (!meets(failing))
        return false;
    errno = EIO;
    return true;
}

int fsync(int fd) {
    if (disk_fails("slow-sync", "hanging-sync", "failing-sync"))
        return -1;
    return REAL(fsync)(fd);
}

int fdatasync(int fd) {
    return fsync(fd);
}

/* A program that asks for 64-bit offsets calls these two under these names. */
ssize_t pwrite64(int fd, const void *data, size_t len, off64_t offset) {
    if (disk_fails("slow-write", "hanging-write", "failing-write"))
        return -1;
    if (meets("no-space")) {
        errno = ENOSPC;
        return -1;
    }
    return REAL(pwrite64)(fd, data, len, offset);
}

ssize_t pread64(int fd, void *data, size_t len, off64_t offset) {
    if (disk_fails("slow-read", "hanging-read", "failing-read"))
        return -1;
    return REAL(pread64)(fd, data, len, offset);
}

/* Switch fast-clock on before the node starts, because the clock jumps. */
int clock_gettime(clockid_t id, struct timespec *now) {
    if (REAL(clock_gettime)(id, now) < 0)
        return -1;
    if (id == CLOCK_REALTIME) {
        if (is_on("future-clock"))
            now->tv_sec += HOUR_SECONDS;
    } else if (is_on("fast-clock")) {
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
    if (timeout_ms > 0 && is_on("fast-clock"))
        timeout_ms = timeout_ms / CLOCK_SPEED;
    return REAL(poll)(fds, count, timeout_ms);
}
