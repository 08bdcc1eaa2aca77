/*
 * A deterministic simulation of a whole cluster in one process.
 *
 * This program includes the real server and replaces its system calls. The
 * network, the disks, the clocks and etcd are simulated, and a run depends on
 * nothing but its seed, so every failure can be replayed. A run has five parts:
 *
 *   1. Three nodes start and form a cluster. In some runs, the first one has
 *      already stored data as a standalone node. In some, all of them then
 *      lose power, or one of them pauses repeatedly, or etcd loses its majority
 *      and the operator recovers it.
 *   2. Clients send requests while faults are injected: nodes crash, pause,
 *      join and leave, connections break or slow down, and disks fill up or
 *      lose data. Sidecars are killed or lose their directories, and wall clocks
 *      jump.
 *   3. The faults end. The cluster must converge, and every request must end.
 *   4. Every key is read from every node, and the nodes must agree.
 *   5. The history of all requests must be linearizable.
 *
 * In half of the runs, the nodes use an external etcd. In the other half, they
 * start with -initialCluster or -join and run simulated sidecars, so etcd
 * moves from generation to generation as the members change.
 *
 * A run also fails as soon as one of the server's assertions fails, or one of
 * the invariants that are checked after every step of a node.
 *
 * Environment variables:
 *
 *   RUNS=n        Do n runs, with consecutive seeds. The default is 1.
 *   SEED=n        Start with seed n. The default is 1.
 *   TRACE=1       Print every event. Without this, only the first run that
 *                 fails is replayed with a trace.
 *   FAIL_FAST=1   Use one process, and stop at the first run that fails.
 *   NO_INVARIANTS=1
 *                 Skip the safety checks that look inside the nodes.
 *   DIGEST=1      Print a hash of all sends and disk writes of each run. A pure
 *                 refactoring of the server leaves these hashes unchanged.
 */

/* server.h redefines system calls as macros, so the headers that declare those
 * calls must be included first. */
#include <assert.h>
#include <ctype.h>
#include <errno.h>
#include <fcntl.h>
#include <inttypes.h>
#include <netdb.h>
#include <netinet/in.h>
#include <poll.h>
#include <setjmp.h>
#include <signal.h>
#include <stdarg.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/statvfs.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

#include "../../ring.h"
#include "../lib/history.h"

/* The server loops over arrays of these sizes, so small ones are faster. */
#undef RING_PARTITIONS_MAX
#undef RING_MEMBERS_MAX
#define RING_PARTITIONS_MAX 4
#define RING_MEMBERS_MAX    12

/* The parts of the simulator. Each one builds on those above it. */
/* clang-format off */
#include "scheduler.h"  /* Time, random numbers and tracing. */
#include "disk.h"       /* Files that can lose unsynced data. */
#include "etcd.h"       /* Registers with compare-and-swap. */
#include "network.h"    /* File descriptors and TCP connections. */
#include "host.h"       /* A machine and its process. */
#include "sidecar.h"    /* The etcd that a node runs. */
#include "syscalls.h"   /* System calls, built on all of the above. */
#include "server.h"     /* estoraje.c itself. */
#include "clients.h"    /* The workload. */
#include "invariants.h" /* Safety checks and convergence. */
#include "lifecycle.h"  /* Starting, stepping and restarting nodes. */
#include "faults.h"     /* Fault injection. */
#include "scripts.h"    /* Faults that need an otherwise healthy cluster. */
/* clang-format on */

/* ---- One run. */

/* Reset the world and draw the parameters of a run. */
static void run_init(uint64_t seed) {
    memset(&sim, 0, sizeof sim);
    memset(&sim_etcd, 0, sizeof sim_etcd);
    network_heal();
    sim.seed = seed;
    sim.random_state = seed * 1000003;
    sim.now = START_TIME;
    sim.failed_key = ALL_KEYS;

    sim.typical_latency = one_in(4) ? 5 * MS : MS / 2;
    sim.sync_always = one_in(2);
    sim.may_lose_writes = !sim.sync_always && one_in(4);
    sim.firewalled_host = (unsigned)random_between(0, 3 * HOST_COUNT);
    sim.has_sidecars = one_in(2);
    sim.partition_count = 1u << random_between(0, 2);
    sim.unreliable_host = random_index(HOST_COUNT);
    sim.has_timed_requests = one_in(3);
    sim.max_wall_clock_error = one_in(2) ? random_between(0, 3 * SECOND) : 0;

    hosts_init();
    workload_init();
    invariants_init();
    faults_init();
    script_init();
}

/* Run the first node without a cluster for a while, and interrupt it a few
 * times. Its data becomes part of the history that the cluster must honor. */
static void run_standalone(void) {
    enum { MAX_INTERRUPTIONS = 4 };
    struct host *host = &hosts[0];
    bool may_lose_power = sim.sync_always || sim.may_lose_writes;

    host_set_arguments(host, "");
    host_actor(host)->wake_at = sim.now;
    for (unsigned i = random_index(MAX_INTERRUPTIONS); i > 0; i--) {
        run_for(random_between(0, SECOND));
        host_interrupt_soon(host, may_lose_power && one_in(2)
                                      ? INTERRUPT_POWER_FAILURE
                                      : INTERRUPT_KILL);
    }
    run_for(random_between(0, SECOND));
    host_end_process(host, STEP_KILLED);
    host_set_arguments(host, sim.has_sidecars ? FLAGS_FOUND : FLAGS_EXTERNAL);

    /* In an external etcd, an empty node could found the cluster first. */
    if (!sim.has_sidecars)
        run_until_converged();
}

