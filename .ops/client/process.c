/*
 * process.c - Messages, signals, children, and leaving nothing behind.
 *
 * A process cannot clean up after kill -9. So we start a "janitor", which reads
 * from a pipe that only we hold open. However we end, that pipe ends too. The
 * janitor then ends its process group, in which all our children are, and
 * deletes our temporary files.
 *
 * The janitor is a shell, so a kill by our name misses it. So does a signal to
 * our own process group, such as Ctrl-C, which also spares curl.
 */
#include "client.h"

#include <ctype.h>
#include <signal.h>
#include <spawn.h>
#include <stdarg.h>
#include <sys/wait.h>
#ifdef __APPLE__
#include <sys/random.h> /* macOS declares getentropy() only here. */
#endif

/* A dying curl may still create a file, so a failed removal is repeated. */
#define JANITOR                                                        \
    "trap '' HUP INT TERM; exec >/dev/null 2>&1; read line; kill 0; "  \
    "clean() { command -p rm -rf -- \"$SCRATCH\" \"$UNFINISHED\"; }; " \
    "clean || { command -p sleep 1; clean; }"

extern char **environ;

const char *outcome = "", *scratch;
void (*before_exit)(void);

static pid_t janitor;
static int to_janitor;
static bool shows_progress;
static volatile sig_atomic_t has_signal;

/* ---- Messages. */

void progress(const char *what, uint64_t number, uint64_t count) {
    if (shows_progress)
        fprintf(stderr, "\033[K%s %" PRIu64 " of %" PRIu64 "\r", what, number,
                count);
}

void progress_clear(void) {
    if (shows_progress)
        fputs("\033[K", stderr);
}

/* Print exactly one line, even if a name in it has control characters. */
static void print_line(const char *start, const char *format, va_list list) {
    char line[8192];

    /* NOLINTNEXTLINE(*.VAList): The check overlooks the va_start() of C23. */
    vsnprintf(line, sizeof line, format, list);
    for (char *at = line; *at != '\0'; at++)
        if (iscntrl((unsigned char)*at))
            *at = '?';
    fflush(stdout);
    progress_clear();
    fprintf(stderr, "%s%s\n", start, line);
}

void warn(const char *format, ...) {
    va_list arguments;

    va_start(arguments, format);
    print_line("", format, arguments);
    va_end(arguments);
}

void die(const char *format, ...) {
    va_list arguments;

    va_start(arguments, format);
    print_line(outcome, format, arguments);
    va_end(arguments);
    process_exit(1);
}

void require(bool is_ok, const char *verb, const char *path) {
    if (!is_ok)
        die("cannot %s %s: %s", verb, path, strerror(errno));
}

/* ---- Children. */

static void pipe_open(int ends[2]) {
    require(pipe(ends) == 0, "create", "a pipe");
    fcntl(ends[0], F_SETFD, FD_CLOEXEC);
    fcntl(ends[1], F_SETFD, FD_CLOEXEC);
}

/* Start a program in the janitor's process group, which the first call founds.
 * Return -1 if that fails. */
static pid_t spawn(char *const arguments[], char *const variables[], int input,
                   int output) {
    posix_spawn_file_actions_t files;
    posix_spawnattr_t attributes;
    sigset_t signals;
    pid_t pid;

    posix_spawn_file_actions_init(&files);
    posix_spawn_file_actions_adddup2(&files, input, STDIN_FILENO);
    posix_spawn_file_actions_adddup2(&files, output, STDOUT_FILENO);
    sigemptyset(&signals);
    sigaddset(&signals, SIGTERM);
    posix_spawnattr_init(&attributes);
    posix_spawnattr_setsigdefault(&attributes, &signals);
    posix_spawnattr_setpgroup(&attributes, janitor);
    posix_spawnattr_setflags(&attributes,
                             POSIX_SPAWN_SETPGROUP | POSIX_SPAWN_SETSIGDEF);
    int error = posix_spawnp(&pid, arguments[0], &files, &attributes, arguments,
                             variables);
    posix_spawn_file_actions_destroy(&files);
    posix_spawnattr_destroy(&attributes);
    errno = error;
    return error == 0 ? pid : -1;
}

