/*
 * main.c - Do many runs, each in a process of its own, and report on them.
 *
 * Usage: sim SERVER.so, with these variables in the environment:
 *
 *   RUNS=n        Do n runs, with the seeds from FIRST on (default: from 1).
 *   DURATION=n    Do as many runs as fit into n seconds.
 *   SEED=n        Do one run, and print all that happens.
 *   FAILURES=n    Stop after n failures (default: 10).
 *   CLIENTS_ONLY=1  Check only what the clients see.
 */
#include "sim.h"

#include <stdarg.h>
#include <stdatomic.h>
#include <sys/mman.h>
#include <sys/resource.h>
#include <sys/wait.h>

struct settings settings;
bool is_tracing;

static long seed;

/* All processes share this memory. */
static struct counter {
    _Atomic(const char *) name;
    atomic_long total;
} * counters;

#define COUNTERS_MAX 128

void count(const char *name) {
    struct counter *counter = counters;

    for (; counter->name != name; counter++) {
        const char *none = NULL;

        if (counter->name == NULL)
            atomic_compare_exchange_strong(&counter->name, &none, name);
        if (counter->name == name)
            break;
    }
    counter->total++;
}

void print_trace(const char *format, ...) {
    va_list args;

    printf("%7.3f ", (double)now / SECOND);
    va_start(args, format);
    vprintf(format, args);
    va_end(args);
    putchar('\n');
}

void fail(const char *format, ...) {
    va_list args;

    printf("SEED=%ld: ", seed);
    va_start(args, format);
    vprintf(format, args);
    va_end(args);
    putchar('\n');
    _exit(1);
}

/* AddressSanitizer does not understand fibers, so it can watch only the heap:
 * SIM_CHECKS="-fsanitize=address --param=asan-stack=0 --param=asan-globals=0".
 * This replaces the function in which it would complain about our stacks. */
void __asan_handle_no_return(void) {
}

/* ---- One run. */

static void choose_settings(const struct script *script) {
    settings.syncs_always = !one_in(3);
    settings.window = (size_t)PICK(600, 4000, 100000);
    settings.think_time = PICK(500, 1000, 2000) * MS;
    if (script != NULL) {
        settings.node_count = script->node_count;
        settings.network_delay = PICK(300, 3000, 15000);
        settings.sync_delay = PICK(1, 20) * MS;
        return;
    }
    settings.node_count = (int)PICK(1, 2, 3, 3, 3, 3, 3, 4, 4, 5);
    settings.network_delay = PICK(300, 3000, 20000, 60000);
    settings.sync_delay = PICK(1, 20, 150) * MS;
    settings.hiccup_percent = (int)PICK(0, 10, 30, 100);
    settings.faults_until = PICK(8, 12, 20) * SECOND;
    settings.is_standalone = settings.node_count == 1;
    if (settings.is_standalone)
        settings.think_time /= 4;
}

static void *direct(void *unused) {
    const struct script *script = one_in(6) ? script_choose() : NULL;

    choose_settings(script);
    trace("%d nodes, -sync %s", settings.node_count,
          settings.syncs_always ? "always" : "second");
    fiber_spawn(OUTSIDE, operator_restart_nodes, NULL);
    for (int i = 0; i < settings.node_count; i++)
        operator_add_node();
    clients_start();
    if (script != NULL)
        script_run(script);
    else
        faults_run();
    operator_await_convergence();
    clients_finish();
    history_check();
    _exit(0);
    return unused;
}

/* A run that takes seconds of CPU time is in an endless loop. */
static _Noreturn void run(void) {
    setrlimit(RLIMIT_CPU, &(struct rlimit){5, 6});
    random_seed((uint64_t)seed);
    fiber_spawn(OUTSIDE, direct, NULL);
    fiber_exit();
}

/* ---- Many runs. */

static long setting(const char *name, long otherwise) {
    const char *text = getenv(name);
    return text != NULL && text[0] != '\0' ? atol(text) : otherwise;
}

static struct child {
    pid_t pid;
    long seed;
} children[256];

static long passed, failed;

static void start_child(void) {
    struct child *child = children;

    while (child->pid != 0)
        child++;
    *child = (struct child){fork(), seed};
    assert(child->pid >= 0);
    if (child->pid == 0)
        run();
}

static void await_child(void) {
    struct child *child = children;
    int status;
    pid_t pid = wait(&status);

    while (child->pid != pid)
        child++;
    child->pid = 0;
    if (WIFSIGNALED(status))
        printf("SEED=%ld: ended by a signal: %s\n", child->seed,
               strsignal(WTERMSIG(status)));
    if (status == 0)
        passed++;
    else
        failed++;
}

static int compare_names(const void *a, const void *b) {
    const struct counter *left = a, *right = b;
    return strcmp(left->name, right->name);
}

static void print_counters(void) {
    size_t used = 0;

    while (counters[used].name != NULL)
        used++;
    qsort(counters, used, sizeof *counters, compare_names);
    for (size_t i = 0; i < used; i++)
        printf("%10ld %s\n", counters[i].total, counters[i].name);
}

int main(int argc, char **argv) {
    long duration = setting("DURATION", 0);
    long runs = setting("RUNS", duration > 0 ? INT32_MAX : 1000);
    long parallel = MIN(sysconf(_SC_NPROCESSORS_ONLN), COUNT(children));
    time_t deadline = duration > 0 ? time(NULL) + duration : INT64_MAX;

    if (argc != 2)
        fail("usage: sim SERVER.so");
    setvbuf(stdout, NULL, _IOLBF, 0);
    servers_load(argv[1]);
    counters = mmap(NULL, COUNTERS_MAX * sizeof *counters,
                    PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
    checks_only_clients = setting("CLIENTS_ONLY", 0) != 0;
    is_tracing = setting("SEED", 0) != 0;
    seed = setting("SEED", setting("FIRST", 1));
    if (is_tracing)
        runs = 1;

    long started = 0, failures_max = setting("FAILURES", 10);
    while (started < runs && failed < failures_max && time(NULL) < deadline) {
        start_child();
        seed++;
        started++;
        if (started - passed - failed == parallel)
            await_child();
    }
    while (passed + failed < started)
        await_child();
    if (!is_tracing)
        print_counters();
    printf("%ld passed, %ld failed\n", passed, failed);
    return failed > 0;
}
