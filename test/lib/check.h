/*
 * Failing and skipping tests.
 *
 * cmocka ends a test with longjmp(), so only the main thread may use these
 * macros or any function that does. Other threads count their errors, and the
 * main thread checks the counts.
 */

#ifndef TEST_CHECK_H
#define TEST_CHECK_H

/* cmocka.h needs these four headers to be included first. */
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>

#include <cmocka.h>

#include "util.h"

/* Defined in server.h. */
static inline void servers_print_logs(void);

/* Print where and why a check failed, followed by the last lines of every
 * server's log, and end the test. */
_Noreturn static inline void check_failed(const char *file, int line,
                                          const char *condition,
                                          const char *format, ...) {
    va_list args;

    fprintf(stderr, "%s:%d: check failed: %s\n    ", file, line, condition);
    va_start(args, format);
    vfprintf(stderr, format, args);
    va_end(args);
    fprintf(stderr, "\n");
    servers_print_logs();
    _fail(file, line);
    abort();
}

/* Fail the test unless the condition holds. The remaining arguments are a
 * printf() format and its values, which describe what was observed. */
#define check(condition, ...)                                          \
    do {                                                               \
        if (!(condition))                                              \
            check_failed(__FILE__, __LINE__, #condition, __VA_ARGS__); \
    } while (0)

/* Evaluate the condition repeatedly until it holds. Fail the test like check()
 * if that takes longer than `timeout_ms`. */
#define wait_until(condition, timeout_ms, ...)                             \
    do {                                                                   \
        long deadline_ = now_ms() + (timeout_ms);                          \
        while (!(condition)) {                                             \
            if (now_ms() >= deadline_)                                     \
                check_failed(__FILE__, __LINE__, #condition, __VA_ARGS__); \
            sleep_ms(POLL_INTERVAL_MS);                                    \
        }                                                                  \
    } while (0)

/* Announce the next step of a long test. The format must be a literal. */
#define print_step(...) (printf("    - " __VA_ARGS__), printf("\n"))

/* End the test as skipped, with a reason that `make test` repeats in its
 * summary (see report.sh). Skip before allocating memory, or LeakSanitizer will
 * report it. */
#define skip_because(...) \
    (printf("    skipped: " __VA_ARGS__), printf("\n"), skip())

#endif
