/*
 * main.c - Do many runs, each in a process of its own, and report on them.
 *
 * Usage: sim SERVER.so, with these variables in the environment:
 *
 *   RUNS=n          Do n runs, with the seeds from FIRST on (default: from 1).
 *   DURATION=n      Do as many runs as fit into n seconds.
 *   SEED=n          Do one run, and print all that happens. If it fails on a
 *                   key, print the requests and messages about that key.
 *   FAILURES=n      Stop after n failures (default: 10).
 *   DIGESTS=1       Print a digest of each run; see compare.sh.
 *   STORY=file      Tell a story instead; see story.c.
 *   SEARCH=n        Search for a counterexample instead, for n seconds, and
 *                   shrink it for as long. TRIAL=file tries only that story.
 *                   TRIES=n tries n random ones, however long that takes.
 *                   STAGE=n has only the faults of that stage of the lab.
 */
#include "sim.h"

#include <err.h>
#include <sys/resource.h>

struct settings settings;
struct tuning tuning = {.watched_key = NO_KEY};
long seed;
bool is_tracing;

/* ---- One run. */

/* Choose the settings that do not depend on the cluster. */
static void choose_settings(bool is_calm) {
    settings.syncs_always = !one_in(5);
    settings.network_delay = PICK(1, 3, is_calm ? 5 : 30) * MS;
    settings.sync_delay = PICK(1, 10, is_calm ? 20 : 200) * MS;
    settings.think_time = PICK(1, 3, 8) * SECOND;
    settings.hiccup_percent = (int)PICK(0, 10, 100);
    settings.dials_ahead = one_in(2);
    tuning.walk_interval = (uint64_t)PICK(300 * MS, SECOND, 5 * SECOND);
    tuning.walk_bytes = (uint64_t)PICK(200, 5000);
    tuning.garbage_bytes = (uint64_t)PICK(0, 500, 5000);
    tuning.slice_bytes = (uint64_t)PICK(1, 200, 5000);
    tuning.page_bytes = (uint64_t)PICK(1, 60, 100, 5000);
    tuning.journal_bytes = (uint64_t)PICK(2048, 4096, 16384);
    tuning.checkpoint_interval = (uint64_t)PICK(MS, 300 * MS, 10 * SECOND);
    tuning.places_at_random = one_in(4);

    /* A calm run promises its clients that they need not wait. */
    tuning.memory_bytes =
        is_calm ? PLENTY : (uint64_t)PICK(PLENTY, PLENTY, 800, 2000);
    tuning.fetch_bytes = is_calm ? PLENTY : (uint64_t)PICK(PLENTY, 1, 1000);

    int max_skew = (int)PICK(0, 1, 25);
    FOR_EACH_MACHINE(m)
        m->skew = (random_below(2000 * max_skew + 1) - 1000 * max_skew) * MS;
}

/* This fiber directs a run. A check that fails ends the process. */
static void *direct(void *) {
    bool is_calm = one_in(4);

    choose_settings(is_calm);
    operator_start_cluster((int)PICK(is_calm ? 3 : 2, 3, 3, 3, 3, 4, 4, 5));
    if (is_calm || !one_in(8)) {
        operator_settle();
        if (!is_calm && one_in(2))
            faults_open();
    }
    if (is_calm)
        settings.victim = random_running_machine()->name;
    settings.faults_until = now + PICK(5, 12, 25) * SECOND;
    trace("-sync %s, and the victim is %c",
          settings.syncs_always ? "always" : "second",
          MAX(settings.victim, '-'));

    clients_start();
    faults_run();
    clients_await();
    history_check();

    /* A request whose client has given up may still be on its way. Meanwhile,
     * half of the runs let a grace period pass before slow compactions end. No
     * further compaction may then wipe out what those have written. */
    sleep_for(settings.faults_until + 3 * SECOND - now);
    if (one_in(2)) {
        leaped_time += 400 * SECOND;
        tuning.garbage_bytes = 1 << 20;
    }
    sleep_for(3 * SECOND);

    /* A restart shows what the logs really hold. If all nodes restart, old
     * tombstones in their logs may hide a mistake. */
    int restart_percent = (int)PICK(0, 40, 100);
    FOR_EACH_MACHINE(m)
        if (random_below(100) < restart_percent)
            process_kill(m, false);
    operator_settle();
    if (one_in(10))
        faults_damage_idle_log();
    operator_check_scrubbing();
    operator_check_records();
    child_pass();
}

