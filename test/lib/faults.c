/*
 * A library that is loaded into a node with LD_PRELOAD. It replaces some libc
 * functions to imitate a machine with bad clocks, a bad disk, a bad network or
 * too few resources. faults.h describes the faults and lets tests control them.
 *
 * A node's working directory is its data directory, so a test can switch a
 * fault on for one node by creating a marker file there.
 */

#define _DEFAULT_SOURCE /* For syscall(). */
#undef _FORTIFY_SOURCE  /* It would define open() and poll() in the headers. */

#include <errno.h>
#include <fcntl.h>
#include <poll.h>
#include <stdarg.h>
#include <stdatomic.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/resource.h>
#include <sys/socket.h>
#include <sys/statvfs.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

#define SLOW_SYNC_SECONDS  3
#define SMALL_WRITE_BYTES  64
#define MTU_BYTES          1400
#define MAX_FDS            1024
#define CPU_WAIT_MS        700
#define NS_PER_MS          1000000
#define NS_PER_SECOND      INT64_C(1000000000)
#define TIME_IN_YEAR_1970  1000
#define TIME_IN_YEAR_2200  7258118400
#define UPTIME_MAX_SECONDS 100000000 /* Keeps the scaled time in 64 bits. */

static bool marker_exists(const char *name) {
    return access(name, F_OK) == 0;
}

/* ---- The disk */

int fsync(int fd) {
    if (marker_exists("failing-sync")) {
        errno = EIO;
        return -1;
    }
    if (marker_exists("slow-sync"))
        sleep(SLOW_SYNC_SECONDS);
    return (int)syscall(SYS_fsync, fd);
}

/* Only small writes fail, which includes the records that the tests write.
 * Larger ones, such as log headers and the saved view, succeed. */
ssize_t pwrite(int fd, const void *bytes, size_t len, off_t offset) {
    if (len < SMALL_WRITE_BYTES && marker_exists("failing-writes")) {
        errno = EIO;
        return -1;
    }
    return syscall(SYS_pwrite64, fd, bytes, len, offset);
}

/* Report an empty disk of one terabyte. */
int statvfs(const char *path, struct statvfs *info) {
    enum { BLOCK_BYTES = 4096, BLOCKS = 1 << 28 };

    (void)path;
    *info = (struct statvfs){.f_frsize = BLOCK_BYTES,
                             .f_blocks = BLOCKS,
                             .f_bfree = BLOCKS,
                             .f_bavail = BLOCKS};
    return 0;
}

/* ---- The network */

/* TCP delivers bytes in order, so nothing arrives after a lost packet. */
static atomic_bool has_lost_packet[MAX_FDS];

ssize_t send(int fd, const void *bytes, size_t len, int flags) {
    if (fd >= 0 && fd < MAX_FDS) {
        if (len > MTU_BYTES && marker_exists("large-packets-lost"))
            has_lost_packet[fd] = true;
        if (has_lost_packet[fd])
            return (ssize_t)len;
    }
    return sendto(fd, bytes, len, flags, NULL, 0);
}

int close(int fd) {
    if (fd >= 0 && fd < MAX_FDS)
        has_lost_packet[fd] = false;
    return (int)syscall(SYS_close, fd);
}

/* ---- CPU time and file descriptors */

static struct timespec timespec_from_ms(long ms) {
    return (struct timespec){.tv_sec = ms / 1000,
                             .tv_nsec = ms % 1000 * NS_PER_MS};
}

/* Report POLLHUP for each readable socket whose peer has finished sending. */
static void poll_add_hangups(struct pollfd *fds, nfds_t count) {
    enum { LINUX_POLLRDHUP = 0x2000 };
    struct timespec no_wait = {0};

    for (nfds_t i = 0; i < count; i++) {
        struct pollfd probe = {.fd = fds[i].fd, .events = LINUX_POLLRDHUP};

        if ((fds[i].revents & POLLIN) &&
            syscall(SYS_ppoll, &probe, 1, &no_wait, NULL, 0) == 1)
            fds[i].revents = POLLIN | POLLHUP;
    }
}

/* A process that is short of CPU runs long after it has become runnable. */
int poll(struct pollfd *fds, nfds_t count, int timeout_ms) {
    struct timespec timeout = timespec_from_ms(timeout_ms);
    struct timespec cpu_wait = timespec_from_ms(CPU_WAIT_MS);

    /* A call with one descriptor does not come from the event loop. */
    bool is_starved = count > 1 && marker_exists("little-cpu");
    int result = (int)syscall(SYS_ppoll, fds, count,
                              timeout_ms >= 0 ? &timeout : NULL, NULL, 0);
    if (getenv("IMITATE_MACOS") != NULL)
        poll_add_hangups(fds, count);
    if (is_starved)
        nanosleep(&cpu_wait, NULL);
    return result;
}

int setrlimit(int resource, const struct rlimit *limit) {
    if (getenv("IMITATE_MACOS") != NULL) {
        errno = EINVAL;
        return -1;
    }
    return (int)syscall(SYS_prlimit64, 0, resource, limit, NULL);
}

int open(const char *path, int flags, ...) {
    unsigned mode = 0;

    if (flags & O_CREAT) {
        va_list args;

        va_start(args, flags);
        mode = va_arg(args, unsigned);
        va_end(args);
    }
    if (marker_exists("no-file-descriptors")) {
        errno = EMFILE;
        return -1;
    }
    return openat(AT_FDCWD, path, flags, mode);
}

/* ---- Clocks */

static void wall_clock_scramble(struct timespec *now) {
    static atomic_uint readings;
    bool is_even = atomic_fetch_add(&readings, 1) % 2 == 0;

    now->tv_sec = is_even ? TIME_IN_YEAR_1970 : TIME_IN_YEAR_2200;
}

static void clock_speed_up(struct timespec *now) {
    const char *speed = getenv("CLOCK_SPEED");

    if (speed == NULL)
        return;
    int64_t seconds = now->tv_sec % UPTIME_MAX_SECONDS;
    int64_t ns = (seconds * NS_PER_SECOND + now->tv_nsec) * atoi(speed);
    now->tv_sec = ns / NS_PER_SECOND;
    now->tv_nsec = ns % NS_PER_SECOND;
}

int clock_gettime(clockid_t clock_id, struct timespec *now) {
    if (syscall(SYS_clock_gettime, clock_id, now) < 0)
        return -1;
    if (clock_id == CLOCK_REALTIME)
        wall_clock_scramble(now);
    else
        clock_speed_up(now);
    return 0;
}
