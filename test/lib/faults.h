/*
 * Fault injection for real processes, by means of the library in faults.c.
 * A node that runs with the library always has these faults:
 *
 *   - The wall clock jumps between the years 1970 and 2200 at every reading.
 *   - The disk claims to have a terabyte free, as a disk with a quota may.
 *
 * A test can also speed up the monotonic clock, and switch the faults below on
 * and off while the node is running.
 */

#ifndef TEST_FAULTS_H
#define TEST_FAULTS_H

#include "harness.h"
#include "wrapped.h"

/* The names of the marker files that faults.c looks for. */
#define FAULT_SLOW_SYNC      "slow-sync"      /* fsync() takes 3 seconds. */
#define FAULT_FAILING_SYNC   "failing-sync"   /* fsync() fails with EIO. */
#define FAULT_FAILING_WRITES "failing-writes" /* Small writes fail with EIO. */

/* A connection delivers nothing more once a large packet has been sent on it,
 * as on a path whose MTU is smaller than the sender believes. */
#define FAULT_LARGE_PACKETS_LOST "large-packets-lost"

/* Every iteration of the event loop has to wait 700 ms for the CPU. */
#define FAULT_LITTLE_CPU "little-cpu"

/* open() fails with EMFILE. */
#define FAULT_NO_FILE_DESCRIPTORS "no-file-descriptors"

enum { NORMAL_CLOCK_SPEED = 1 };

/* Return a wrapper for server_new_wrapped() that loads the library and makes
 * the monotonic clock run `clock_speed` times too fast. The result is valid
 * until the next call. */
static inline const char *faults_wrapper(int clock_speed) {
    static char library[MAX_PATH];
    static char wrapper[2 * MAX_PATH];

    if (library[0] == '\0')
        sandbox_link(library, "faults.so", "build/test/faults.so");

    /* By default, AddressSanitizer insists on being the first library. */
    snprintf(wrapper, sizeof wrapper,
             "env CLOCK_SPEED=%d LD_PRELOAD=%s "
             "ASAN_OPTIONS=verify_asan_link_order=0",
             clock_speed, library);
    return wrapper;
}

/* Create a node whose system calls behave as they can on macOS: setrlimit()
 * fails, and poll() adds POLLHUP as soon as the other side has finished sending.
 * The node starts with a soft limit of 256 file descriptors. */
static inline struct server *server_new_on_macos(const char *name) {
    char wrapper[MAX_COMMAND];

    snprintf(wrapper, sizeof wrapper,
             "sh -c 'ulimit -Sn 256 && exec \"$@\"' sh env IMITATE_MACOS=1 %s",
             faults_wrapper(NORMAL_CLOCK_SPEED));
    return server_new_wrapped(name, wrapper);
}

static inline void fault_enable(const struct server *node, const char *fault) {
    struct command_result touch;

    run_command(&touch, "touch %s/%s", node->dir, fault);
    check(touch.exit_code == 0, "%s", touch.err);
}

static inline void fault_disable(const struct server *node, const char *fault) {
    struct command_result rm;

    run_command(&rm, "rm %s/%s", node->dir, fault);
    check(rm.exit_code == 0, "%s", rm.err);
}

#endif
