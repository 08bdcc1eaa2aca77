/*
 * The sandbox is a temporary directory that holds every file of one test
 * program.
 *
 * A test program may crash or be killed, so it cannot be trusted to clean up.
 * It forks a cleaner process, which waits for the program to exit, kills the
 * processes that it left behind and removes the directory. The cleaner finds
 * those processes by the directory's name in their command lines. That is why
 * tests start estoraje through a symbolic link inside the sandbox.
 */

#ifndef TEST_SANDBOX_H
#define TEST_SANDBOX_H

#include <sys/statvfs.h>

#include "process.h"
#include "util.h"

static struct sandbox {
    char dir[MAX_PATH / 2];
    char binary[MAX_PATH]; /* The link to the estoraje binary under test. */
    uint64_t random;       /* A state for random_next(), new in every run. */
    pid_t cleaner_pid;
    int cleaner_fd; /* The cleaner starts its work when this pipe is closed. */
} sandbox;

/* Kill every process that has the sandbox in its command line. A process may be
 * forking while we scan, so continue until two scans in a row find nothing. */
static inline void sandbox_kill_processes(void) {
    enum { MAX_SCANS = 100, MAX_PIDS = 64, SCAN_INTERVAL_MS = 20 };
    int empty_scans = 0;

    for (int scan = 0; scan < MAX_SCANS && empty_scans < 2; scan++) {
        pid_t pids[MAX_PIDS];
        size_t count = processes_find(sandbox.dir, pids, MAX_PIDS);

        for (size_t i = 0; i < count; i++)
            kill(pids[i], SIGKILL);
        empty_scans = count == 0 ? empty_scans + 1 : 0;
        sleep_ms(SCAN_INTERVAL_MS);
    }
}

static inline void sandbox_cleaner_main(int fd) {
    char byte;

    /* Leave the program's process group, so that Ctrl-C does not reach us. */
    setpgid(0, 0);
    while (read(fd, &byte, 1) > 0)
        continue;
    sandbox_kill_processes();
    if (getenv("KEEP") == NULL)
        execlp("rm", "rm", "-rf", "--", sandbox.dir, (char *)NULL);
    _exit(0);
}

/* On a normal exit, wait until the cleaner has finished. */
static inline void sandbox_destroy(void) {
    if (getenv("KEEP") != NULL)
        fprintf(stderr, "The files are kept in %s\n", sandbox.dir);
    close(sandbox.cleaner_fd);
    waitpid(sandbox.cleaner_pid, NULL, 0);
}

/* Exit with a message about errno if a system call returned an error. */
static inline void sandbox_exit_on_error(int result, const char *subject) {
    if (result >= 0)
        return;
    fprintf(stderr, "cannot set up the tests: %s: %s\n", subject,
            strerror(errno));
    exit(1);
}

static inline void sandbox_start_cleaner(void) {
    int ends[2];

    sandbox_exit_on_error(pipe(ends), "pipe");
    sandbox.cleaner_pid = fork();
    sandbox_exit_on_error(sandbox.cleaner_pid, "fork");
    if (sandbox.cleaner_pid == 0) {
        close(ends[1]);
        sandbox_cleaner_main(ends[0]);
    }
    close(ends[0]);
    sandbox.cleaner_fd = ends[1];
    atexit(sandbox_destroy);
}

/* Create a link named `name` in the sandbox to the existing file `target`, and
 * store the link's path in `link`, which has room for MAX_PATH bytes. */
static inline void sandbox_link(char *link, const char *name,
                                const char *target) {
    char cwd[MAX_PATH];
    char absolute[2 * MAX_PATH];

    sandbox_exit_on_error(access(target, F_OK), target);
    if (target[0] != '/') {
        if (getcwd(cwd, sizeof cwd) == NULL)
            sandbox_exit_on_error(-1, "getcwd");
        snprintf(absolute, sizeof absolute, "%s/%s", cwd, target);
        target = absolute;
    }
    snprintf(link, MAX_PATH, "%s/%s", sandbox.dir, name);
    sandbox_exit_on_error(symlink(target, link), link);
}

static inline void sandbox_create(void) {
    const char *parent = getenv("TMPDIR");
    const char *binary = getenv("ESTORAJE");

    if (parent == NULL || parent[0] != '/')
        parent = "/tmp";
    if (binary == NULL)
        binary = "./estoraje";
    snprintf(sandbox.dir, sizeof sandbox.dir, "%s/estoraje-test-XXXXXX",
             parent);
    if (mkdtemp(sandbox.dir) == NULL)
        sandbox_exit_on_error(-1, sandbox.dir);
    sandbox_start_cleaner();
    sandbox_link(sandbox.binary, "estoraje", binary);
    sandbox.random = (uint64_t)time(NULL) << 32 | (uint64_t)getpid();
}

/* Put the sandbox in memory if `gigabytes` are free there and TMPDIR is not
 * set. etcd syncs every reconfiguration, which can take seconds on a busy disk
 * and would distort tests that measure time. Call this before
 * harness_init(). */
static inline void sandbox_prefer_memory(size_t gigabytes) {
    struct statvfs shm;

    if (statvfs("/dev/shm", &shm) < 0)
        return;
    uint64_t free_bytes = (uint64_t)shm.f_bavail * shm.f_frsize;
    if (free_bytes > (uint64_t)gigabytes << 30)
        setenv("TMPDIR", "/dev/shm", 0);
}

#endif
