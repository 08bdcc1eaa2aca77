/*
 * crashes.c - End a story in which a node crashes or is in an endless loop, and
 * find the line of a student's code that was running then.
 */
#include "sim.h"

#include <dlfcn.h>
#include <err.h>
#include <execinfo.h>
#include <stddef.h>
#include <sys/time.h>

constexpr int FRAMES_MAX = 48;

/* We check the time after each such share of the processor. No story with a
 * sound server needs nearly so many of them. */
constexpr int64_t CHECK_INTERVAL = 300 * MS;
constexpr int CHECKS_MAX = 40;

/* Return a text like ", at mine/1-register.c:17", or "". It names the innermost
 * call on the stack that is in a file below the directory $OWN_CODE. */
const char *crash_place(void) {
    static char text[512];
    void *frames[FRAMES_MAX];
    char command[256 + 20 * FRAMES_MAX], line[256];
    const char *directory = getenv("OWN_CODE");

    if (directory == nullptr)
        return "";
    char *end = stpcpy(command, "addr2line -e \"$SERVER\" 0");
    int count = backtrace(frames, FRAMES_MAX);
    bool follows_signal = false;
    for (int i = 0; i < count; i++) {
        Dl_info info = {};

        /* Each machine has a copy of the server, whose file is in /proc. A
         * frame has the address after its call, unless a signal has come. */
        dladdr(frames[i], &info);
        bool is_in_server =
            info.dli_fname != nullptr && strstr(info.dli_fname, "/proc/");
        ptrdiff_t offset = (char *)frames[i] - (char *)info.dli_fbase;
        if (is_in_server)
            end += sprintf(end, " %tx", follows_signal ? offset : offset - 1);
        follows_signal = !is_in_server && info.dli_fname != nullptr &&
                         strstr(info.dli_fname, "libc.so");
    }

    FILE *lines = popen(command, "r");
    while (lines != nullptr && fgets(line, sizeof line, lines) != nullptr) {
        const char *place = strstr(line, directory);

        if (place != nullptr && text[0] == '\0')
            sprintf(text, ", at %.*s", (int)strcspn(place, " \n"), place);
    }
    if (lines != nullptr)
        pclose(lines);
    return text;
}

static void on_crash(int number) {
    fail("%c crashes (%s)%s", this_machine->name, strsignal(number),
         crash_place());
}

/* Time passes only while all nodes wait. */
static void on_check(int) {
    static int64_t checked_at = NEVER;
    static int check_count;

    if (now == checked_at && this_machine < ETCD)
        fail("%c is in an endless loop%s", this_machine->name, crash_place());
    if (++check_count > CHECKS_MAX)
        fail("the nodes keep each other busy without end");
    checked_at = now;
}

/* The handlers have their own stack, since a node's may have overflowed. */
void crashes_watch(void) {
    static char stack[256 * 1024];
    struct sigaction crash = {.sa_handler = on_crash, .sa_flags = SA_ONSTACK};
    struct sigaction check = {.sa_handler = on_check,
                              .sa_flags = SA_ONSTACK | SA_RESTART};
    struct timeval interval = {.tv_usec = CHECK_INTERVAL};
    const int numbers[] = {SIGSEGV, SIGBUS, SIGFPE, SIGILL, SIGABRT};
    stack_t own_stack = {.ss_sp = stack, .ss_size = sizeof stack};
    struct itimerval timer = {interval, interval};

    for (int i = 0; i < COUNT(numbers); i++)
        if (sigaction(numbers[i], &crash, nullptr) < 0)
            err(1, "cannot watch for crashes");
    bool is_watching = sigaltstack(&own_stack, nullptr) == 0 &&
                       sigaction(SIGVTALRM, &check, nullptr) == 0 &&
                       setitimer(ITIMER_VIRTUAL, &timer, nullptr) == 0;
    if (!is_watching)
        err(1, "cannot watch for endless loops");
}