pid_t process_start(char *const arguments[], const char *input, int *output) {
    int to_child[2], from_child[2];

    pipe_open(to_child);
    pipe_open(from_child);
    pid_t pid = spawn(arguments, environ, to_child[0], from_child[1]);
    close(to_child[0]);
    close(from_child[1]);

    /* If the child reads less than all, its exit code will tell. */
    dprintf(to_child[1], "%s", input);
    close(to_child[1]);
    *output = from_child[0];
    return pid;
}

void process_end_children(void) {
    kill(-janitor, SIGTERM);
}

/* ---- The beginning and the end. */

static void on_signal(int) {
    has_signal = true;
}

/* A signal that our parent has set aside, as nohup does, stays ignored. Calls
 * are restarted, or curl could get half of its input, and act on that. */
static void handle_signal(int number) {
    struct sigaction action = {.sa_handler = on_signal, .sa_flags = SA_RESTART};

    if (signal(number, SIG_IGN) != SIG_IGN)
        sigaction(number, &action, nullptr);
}

const char *temporary_path(const char *default_directory) {
    const char *chosen = getenv("TMPDIR");
    bool has_chosen = chosen != nullptr && chosen[0] != '\0';

    return format("%s/estoraje-%016" PRIx64,
                  has_chosen ? chosen : default_directory, random_number());
}

void process_begin(const char *scratch_path, const char *unfinished) {
    char *variables[] = {
        format("SCRATCH=%s", scratch_path),
        format("UNFINISHED=%s", unfinished ? unfinished : scratch_path),
        nullptr};
    int ends[2];

    /* If stdout is closed, no file or pipe may get its descriptor. */
    for (int fd = 0; fd <= STDERR_FILENO; fd++)
        open("/dev/null", O_RDONLY);
    shows_progress = isatty(STDERR_FILENO);
    signal(SIGPIPE, SIG_IGN);
    signal(SIGXFSZ, SIG_IGN);
    signal(SIGCHLD, SIG_DFL);
    handle_signal(SIGHUP);
    handle_signal(SIGINT);
    handle_signal(SIGTERM);

    pipe_open(ends);
    janitor = spawn((char *[]){"/bin/sh", "-c", JANITOR, nullptr}, variables,
                    ends[0], STDERR_FILENO);
    require(janitor > 0, "start", "/bin/sh");
    close(ends[0]);
    to_janitor = ends[1];
    scratch = scratch_path;
    require(mkdir(scratch, 0700) == 0, "create", scratch);
}

void process_exit(int code) {
    void (*last_step)(void) = before_exit;

    before_exit = nullptr;
    if (last_step != nullptr)
        last_step();

    /* A reader such as head may leave early, which is no failure. */
    bool has_printed = fflush(stdout) == 0 && !ferror(stdout);
    if (code == 0 && !has_printed && errno != EPIPE)
        die("cannot write the output: %s", strerror(errno));
    if (janitor > 0) {
        close(to_janitor);
        waitpid(janitor, nullptr, 0);
    }
    _exit(code);
}

void process_check_signal(void) {
    if (has_signal)
        die("stopped by a signal");
}

/* ---- Time and chance. */

void pause_ms(uint64_t milliseconds) {
    struct timespec time = {(time_t)(milliseconds / 1000),
                            (long)(milliseconds % 1000 * 1000000)};

    process_check_signal();
    nanosleep(&time, nullptr);
    process_check_signal();
}

struct moment moment_now(void) {
    struct moment now;

    clock_gettime(CLOCK_MONOTONIC, &now.monotonic);
    clock_gettime(CLOCK_REALTIME, &now.real);
    return now;
}

static double seconds_between(struct timespec a, struct timespec b) {
    return (double)(b.tv_sec - a.tv_sec) +
           (double)(b.tv_nsec - a.tv_nsec) / 1e9;
}

double least_seconds_since(struct moment then) {
    return seconds_between(then.monotonic, moment_now().monotonic);
}

double seconds_since(struct moment then) {
    double monotonic = least_seconds_since(then);
    double real = seconds_between(then.real, moment_now().real);

    return monotonic > real ? monotonic : real;
}

uint64_t random_number(void) {
    uint64_t number = 0;

    require(getentropy(&number, sizeof number) == 0, "get", "random numbers");
    return number;
}