/* Do the run of `seed` in a new process, and return true if it has passed. A
 * run that takes seconds of CPU time is in an endless loop. */
static bool run(void) {
    if (child_begin()) {
        setrlimit(RLIMIT_CPU, &(struct rlimit){10, 11});
        random_state = (uint64_t)seed * 0x2545f4914f6cdd1d;
        fiber_spawn(OUTSIDE, direct, nullptr);
        fibers_run();
    }

    enum outcome outcome = child_await();
    if (outcome == ENDED_EARLY)
        print_line("SEED=%ld: crashed, or ran out of time", seed);
    return outcome == PASSED;
}

/* Do the run of `seed` twice: silently, to learn which key fails, and then with
 * a trace. Return true if it has passed. */
static bool run_with_trace(void) {
    int output = dup(STDOUT_FILENO);

    *culprit = (struct culprit){.key = NO_KEY};
    close(STDOUT_FILENO);
    run();
    if (dup2(output, STDOUT_FILENO) < 0)
        err(1, "cannot get the output back");
    tuning.watched_key = culprit->key;
    is_tracing = true;
    return run();
}

/* AddressSanitizer does not understand fibers, so it can watch only the heap:
 * SIM_CHECKS="-fsanitize=address --param=asan-stack=0 --param=asan-globals=0".
 * This replaces the function in which it would complain about our stacks. */
void __asan_handle_no_return(void) {
}

/* ---- Many runs. */

/* The runs share this memory with us. */
static struct counter {
    const char *name;
    long total;
} *counters;

constexpr int COUNTERS_MAX = 100;

/* Count an event, so that the report shows what the runs have covered. */
void count_if(bool has_happened, const char *name) {
    struct counter *c = counters;

    if (!has_happened)
        return;
    while (c->name != nullptr && !is(c->name, name))
        c++;
    assert(c < counters + COUNTERS_MAX - 1);
    c->name = name;
    c->total++;
}

static long setting(const char *name, long otherwise) {
    const char *text = getenv(name);
    return text != nullptr && text[0] != '\0' ? strtol(text, nullptr, 10)
                                              : otherwise;
}

int main(int argc, char **argv) {
    long duration = setting("DURATION", 0), began_at = time(nullptr);
    long runs = setting("RUNS", duration > 0 ? INT32_MAX : 1000);
    long passed = 0, failed = 0;
    bool has_digests = setting("DIGESTS", 0) != 0;

    if (argc != 2)
        errx(2, "usage: sim SERVER.so");
    setvbuf(stdout, nullptr, _IOLBF, 0);
    setenv("SERVER", argv[1], 1); /* For crash_place(). */
    FOR_EACH_MACHINE(m)
        server_load(m, argv[1]);
    counters = shared_memory(COUNTERS_MAX * sizeof *counters);
    culprit = shared_memory(sizeof *culprit);
    if (getenv("SEARCH") != nullptr)
        story_search((struct search){setting("SEARCH", 0), getenv("TRIAL"),
                                     setting("TRIES", 0), setting("STAGE", 5),
                                     setting("FIRST", 0)});
    if (getenv("STORY") != nullptr)
        story_main(getenv("STORY"), setting("HAS_BUG", 0) != 0);
    seed = setting("SEED", 0);
    if (seed != 0)
        return !run_with_trace();

    for (seed = setting("FIRST", 1); passed + failed < runs; seed++) {
        bool is_late = duration > 0 && time(nullptr) >= began_at + duration;

        if (is_late || failed >= setting("FAILURES", 10))
            break;
        if (has_digests)
            digest_begin();
        if (run())
            passed++;
        else
            failed++;
        if (has_digests)
            digest_print();
    }

    /* The counts would push the report of a failure off the screen. */
    FILE *sorted = popen("sort -k 2", "w");
    if (sorted == nullptr)
        err(1, "cannot start sort");
    for (struct counter *c = counters; c->name != nullptr && failed == 0; c++)
        fprintf(sorted, "%10ld %s\n", c->total, c->name);
    pclose(sorted);
    if (failed > 0)
        print_line("To see the faults and messages of a run: make sim SEED=n");
    print_line("%ld passed, %ld failed", passed, failed);
    return failed > 0 || passed == 0;
}
