/*
 * command-faults.c - A library that disturbs the commands of .ops/client.
 *
 * It is loaded with LD_PRELOAD, and leaves all other programs alone, such as
 * their curl. These variables of the environment say what it does:
 *
 *     SPEED=N            the clocks run N times as fast, and pauses too
 *     PAUSES=none        pauses end at once
 *     CLOCK_SHIFT=N      the time of day is N seconds ahead, or behind
 *     CLOCK_RUSH=N       it also gains N seconds whenever it is read
 *     DAY_FILE=PATH      time() is 04:30 on that file's day of January 2030
 *     FAILING_SYNC=KIND  fsync() fails for each "file" or each "directory"
 *     NO_LINKS=1         link() fails, as on FAT
 *     STEP=N             the Nth step meets $FAULT, which is "fail" or "kill"
 *     STEP_FILE=PATH     each step adds a line with its name to that file
 *
 * A step is a call that starts curl, or that creates, writes or syncs a file.
 * A kill comes just after that call.
 */
#define _GNU_SOURCE
#undef _FORTIFY_SOURCE /* It would define functions in the headers. */

#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <signal.h>
#include <spawn.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <time.h>
#include <unistd.h>

constexpr int64_t NS_PER_SECOND = 1000000000;
constexpr time_t DAY_ZERO = 1893385800; /* 2029-12-31, at 04:30. */

/* Call the function of libc that `name` replaces. */
#define REAL(name)                          \
    (__extension__({                        \
        static void *_Atomic real;          \
        if (real == nullptr)                \
            real = dlsym(RTLD_NEXT, #name); \
        (typeof(name) *)real;               \
    }))

/* Return a variable of the environment, or "" if it is not for this program. */
static const char *setting(const char *name) {
    const char *value = getenv(name);
    bool is_command = strncmp(program_invocation_short_name, "estoraje-",
                              strlen("estoraje-")) == 0;

    return is_command && value != nullptr ? value : "";
}

static int64_t number(const char *name) {
    return strtoll(setting(name), nullptr, 10);
}

/* ---- Time. */

static struct timespec time_from(int64_t ns) {
    return (struct timespec){ns / NS_PER_SECOND, ns % NS_PER_SECOND};
}

static int64_t ns_from(struct timespec time) {
    return time.tv_sec * NS_PER_SECOND + time.tv_nsec;
}

int clock_gettime(clockid_t id, struct timespec *now) {
    static int64_t first_ns, readings;
    int result = REAL(clock_gettime)(id, now);

    if (id == CLOCK_REALTIME)
        now->tv_sec +=
            number("CLOCK_SHIFT") + readings++ * number("CLOCK_RUSH");
    if (id != CLOCK_MONOTONIC || number("SPEED") == 0)
        return result;
    if (first_ns == 0)
        first_ns = ns_from(*now);
    *now = time_from(first_ns + (ns_from(*now) - first_ns) * number("SPEED"));
    return result;
}

time_t time(time_t *result) {
    FILE *file = REAL(fopen)(setting("DAY_FILE"), "r");
    time_t now = REAL(time)(nullptr) + number("CLOCK_SHIFT");
    char day[16];

    if (file != nullptr && fgets(day, sizeof day, file) != nullptr)
        now = DAY_ZERO + strtol(day, nullptr, 10) * 24 * 60 * 60;
    if (file != nullptr)
        REAL(fclose)(file);
    if (result != nullptr)
        *result = now;
    return now;
}

int nanosleep(const struct timespec *duration, struct timespec *rest) {
    int64_t speed = number("SPEED") > 0 ? number("SPEED") : 1;
    struct timespec shorter = time_from(ns_from(*duration) / speed);

    if (strcmp(setting("PAUSES"), "none") == 0)
        return 0;
    return REAL(nanosleep)(&shorter, rest);
}

/* ---- Steps. */

static bool is_doomed;

/* Count a step. Return true if it should fail, and set errno. */
static bool step_fails(const char *name) {
    static int64_t count;
    int fd = open(setting("STEP_FILE"), O_WRONLY | O_APPEND | O_CREAT, 0644);

    if (fd >= 0) {
        dprintf(fd, "%s\n", name);
        close(fd);
    }
    count++;
    if (count != number("STEP"))
        return false;
    is_doomed = strcmp(setting("FAULT"), "kill") == 0;
    errno = EIO;
    return !is_doomed;
}

static int step_end(int result) {
    if (is_doomed)
        raise(SIGKILL);
    return result;
}

int mkdir(const char *path, mode_t mode) {
    return step_fails("mkdir") ? -1 : step_end(REAL(mkdir)(path, mode));
}

int symlink(const char *target, const char *path) {
    return step_fails("symlink") ? -1 : step_end(REAL(symlink)(target, path));
}

int rename(const char *path, const char *new_path) {
    return step_fails("rename") ? -1 : step_end(REAL(rename)(path, new_path));
}

int link(const char *path, const char *new_path) {
    errno = EPERM;
    if (number("NO_LINKS") != 0 || step_fails("link"))
        return -1;
    return step_end(REAL(link)(path, new_path));
}

int fsync(int fd) {
    struct stat facts;
    bool is_directory = fstat(fd, &facts) == 0 && S_ISDIR(facts.st_mode);
    const char *kind = is_directory ? "directory" : "file";

    errno = EIO;
    if (strcmp(setting("FAILING_SYNC"), kind) == 0 || step_fails("fsync"))
        return -1;
    return step_end(REAL(fsync)(fd));
}

/* A failure loses what the stream has, as on a disk that is full. */
int fclose(FILE *file) {
    int fd = fileno(file);
    bool is_written = fd >= 0 && (fcntl(fd, F_GETFL) & O_ACCMODE) != O_RDONLY;

    if (is_written && step_fails("fclose"))
        return EOF;
    return step_end(REAL(fclose)(file));
}

int posix_spawnp(pid_t *pid, const char *program,
                 const posix_spawn_file_actions_t *files,
                 const posix_spawnattr_t *attributes, char *const arguments[],
                 char *const variables[]) {
    if (step_fails(program))
        return EAGAIN;
    return step_end(REAL(posix_spawnp)(pid, program, files, attributes,
                                       arguments, variables));
}
