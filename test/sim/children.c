/*
 * children.c - Run a part of the simulation in a process of its own.
 *
 * The server's code runs in that process too, and may end it in any way. So a
 * child has passed only if it says that it has come to its end.
 */
#include "sim.h"

#include <err.h>
#include <sys/mman.h>
#include <sys/wait.h>

static pid_t *passed_child; /* The last one. All processes share this. */

/* Return memory that is all zero, and that we share with our children. */
void *shared_memory(size_t bytes) {
    void *memory = mmap(nullptr, bytes, PROT_READ | PROT_WRITE,
                        MAP_SHARED | MAP_ANONYMOUS, -1, 0);

    if (memory == MAP_FAILED)
        err(1, "cannot get shared memory");
    return memory;
}

/* Start a child. Return true in the child, and false in its parent. */
bool child_begin(void) {
    if (passed_child == nullptr)
        passed_child = shared_memory(sizeof *passed_child);
    *passed_child = 0;
    signal(SIGCHLD, SIG_DFL); /* Our parent may have had us ignore it. */

    pid_t child = fork();
    if (child < 0)
        err(1, "cannot start a process");
    return child == 0;
}

void child_pass(void) {
    *passed_child = getpid();
    _exit(0);
}

enum outcome child_await(void) {
    int status;
    pid_t child = (pid_t)TEMP_FAILURE_RETRY(wait(&status));

    if (child < 0)
        err(1, "cannot wait for a process");
    if (child == *passed_child)
        return PASSED;

    bool has_failed = WIFEXITED(status) && WEXITSTATUS(status) == CHECK_FAILED;
    return has_failed ? WENT_WRONG : ENDED_EARLY;
}
