/*
 * slowdisk.c - Make a file as slow as a cloud volume. See slowdisk.sh.
 *
 * Usage: slowdisk IMAGE LATENCY_MS OPERATIONS_PER_SECOND MEGABYTES_PER_SECOND
 *
 * The program covers the file IMAGE with a FUSE mount that has the same
 * contents, and goes into the background until that mount is gone.
 *
 * Reads and writes first wait for their turn under the two limits. Then each
 * takes the latency, side by side with the others. A flush is free, as it is on
 * a volume that has no volatile cache. The throttles of cgroups would not do,
 * because they limit reads and writes separately, and add no latency.
 */
#define _GNU_SOURCE
#define _FILE_OFFSET_BITS 64
#define FUSE_USE_VERSION  31

#include <errno.h>
#include <fcntl.h>
#include <fuse3/fuse_lowlevel.h>
#include <poll.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/param.h>
#include <sys/prctl.h>
#include <time.h>
#include <unistd.h>

/* A loop device has far fewer requests under way. */
constexpr int QUEUE_MAX = 1024;

static int image;
static double latency_seconds, operations_per_second, bytes_per_second;
static double busy_until; /* When the limits admit the next operation. */

/* The operations that wait for their replies, in the order of `due_at`. */
static struct operation {
    fuse_req_t request;
    bool is_read;
    size_t len;
    off_t offset;
    double due_at;
} queue[QUEUE_MAX];
static size_t submitted, finished;

static double now(void) {
    struct timespec time;

    clock_gettime(CLOCK_MONOTONIC, &time);
    return (double)time.tv_sec + (double)time.tv_nsec / 1e9;
}

/* Queue an operation. It takes longer than the latency if it has to wait for
 * its turn, or if it is so large that the limit on bytes is the tighter one. */
static void submit(fuse_req_t request, bool is_read, size_t len, off_t offset) {
    double turn_seconds = 1 / operations_per_second;
    double transfer_seconds = (double)len / bytes_per_second;

    if (submitted - finished == QUEUE_MAX)
        abort();
    busy_until = MAX(busy_until, now()) + MAX(turn_seconds, transfer_seconds);
    double due_at = busy_until - turn_seconds + latency_seconds;
    queue[submitted++ % QUEUE_MAX] =
        (struct operation){request, is_read, len, offset, due_at};
}

static void finish(const struct operation *op) {
    if (!op->is_read) {
        fuse_reply_write(op->request, op->len);
        return;
    }
    struct fuse_bufvec data = FUSE_BUFVEC_INIT(op->len);
    data.buf[0].flags = FUSE_BUF_IS_FD | FUSE_BUF_FD_SEEK;
    data.buf[0].fd = image;
    data.buf[0].pos = op->offset;
    fuse_reply_data(op->request, &data, FUSE_BUF_NO_SPLICE);
}

/* Finish the operations that are due, and return the seconds until the next. */
static double finish_due(void) {
    for (; finished < submitted; finished++) {
        const struct operation *op = &queue[finished % QUEUE_MAX];
        double seconds = op->due_at - now();

        if (seconds > 0)
            return seconds;
        finish(op);
    }
    return 1;
}

static void disk_read(fuse_req_t request, fuse_ino_t, size_t len, off_t offset,
                      struct fuse_file_info *) {
    submit(request, true, len, offset);
}

/* We pass each write on to the real disk at once. The kernel would collect some
 * gigabytes, and our reads would then wait for seconds while it writes them. */
static void disk_write(fuse_req_t request, fuse_ino_t, const char *data,
                       size_t len, off_t offset, struct fuse_file_info *) {
    ssize_t count = pwrite(image, data, len, offset);

    if (count < 0) {
        fuse_reply_err(request, errno);
        return;
    }
    sync_file_range(image, offset, count, SYNC_FILE_RANGE_WRITE);
    submit(request, false, (size_t)count, offset);
}

static void disk_stat(fuse_req_t request, fuse_ino_t, struct fuse_file_info *) {
    struct stat status;

    fstat(image, &status);
    fuse_reply_attr(request, &status, 3600);
}

/* By default, the kernel would send us only 12 requests at a time. */
static void disk_init(void *, struct fuse_conn_info *connection) {
    connection->max_background = QUEUE_MAX;
    connection->congestion_threshold = QUEUE_MAX;
}

static void serve(struct fuse_session *session) {
    struct pollfd input = {.fd = fuse_session_fd(session), .events = POLLIN};
    /* NOLINTNEXTLINE(bugprone-invalid-enum-default-initialization): Flags. */
    struct fuse_buf buffer = {};

    while (!fuse_session_exited(session)) {
        long wait_ns = (long)(finish_due() * 1e9);
        struct timespec timeout = {wait_ns / 1000000000, wait_ns % 1000000000};

        if (ppoll(&input, 1, &timeout, nullptr) < 1)
            continue;
        if (fuse_session_receive_buf(session, &buffer) > 0)
            fuse_session_process_buf(session, &buffer);
    }
}

int main(int argc, char **argv) {
    static const struct fuse_lowlevel_ops handlers = {.init = disk_init,
                                                      .getattr = disk_stat,
                                                      .read = disk_read,
                                                      .write = disk_write};
    struct fuse_args no_options = FUSE_ARGS_INIT(1, argv);

    if (argc != 5 || atof(argv[3]) <= 0 || atof(argv[4]) <= 0) {
        fputs("usage: slowdisk IMAGE LATENCY_MS OPERATIONS/S MB/S\n", stderr);
        return 2;
    }
    latency_seconds = atof(argv[2]) / 1000;
    operations_per_second = atof(argv[3]);
    bytes_per_second = atof(argv[4]) * 1e6;
    image = open(argv[1], O_RDWR);
    if (image < 0) {
        perror(argv[1]);
        return 1;
    }

    struct fuse_session *session =
        fuse_session_new(&no_options, &handlers, sizeof handlers, nullptr);
    if (session == nullptr || fuse_session_mount(session, argv[1]) != 0)
        return 1;
    fuse_daemonize(false);

    /* The kernel pauses writers while too many pages are dirty. If it paused
     * us, the dirty pages of our own file system could never be written. */
    prctl(PR_SET_IO_FLUSHER, 1L, 0L, 0L, 0L);

    /* The kernel would otherwise add up to 0.05 ms to each latency. */
    prctl(PR_SET_TIMERSLACK, 1000L, 0L, 0L, 0L);
    serve(session);
    return 0;
}
