/* Running shell commands to completion and examining their output. */

#ifndef TEST_COMMAND_H
#define TEST_COMMAND_H

#include "check.h"
#include "process.h"
#include "sandbox.h"

/* The strings belong to run_command() and stay valid until its next call. */
struct command_result {
    int exit_code;
    char *out; /* Standard output. */
    char *err; /* Standard error. */
};

/* Replace `*text` with the contents of a file in the sandbox. */
static inline void command_read_output(char **text, const char *name) {
    char path[MAX_PATH];
    size_t len;

    snprintf(path, sizeof path, "%s/%s", sandbox.dir, name);
    free(*text);
    *text = file_read(path, &len);
    check(*text != NULL, "cannot read %s", path);
}

/* Run a shell command, given as a printf() format, and wait for it. Fail the
 * test if it takes longer than TIMEOUT_MS or prints a sanitizer's report. */
static inline void run_command(struct command_result *result,
                               const char *format, ...) {
    static char *out, *err;
    char command[MAX_COMMAND];
    char script[MAX_COMMAND + 2 * MAX_PATH];
    va_list args;

    va_start(args, format);
    int len = vsnprintf(command, sizeof command, format, args);
    va_end(args);
    check(len < MAX_COMMAND, "the command is too long: %s", command);
    snprintf(script, sizeof script,
             "exec </dev/null >%s/command.out 2>%s/command.err; %s",
             sandbox.dir, sandbox.dir, command);

    pid_t pid = process_spawn(script);
    check(pid > 0, "cannot fork: %s", strerror(errno));
    int exit_code = process_wait(pid, TIMEOUT_MS);
    if (exit_code < 0)
        kill(-pid, SIGKILL);

    command_read_output(&out, "command.out");
    command_read_output(&err, "command.err");
    check(exit_code >= 0, "timed out: %s\n%s", command, err);
    check(sanitizer_report(err) == NULL, "%s", err);
    *result = (struct command_result){exit_code, out, err};
}

/* Check that a command failed with `exit_code`, printed nothing on standard
 * output, and printed a one-line error that contains `text`. */
static inline void check_command_error(const struct command_result *result,
                                       int exit_code, const char *text) {
    check(result->exit_code == exit_code, "expected exit code %d, got %d: %s",
          exit_code, result->exit_code, result->err);
    check(text_is_one_line(result->err), "expected one line, got \"%s\"",
          result->err);
    check(strstr(result->err, text) != NULL, "expected \"%s\" in: %s", text,
          result->err);
    check(result->out[0] == '\0', "unexpected output: %s", result->out);
}

/* Return true if the binary under test was built with AddressSanitizer, which
 * makes it much slower and larger. */
static inline bool binary_is_sanitized(void) {
    struct command_result grep;

    run_command(&grep, "grep -q __asan_init %s", sandbox.binary);
    return grep.exit_code == 0;
}

#endif
