/*
 * A library that is loaded into a node with LD_PRELOAD. It replaces four libc
 * functions to imitate a machine with bad clocks and a bad disk. faults.h
 * describes the faults and lets tests control them.
 *
 * A node's working directory is its data directory, so a test can switch a
 * disk fault on for one node by creating a marker file there.
 */

#define _DEFAULT_SOURCE /* For syscall(). */

#include <errno.h>
#include <stdatomic.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/statvfs.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

#define SLOW_SYNC_SECONDS  3
#define SMALL_WRITE_BYTES  60
#define NS_PER_SECOND      INT64_C(1000000000)
#define TIME_IN_YEAR_1970  1000
#define TIME_IN_YEAR_2200  7258118400
#define UPTIME_MAX_SECONDS 100000000 /* Keeps the scaled time in 64 bits. */

static bool marker_exists(const char *name) {
    return access(name, F_OK) == 0;
}

int fsync(int fd) {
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
