/* Starting, finding and waiting for processes. */

#ifndef TEST_PROCESS_H
#define TEST_PROCESS_H

#include <dirent.h>
#include <signal.h>
#include <sys/wait.h>

#include "util.h"

enum {
    MAX_COMMAND = 4096,      /* The longest shell command. */
    MAX_INHERITED_FD = 1024, /* A child closes the descriptors below this. */

    /* Exit codes, as the shell reports them. */
    EXIT_CANNOT_EXECUTE = 127,
    EXIT_SIGNAL_BASE = 128
};

/* Start a shell command in a process group of its own. Return its pid, or -1 if
 * fork() fails. */
static inline pid_t process_spawn(const char *command) {
    pid_t pid = fork();

    if (pid != 0)
        return pid;
    setpgid(0, 0);
    for (int fd = STDERR_FILENO + 1; fd < MAX_INHERITED_FD; fd++)
        close(fd);
    signal(SIGPIPE, SIG_DFL);
    execl("/bin/sh", "sh", "-c", command, (char *)NULL);
    _exit(EXIT_CANNOT_EXECUTE);
}

/* Wait for a child to exit. Return its exit code, or EXIT_SIGNAL_BASE plus the
 * signal that killed it, or -1 if it is still running after `timeout_ms`. */
static inline int process_wait(pid_t pid, long timeout_ms) {
    long deadline = now_ms() + timeout_ms;
    int status = 0;

    while (waitpid(pid, &status, WNOHANG) == 0) {
        if (now_ms() >= deadline)
            return -1;
        sleep_ms(1);
    }
    if (WIFEXITED(status))
        return WEXITSTATUS(status);
    return EXIT_SIGNAL_BASE + WTERMSIG(status);
}

static inline bool process_command_contains(pid_t pid, const char *text) {
    char path[MAX_PATH];
    size_t len;

    snprintf(path, sizeof path, "/proc/%d/cmdline", (int)pid);
    char *command = file_read(path, &len);
    if (command == NULL)
        return false;

    /* The kernel separates the arguments with NULs. */
    for (size_t i = 0; i < len; i++) {
        if (command[i] == '\0')
            command[i] = ' ';
    }
    bool is_found = strstr(command, text) != NULL;
    free(command);
    return is_found;
}

/* Find up to `max` processes whose command lines contain `text`. Store their
 * ids in `pids` and return how many there are. */
static inline size_t processes_find(const char *text, pid_t *pids, size_t max) {
    DIR *proc = opendir("/proc");
    size_t count = 0;

    if (proc == NULL)
        return 0;
    while (count < max) {
        struct dirent *entry = readdir(proc);
        if (entry == NULL)
            break;
        pid_t pid = (pid_t)strtol(entry->d_name, NULL, 10);
        if (pid > 0 && process_command_contains(pid, text))
            pids[count++] = pid;
    }
    closedir(proc);
    return count;
}

#endif
