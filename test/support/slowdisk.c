/*
 * slowdisk.c - Make a file as slow as an ordinary disk. See slowdisk.sh.
 *
 * Usage: slowdisk IMAGE MEGABYTES_PER_SECOND FLUSH_MS
 *
 * The program covers the file IMAGE with a FUSE mount that has the same
 * contents, and goes into the background until that mount is gone. It serves
 * one request at a time, so reads, writes and flushes all wait for each other.
 *
 * The throttles of cgroups and of nbdkit would not do. They limit reads and
 * writes separately, and they cannot delay a flush.
 */
#define _GNU_SOURCE
#define _FILE_OFFSET_BITS 64
#define FUSE_USE_VERSION  31

#include <errno.h>
#include <fcntl.h>
#include <fuse3/fuse.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/param.h>
#include <sys/prctl.h>
#include <time.h>
#include <unistd.h>

/* We lose time between two requests, and whenever we wake up late. The disk may
 * make up for this much of it, or else it would never reach its rate. */
#define CREDIT_SECONDS 0.005

static int image;
static double bytes_per_second;
static double flush_seconds;
static double busy_until; /* When the disk has finished its latest request. */

static double now(void) {
    struct timespec time;

    clock_gettime(CLOCK_MONOTONIC, &time);
    return (double)time.tv_sec + (double)time.tv_nsec / 1e9;
}

static void sleep_while_busy(void) {
    double seconds = busy_until - now();

    if (seconds > 0)
        usleep((useconds_t)(seconds * 1e6));
}

/* Take the time for a pread() or pwrite() that has returned `count`, and return
 * its result in the form that FUSE expects. */
static int transfer_finish(ssize_t count) {
    if (count < 0)
        return -errno;
    busy_until = MAX(busy_until, now() - CREDIT_SECONDS);
    busy_until += (double)count / bytes_per_second;
    sleep_while_busy();
    return (int)count;
}

static int disk_read(const char *path, char *data, size_t len, off_t offset,
                     struct fuse_file_info *file) {
    (void)path, (void)file;
    return transfer_finish(pread(image, data, len, offset));
}

/* We pass each write on to the real disk at once. The kernel would collect some
 * gigabytes, and our reads would then wait for seconds while it writes them. */
static int disk_write(const char *path, const char *data, size_t len,
                      off_t offset, struct fuse_file_info *file) {
    ssize_t count = pwrite(image, data, len, offset);

    (void)path, (void)file;
    if (count > 0)
        sync_file_range(image, offset, count, SYNC_FILE_RANGE_WRITE);
    return transfer_finish(count);
}

/* The image need not survive a power failure, so a flush only takes time. */
static int disk_flush(const char *path, int is_data_only,
                      struct fuse_file_info *file) {
    (void)path, (void)is_data_only, (void)file;
    busy_until = MAX(busy_until, now()) + flush_seconds;
    sleep_while_busy();
    return 0;
}

static int disk_stat(const char *path, struct stat *status,
                     struct fuse_file_info *file) {
    (void)path, (void)file;
    return fstat(image, status) == 0 ? 0 : -errno;
}

static void *disk_init(struct fuse_conn_info *connection,
                       struct fuse_config *config) {
    (void)connection;

    /* The kernel must not answer for the disk from its cache. */
    config->direct_io = 1;

    /* The kernel pauses writers while too many pages are dirty. If it paused
     * us, the dirty pages of our own file system could never be written. */
    prctl(PR_SET_IO_FLUSHER, 1L, 0L, 0L, 0L);
    return NULL;
}

int main(int argc, char **argv) {
    static const struct fuse_operations operations = {.init = disk_init,
                                                      .getattr = disk_stat,
                                                      .read = disk_read,
                                                      .write = disk_write,
                                                      .fsync = disk_flush};

    if (argc != 4 || atof(argv[2]) <= 0) {
        fputs("usage: slowdisk IMAGE MEGABYTES_PER_SECOND FLUSH_MS\n", stderr);
        return 2;
    }
    bytes_per_second = atof(argv[2]) * 1e6;
    flush_seconds = atof(argv[3]) / 1000;
    image = open(argv[1], O_RDWR);
    if (image < 0) {
        perror(argv[1]);
        return 1;
    }
    char *arguments[] = {argv[0], "-s", argv[1]}; /* -s means one thread. */
    return fuse_main(3, arguments, &operations, NULL);
}
