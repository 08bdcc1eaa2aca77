/*
 * scheduler.h - Simulated time, random numbers, and the state of one run.
 *
 * Everything that acts on its own is an actor: each node, each client and the
 * fault injector. An actor runs one step at a time and says when it wants to
 * run next. The clock then jumps to the earliest of those times, so waiting
 * costs nothing.
 *
 * Every random choice comes from one generator, which the seed initializes.
 * The order of the draws therefore defines the run. Never put two draws in one
 * expression unless C specifies which of them is evaluated first.
 */

#define HOST_COUNT   5
#define CLIENT_COUNT 4
#define KEY_COUNT    3

/* The network connects machines. The hosts, which run the nodes, come first. */
enum { ETCD_MACHINE = HOST_COUNT, CLIENT_MACHINE, MACHINE_COUNT };

/* Times are in microseconds. */
#define MS         UINT64_C(1000)
#define SECOND     (1000 * MS)
#define START_TIME (1000 * SECOND)
#define NEVER      UINT64_MAX

#define ALL_KEYS KEY_COUNT

struct actor {
    uint64_t wake_at;
    void (*step)(unsigned index);
    unsigned index; /* The argument of step(). */
    unsigned machine;
};

/* The indexes in sim.actors. Host i is actor i. */
enum {
    FIRST_CLIENT_ACTOR = HOST_COUNT,
    FAULT_ACTOR = FIRST_CLIENT_ACTOR + CLIENT_COUNT,
    ACTOR_COUNT
};

enum phase {
    PHASE_FAULTS,     /* Clients send requests while faults are injected. */
    PHASE_HEALING,    /* Both have stopped, and the cluster must converge. */
    PHASE_FINAL_READS /* Every key is read from every node. */
};

/* A fault that is injected on its own, before all others; see scripts.h. */
enum script {
    SCRIPT_NONE,
    SCRIPT_POWER_CUT,
    SCRIPT_REPEATED_PAUSES,
    SCRIPT_LOST_ETCD,
    SCRIPT_SMALL_DISKS
};

/* The state of the current run. */
static struct {
    uint64_t seed, random_state;
    enum phase phase;
    enum script script; /* SCRIPT_NONE again once the script has ended. */

    uint64_t now;           /* When the current step began. */
    uint64_t step_duration; /* How long the step has taken so far. */
    struct actor actors[ACTOR_COUNT];
    struct actor *actor; /* The one that is running. */

    /* Parameters that are drawn at the start of the run. */
    uint64_t typical_latency; /* Most packets arrive within this time. */
    bool sync_always;         /* The nodes run with -sync always. */
    bool has_sidecars; /* The nodes run etcd, and ETCD_MACHINE is unused. */
    unsigned partition_count;

    /* Other nodes cannot connect to this host, except to its sidecar. Values
     * from HOST_COUNT up mean that there is no such host. */
    unsigned firewalled_host;

    /* Without -sync always, this is the only host that loses data, so that a
     * majority keeps every acknowledged write. Its disk may also be replaced,
     * cloned or corrupted. */
    unsigned unreliable_host;

    /* Any host may lose power even without -sync always. Such a run may lose
     * acknowledged writes, but its replicas must still agree in the end. */
    bool may_lose_writes;

    /* The clients use TTL and ?wait, and pause long enough for both to matter. */
    bool has_timed_requests;

    /* No two wall clocks differ by more than this, even at different times. */
    uint64_t max_wall_clock_error;

    /* What the faults have done so far. */
    bool has_corrupted_log;
    bool has_cloned_host;
    bool is_rebuilding_host; /* A node is recovering from an empty disk. */

    uint64_t digest; /* See digest_add(). */

    char failure[600];   /* Why the run failed, or an empty string. */
    unsigned failed_key; /* The key that is not linearizable, or ALL_KEYS. */
} sim;

static bool is_tracing;
static bool prints_digests;
static unsigned traced_key = ALL_KEYS; /* The trace omits the other keys. */

/* Return the current time, including the time that this step has taken. */
static uint64_t sim_time(void) {
    return sim.now + sim.step_duration;
}

static uint64_t later_of(uint64_t a, uint64_t b) {
    return a > b ? a : b;
}

/* ---- Random numbers. */

/* Return a number from `low` to `high` inclusive. The generator is Sebastiano
 * Vigna's SplitMix64. */
static uint64_t random_between(uint64_t low, uint64_t high) {
    sim.random_state += UINT64_C(0x9E3779B97F4A7C15);
    uint64_t z = sim.random_state;
    z = (z ^ z >> 30) * UINT64_C(0xBF58476D1CE4E5B9);
    z = (z ^ z >> 27) * UINT64_C(0x94D049BB133111EB);
    return low + (z ^ z >> 31) % (high - low + 1);
}

/* Return a number from 0 to count - 1. */
static unsigned random_index(unsigned count) {
    return (unsigned)random_between(0, count - 1);
}

/* Return true with a probability of 1/n. */
static bool one_in(unsigned n) {
    return random_index(n) == 0;
}

/* ---- Reporting. */

static bool run_has_failed(void) {
    return sim.failure[0] != '\0';
}

/* Fail the run once the current step has ended. The first reason is kept. */
__attribute__((format(printf, 1, 2))) static void run_fail(const char *format,
                                                           ...) {
    va_list args;

    if (run_has_failed())
        return;
    va_start(args, format);
    vsnprintf(sim.failure, sizeof sim.failure, format, args);
    va_end(args);
}

/* Abort if the simulator itself is misused or exceeds one of its limits. */
static void sim_require(bool condition, const char *problem) {
    if (condition)
        return;
    fprintf(stderr, "SEED=%" PRIu64 ": the simulator cannot continue: %s\n",
            sim.seed, problem);
    abort();
}

static double to_seconds(uint64_t duration) {
    return (double)duration / (double)SECOND;
}

/* Print one line of the trace, with the time since the start of the run. */
__attribute__((format(printf, 1, 2))) static void trace(const char *format,
                                                        ...) {
    va_list args;

    if (!is_tracing)
        return;
    fprintf(stderr, "%9.6f  ", to_seconds(sim_time() - START_TIME));
    va_start(args, format);
    vfprintf(stderr, format, args);
    va_end(args);
    fputc('\n', stderr);
}

/* Add a send or a disk write to the run's digest (FNV-1a), together with its
 * time and its target, which is a file descriptor or an offset. */
static void digest_add(uint64_t target, const void *bytes, size_t size) {
    const uint64_t prime = UINT64_C(0x100000001B3);
    uint64_t digest = sim.digest;

    if (!prints_digests)
        return;
    digest = (digest ^ sim_time()) * prime;
    digest = (digest ^ target) * prime;
    for (size_t i = 0; i < size; i++)
        digest = (digest ^ ((const uint8_t *)bytes)[i]) * prime;
    sim.digest = digest;
}

/* ---- Scheduling. */

/* Return the actor that is due first. The lowest index wins a tie. */
static struct actor *scheduler_next_actor(void) {
    struct actor *next = &sim.actors[0];

    for (unsigned i = 1; i < ACTOR_COUNT; i++) {
        if (sim.actors[i].wake_at < next->wake_at)
            next = &sim.actors[i];
    }
    return next;
}

/* Advance the clock to an actor's wake-up time and run one step of it. */
static void scheduler_step(struct actor *actor) {
    sim.now = later_of(actor->wake_at, sim.now);
    sim.step_duration = 0;
    sim.actor = actor;
    actor->step(actor->index);
}
