/*
 * append.c - Measure how long this disk takes for an append and an fsync().
 *
 * No store can make a write durable in less time, so `make bench` uses this
 * time as the unit for durable writes.
 *
 * Usage: append FILE COUNT BYTES
 *
 * The program appends BYTES to a new FILE and syncs the file, COUNT times. It
 * prints the line that result.lua describes, and deletes the file.
 */
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <time.h>
#include <unistd.h>

static void die(const char *operation) {
    perror(operation);
    exit(1);
}

static double now_us(void) {
    struct timespec now;

    clock_gettime(CLOCK_MONOTONIC, &now);
    return (double)now.tv_sec * 1e6 + (double)now.tv_nsec / 1e3;
}

static int compare_doubles(const void *a, const void *b) {
    double left = *(const double *)a, right = *(const double *)b;

    if (left == right)
        return 0;
    return left < right ? -1 : 1;
}

int main(int argc, char **argv) {
    if (argc != 4 || atoi(argv[2]) <= 0 || atoi(argv[3]) <= 0) {
        fprintf(stderr, "Usage: append FILE COUNT BYTES\n");
        return 2;
    }
    size_t count = strtoul(argv[2], NULL, 10);
    size_t bytes = strtoul(argv[3], NULL, 10);
    double *latencies_us = calloc(count, sizeof *latencies_us);
    char *record = calloc(1, bytes);
    if (latencies_us == NULL || record == NULL)
        die("calloc");
    int fd = open(argv[1], O_WRONLY | O_CREAT | O_EXCL, 0666);
    if (fd < 0)
        die(argv[1]);

    double total_us = 0;
    for (size_t i = 0; i < count; i++) {
        double started_at = now_us();

        if (write(fd, record, bytes) != (ssize_t)bytes)
            die("write");
        if (fsync(fd) != 0)
            die("fsync");
        latencies_us[i] = now_us() - started_at;
        total_us += latencies_us[i];
    }
    unlink(argv[1]);

    qsort(latencies_us, count, sizeof *latencies_us, compare_doubles);
    printf("result %zu %.0f %.0f %.0f %.0f 0\n", count,
           (double)count * 1e6 / total_us, latencies_us[count / 2],
           latencies_us[count * 99 / 100], latencies_us[count - 1]);
    free(latencies_us);
    free(record);
    return 0;
}