/* Start the cluster. In half of the runs, a node crashes meanwhile. */
static void run_bootstrap(void) {
    if (one_in(5))
        run_standalone();
    for (unsigned i = 0; i < INITIAL_NODE_COUNT; i++) {
        if (host_is_unused(&hosts[i]))
            sim.actors[i].wake_at = sim.now + random_between(0, 300 * MS);
    }
    run_for(random_between(0, SECOND / 2));
    if (one_in(2))
        host_interrupt_soon(&hosts[random_index(INITIAL_NODE_COUNT)],
                            INTERRUPT_KILL);
    run_until_converged();
}

static void run_final_reads(void) {
    sim.phase = PHASE_FINAL_READS;
    while (!run_has_failed() && workload.final_reads_started < FINAL_READ_COUNT)
        run_for(20 * MS);
    run_for(100 * MS);
}

static void run_check_history(void) {
    struct history *history = workload.history;

    if (run_has_failed() || sim.may_lose_writes)
        return;
    const char *error = history_check(history);
    if (error != NULL) {
        run_fail("%s", error);
        sim.failed_key = history_at(history, history->error_index)->key;
    }
}

static void run_free(void) {
    for (unsigned i = 0; i < HOST_COUNT; i++)
        host_release_resources(&hosts[i], STEP_KILLED);
    for (unsigned i = 0; i < handle_end; i++) {
        if (handles[i].kind != HANDLE_FREE)
            handle_abandon(&handles[i]);
    }
    handle_end = 0;
    history_free(workload.history);
}

/* Do one run. Return true if it passed; otherwise print the reason. */
static bool run_seed(uint64_t seed) {
    run_init(seed);
    run_bootstrap();
    script_run();
    faults_start();
    run_for(random_between(SECOND, 5 * SECOND));
    if (!run_has_failed())
        faults_stop();
    run_until_converged();
    run_final_reads();
    run_check_history();

    bool passed = !run_has_failed();
    if (!passed)
        fprintf(stderr, "SEED=%" PRIu64 ": %s\n", seed, sim.failure);
    if (prints_digests) {
        printf("%" PRIu64 " %016" PRIx64 "\n", seed,
               sim.digest ^ sim.random_state);
        fflush(stdout);
    }
    run_free();
    return passed;
}

/* ---- Many runs. */

/* Repeat the run that has just failed, with a trace. If the failure concerns
 * one key, trace that key's partition and omit requests for other keys. */
static void replay_failed_run(void) {
    is_tracing = true;
    traced_key = sim.failed_key;
    run_seed(sim.seed);
    is_tracing = false;
}

/* Run every `stride`th seed in [first, end), and return how many failed. */
static uint64_t run_seeds(uint64_t first, uint64_t end, uint64_t stride) {
    uint64_t failures = 0;

    for (uint64_t seed = first; seed < end; seed += stride) {
        bool passed = run_seed(seed);

        if (passed)
            continue;
        failures++;
        if (failures == 1 && !is_tracing)
            replay_failed_run();
        if (getenv("FAIL_FAST") != NULL)
            exit(EXIT_FAILURE);
    }
    return failures;
}

/* Like run_seeds(), but let a child process run every other seed. */
static uint64_t run_seeds_in_parallel(uint64_t first, uint64_t end) {
    enum { MAX_EXIT_CODE = 255 };
    int status = 0;

    pid_t child = fork();
    if (child < 0)
        return run_seeds(first, end, 1);
    if (child == 0) {
        uint64_t failures = run_seeds(first + 1, end, 2);

        exit(failures < MAX_EXIT_CODE ? (int)failures : MAX_EXIT_CODE);
    }
    uint64_t failures = run_seeds(first, end, 2);
    waitpid(child, &status, 0);
    if (!WIFEXITED(status)) /* It crashed, so none of its runs count. */
        return failures + (end - first) / 2;
    return failures + (uint64_t)WEXITSTATUS(status);
}

static uint64_t getenv_number(const char *name, uint64_t fallback) {
    const char *text = getenv(name);

    return text != NULL ? strtoull(text, NULL, 10) : fallback;
}

static void handle_crash(int signal_number) {
    (void)signal_number;
    sim_require(false, "it has crashed; repeat this run with sim-asan");
}

/* Have a crash name its seed, unless a sanitizer is there to report it. The
 * parentheses bypass the macro in server.h. */
static void report_crashes(void) {
    struct sigaction action;

    (sigaction)(SIGSEGV, NULL, &action);
    if (action.sa_handler == SIG_DFL)
        (signal)(SIGSEGV, handle_crash);
}

int main(void) {
    uint64_t first = getenv_number("SEED", 1);
    uint64_t count = getenv_number("RUNS", 1);

    report_crashes();
    is_tracing = getenv("TRACE") != NULL;
    prints_digests = getenv("DIGEST") != NULL;
    invariants_are_enabled = getenv("NO_INVARIANTS") == NULL;
    bool is_serial = count == 1 || is_tracing || getenv("FAIL_FAST") != NULL;
    uint64_t failures = is_serial ? run_seeds(first, first + count, 1)
                                  : run_seeds_in_parallel(first, first + count);
    printf("%" PRIu64 " passed, %" PRIu64 " failed\n", count - failures,
           failures);
    return failures > 0 ? EXIT_FAILURE : EXIT_SUCCESS;
}
