/*
 * main.c - Do many runs, each in a process of its own, and report on them.
 *
 * Usage: sim SERVER.so, with these variables in the environment:
 *
 *   RUNS=n          Do n runs, with the seeds from FIRST on (default: from 1).
 *   DURATION=n      Do as many runs as fit into n seconds.
 *   SEED=n          Do one run, and print all that happens.
 *   FAILURES=n      Stop after n failures (default: 10).
 *   STORY=file      Tell a story instead; see story.c.
 */
#include "sim.h"

#include <stdatomic.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/resource.h>
#include <sys/wait.h>

struct settings settings;
long seed;
bool is_tracing;
struct fiber *director;

/* ---- One run. */

void cluster_start(void) {
    trace("%d nodes, -sync %s", settings.node_count,
          settings.syncs_always ? "always" : "second");
    fiber_spawn(OUTSIDE, operator_restart_nodes, NULL);
    for (int i = 0; i < settings.node_count; i++)
        operator_add_node();
    clients_start();
}

/* An overload, a script and the random faults each choose the remaining
 * settings, start the cluster, and return when they have done their harm. */
static void *direct(void *unused) {
    settings.syncs_always = !one_in(3);
    settings.window = (size_t)PICK(600, 4000, 100000);
    settings.think_time = PICK(500, 1000, 2000) * MS;
    if (one_in(12))
        overload_run();
    else if (one_in(6))
        script_run();
    else
        faults_run();
    operator_await_convergence();
    clients_finish();
    history_check();
    _exit(0);
    return unused;
}

/* Do the run of `seed` in a new process, and return true if it has passed. A
 * run that takes seconds of CPU time is in an endless loop. */
static bool run(void) {
    int status = -1;

    if (fork() == 0) {
        setrlimit(RLIMIT_CPU, &(struct rlimit){5, 6});
        random_state = (uint64_t)seed * 0x2545f4914f6cdd1d;
        director = fiber_spawn(OUTSIDE, direct, NULL);
        fibers_run();
    }
    wait(&status);
    if (status != 0 && WEXITSTATUS(status) != CHECK_FAILED)
        print_line("SEED=%ld: crashed with wait status %d", seed, status);
    return status == 0;
}

/* AddressSanitizer does not understand fibers, so it can watch only the heap:
 * SIM_CHECKS="-fsanitize=address --param=asan-stack=0 --param=asan-globals=0".
 * This replaces the function in which it would complain about our stacks. */
void __asan_handle_no_return(void) {
}

/* ---- Many runs. */

/* All processes share this memory. */
static struct totals {
    _Atomic long started, passed, failed;
    struct counter {
        const char *_Atomic name, *group;
        _Atomic long total;
    } counters[128];
} * totals;

/* Count an event, so that the report shows what the runs have covered. The name
 * is a string literal. Another process may be claiming the same counter. */
void count(const char *group, const char *name) {
    struct counter *c = totals->counters;

    while (c->name != name) {
        if (c->name != NULL)
            c++;
        else
            atomic_compare_exchange_strong(&c->name, &(const char *){0}, name);
    }
    c->group = group;
    c->total++;
}

static long setting(const char *name, long otherwise) {
    const char *text = getenv(name);
    return text != NULL && text[0] != '\0' ? atol(text) : otherwise;
}

/* Take seeds until there have been enough. Each processor has such a worker. */
static _Noreturn void work(void) {
    long duration = setting("DURATION", 0), began_at = time(NULL);
    long runs = setting("RUNS", duration > 0 ? INT32_MAX : 1000);

    prctl(PR_SET_PDEATHSIG, SIGKILL);
    while (totals->failed < setting("FAILURES", 10)) {
        long index = totals->started++;
        bool is_late = duration > 0 && time(NULL) >= began_at + duration;

        if (index >= runs || is_late)
            break;
        seed = setting("FIRST", 1) + index;
        if (run())
            totals->passed++;
        else
            totals->failed++;
    }
    _exit(0);
}

int main(int argc, char **argv) {
    if (argc != 2)
        fail("usage: sim SERVER.so");
    setvbuf(stdout, NULL, _IOLBF, 0);
    FOR_EACH_MACHINE (m)
        server_load(m, argv[1]);
    totals = mmap(NULL, sizeof *totals, PROT_READ | PROT_WRITE,
                  MAP_SHARED | MAP_ANONYMOUS, -1, 0);
    if (getenv("STORY") != NULL)
        story_main(getenv("STORY"), setting("HAS_BUG", 0) != 0);
    seed = setting("SEED", 0);
    is_tracing = seed != 0;
    if (is_tracing)
        return !run();

    for (long i = sysconf(_SC_NPROCESSORS_ONLN); i > 0; i--)
        if (fork() == 0)
            work();
    while (wait(NULL) > 0)
        continue;
    FILE *sorted = popen("sort -k 2", "w");
    for (struct counter *c = totals->counters; c->name != NULL; c++)
        fprintf(sorted, "%10ld %s: %s\n", c->total, c->group, c->name);
    pclose(sorted);
    print_line("%ld passed, %ld failed", totals->passed, totals->failed);
    return totals->failed > 0 || totals->passed == 0;
}
