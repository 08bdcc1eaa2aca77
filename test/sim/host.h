/*
 * host.h - A simulated machine and the server process that runs on it.
 *
 * All nodes share the simulator's stack. A step of a node calls into the server
 * and normally returns after one iteration of its event loop. If the process
 * blocks, exits or is killed in the middle of a step, step_abort() unwinds the
 * stack with longjmp().
 */

/* How a step of a node ends. */
enum step_result {
    STEP_COMPLETED,
    STEP_BLOCKED, /* It waits in poll(). */
    STEP_EXITED,
    STEP_ASSERTION_FAILED,
    STEP_KILLED,
    STEP_LOST_POWER
};

/* A fault that strikes a process at one of its system calls. */
enum interruption { INTERRUPT_KILL, INTERRUPT_POWER_FAILURE, INTERRUPT_PAUSE };

/* The header of every allocation that the server makes. The allocations of a
 * process form a list, so that they can be freed when the process dies. */
struct allocation {
    _Alignas(max_align_t) struct allocation *next;
    struct allocation **link; /* The pointer that points to this allocation. */
};

/* The etcd that a node runs as its child process; see sidecar.h. */
struct sim_sidecar {
    struct handle *lifeline; /* NULL unless the sidecar is running. */
    uint64_t listens_at;     /* When the sidecar has finished starting. */
    uint64_t generation;
    unsigned member_count;
    char directory[DISK_NAME_SIZE];
};

/* The state that is reset when the process ends. */
struct sim_process {
    struct node *node; /* NULL until the server has started. */
    struct allocation *allocations;
    struct sim_sidecar sidecar;
    uint64_t busy_until;    /* The end of its latest step. */
    uint64_t polling_since; /* 0 unless it is blocked in poll(). */
    uint64_t job_done_at;   /* 0 unless a worker thread is running a job. */
    bool is_in_worker;      /* The running code belongs to a worker thread. */
    bool is_stopping;       /* It has received SIGTERM. */

    unsigned calls_until_interruption; /* 0 if none is scheduled. */
    enum interruption interruption;
    uint64_t pause_duration;

    /* If this is set, it replaces the disk's contents when the process ends. */
    const struct sim_disk *replacement_disk;

    uint64_t checked_view_number;              /* See check_adopted_view(). */
    bool was_non_replica[RING_PARTITIONS_MAX]; /* After the previous step. */
};

struct host {
    unsigned index;
    char name[4];
    char command_line[300], *argv[16];
    uint64_t clock_offset;     /* The monotonic clocks of the hosts differ. */
    uint64_t wall_clock_error; /* How far its time of day is ahead. */

    struct sim_process process;
    int exit_code;
    char last_log_line[400];
    bool may_be_removed; /* The cluster may have removed this node. */

    /* Disk faults. */
    bool next_sync_fails;
    uint64_t disk_stalled_until, disk_full_until, disk_nearly_full_until;
    size_t freed_bytes; /* The space that is available while it is full. */
    bool has_corrupt_log;
    bool must_salvage; /* The operator runs -salvage before the next start. */

    /* What any process on this host has done; see host_record_syncs(). */
    uint64_t max_synced_versions[RING_PARTITIONS_MAX];
    bool has_had_overdue_sync;

    char traced_state[200]; /* See host_trace_state(). */

    /* These are large and come last, so that a new run need not clear them. */
    struct sim_disk disk, backup;
};

static struct host hosts[HOST_COUNT];
static struct host
    *current_host; /* NULL unless the server's code is running. */

/* While this is set, the server's code runs on behalf of an invariant check. It
 * may read the clock, but that must not alter the run. */
static bool is_inspecting;

static jmp_buf step_start;
static enum step_result step_result;

/* Return the name of a host's machine or of the clients' machine. */
static const char *machine_name(unsigned machine) {
    return machine < HOST_COUNT ? hosts[machine].name : "a client";
}

/* Host n is named "hn". */
static const struct host *host_by_name(const char *name) {
    return &hosts[name[1] - '0'];
}

static struct actor *host_actor(const struct host *host) {
    return &sim.actors[host->index];
}

static bool host_is_running(const struct host *host) {
    return host->process.node != NULL;
}

/* Return true if the host has no node and is not about to start one. */
static bool host_is_unused(const struct host *host) {
    return host_actor(host)->wake_at == NEVER;
}

static bool host_disk_is_full(const struct host *host) {
    return sim.now < host->disk_full_until;
}

/* Leave the server's code and return to host_call(). */
static _Noreturn void step_abort(enum step_result result) {
    step_result = result;
    longjmp(step_start, 1);
}

/* Count a system call of the running process, and deliver the interruption that
 * is scheduled for that call, if there is one. */
static void interruption_point(void) {
    if (current_host == NULL)
        return;
    struct sim_process *process = &current_host->process;
    if (process->calls_until_interruption == 0)
        return;
    process->calls_until_interruption--;
    if (process->calls_until_interruption > 0)
        return;

    switch (process->interruption) {
    case INTERRUPT_KILL:
        step_abort(STEP_KILLED);
    case INTERRUPT_POWER_FAILURE:
        step_abort(STEP_LOST_POWER);
    case INTERRUPT_PAUSE:
        trace("fault: %s is paused for %.3f s", current_host->name,
              to_seconds(process->pause_duration));
        sim.step_duration += process->pause_duration;
        break;
    }
}

/* Remove an allocation from its list and return its header. `memory` is the
 * pointer that the server received, or NULL. */
static struct allocation *allocation_unlink(void *memory) {
    if (memory == NULL)
        return NULL;
    struct allocation *allocation = (struct allocation *)memory - 1;
    *allocation->link = allocation->next;
    if (allocation->next != NULL)
        allocation->next->link = allocation->link;
    return allocation;
}

/* Add an allocation to the running process and return the usable memory. */
static void *allocation_link(struct allocation *allocation) {
    struct allocation **list = &current_host->process.allocations;

    allocation->next = *list;
    allocation->link = list;
    if (allocation->next != NULL)
        allocation->next->link = &allocation->next;
    *list = allocation;
    return allocation + 1;
}
