/*
 * dilate.c - Make a node behave as if it had a slow machine of its own.
 *
 * Usage: LD_PRELOAD=build/dilate.so SLOWER=30 ./estoraje ...
 *
 * This library replaces poll(). After an iteration of the event loop has used
 * 1 ms of CPU time, the loop sleeps for another 29 ms. The node then needs at
 * most a thirtieth of a core, so many busy nodes fit on a small machine.
 *
 * Only the event loop gets slower. Workers, timers, the disk and the network
 * keep their speed. README.md says what that means for the results.
 */
#define _GNU_SOURCE
#undef _FORTIFY_SOURCE /* With it, poll.h may define poll() itself. */

#include <poll.h>
#include <stdint.h>
#include <stdlib.h>
#include <time.h>

#define NS_PER_MS     INT64_C(1000000)
#define NS_PER_SECOND INT64_C(1000000000)

static int64_t slower;     /* It is 0 until the first iteration. */
static int64_t counted_ns; /* The loop's CPU time that we have accounted for. */
static int64_t owed_ns;    /* It is negative after we have slept too long. */

static int64_t clock_read(clockid_t clock) {
    struct timespec time;

    clock_gettime(clock, &time);
    return time.tv_sec * NS_PER_SECOND + time.tv_nsec;
}

static struct timespec timespec_from(int64_t ns) {
    return (struct timespec){(time_t)(ns / NS_PER_SECOND),
                             (long)(ns % NS_PER_SECOND)};
}

/* Sleep for the extra time that a slow machine would have needed since the
 * previous call. The CPU time of the sleep itself does not count. */
static void loop_delay(void) {
    int64_t used_ns = clock_read(CLOCK_THREAD_CPUTIME_ID) - counted_ns;

    if (slower == 0)
        slower = atoi(getenv("SLOWER")); /* The node's start is not slowed. */
    else
        owed_ns += used_ns * (slower - 1);

    if (owed_ns > 0) {
        struct timespec delay = timespec_from(owed_ns);
        int64_t began_at = clock_read(CLOCK_MONOTONIC);

        nanosleep(&delay, NULL);
        owed_ns -= clock_read(CLOCK_MONOTONIC) - began_at;
    }
    counted_ns = clock_read(CLOCK_THREAD_CPUTIME_ID);
}

int poll(struct pollfd *fds, nfds_t count, int timeout_ms) {
    struct timespec timeout = timespec_from(timeout_ms * NS_PER_MS);

    /* Only the event loop polls more than one descriptor. */
    if (count > 1)
        loop_delay();
    return ppoll(fds, count, timeout_ms < 0 ? NULL : &timeout, NULL);
}

/* With _FORTIFY_SOURCE, a compiler may call this function instead. */
int __poll_chk(struct pollfd *fds, nfds_t count, int timeout_ms, size_t size) {
    (void)size;
    return poll(fds, count, timeout_ms);
}
