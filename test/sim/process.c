/*
 * process.c - Processes: their globals, descriptors, clocks and log lines.
 *
 * A process begins with the globals that its machine's copy of the server had
 * when it was loaded. Nobody frees its heap, because a run is short.
 */
#include "sim.h"

#include <dlfcn.h>
#include <link.h>
#include <sys/mman.h>
#include <sys/sendfile.h>

struct machine machines[MACHINES + 2];

static struct globals {
    void *address, *initial;
    size_t size;
} globals[MACHINES];

/* Find the writable segment of our newest copy, which is the last one
 * visited. */
static int find_globals(struct dl_phdr_info *library, size_t size, void *out) {
    struct globals *found = out;

    (void)size;
    if (strncmp(library->dlpi_name, "/proc/", strlen("/proc/")) != 0)
        return 0;
    for (int i = 0; i < library->dlpi_phnum; i++) {
        const ElfW(Phdr) *segment = &library->dlpi_phdr[i];

        if (segment->p_type == PT_LOAD && (segment->p_flags & PF_W)) {
            found->address = (void *)(library->dlpi_addr + segment->p_vaddr);
            found->size = segment->p_memsz;
        }
    }
    return 0;
}

/* dlopen() loads a file only once, so each machine gets a copy in memory. */
void servers_load(const char *path) {
    for (int i = 0; i < MACHINES; i++) {
        int original = open(path, O_RDONLY), copy = memfd_create("server", 0);
        char copy_path[64];

        sendfile(copy, original, NULL, INT32_MAX);
        close(original);
        sprintf(copy_path, "/proc/%d/fd/%d", getpid(), copy);
        void *library = dlopen(copy_path, RTLD_NOW);
        if (library == NULL)
            fail("cannot load %s: %s", path, dlerror());
        machines[i].server = dlsym(library, "server");

        struct globals *g = &globals[i];
        dl_iterate_phdr(find_globals, g);
        g->initial = memcpy(malloc(g->size), g->address, g->size);
    }
}

/* ---- Starting and stopping. A machine's index is the end of its address. */

static void *process_main(void *unused) {
    char name[] = {this_machine->name, '\0'}, host[32], etcd[32];
    char *sync = settings.syncs_always ? "always" : "second";
    char *args[] = {"estoraje", "-name", name,    "-host", host,
                    "-sync",    sync,    "-etcd", etcd,    NULL};

    sprintf(host, "10.0.0.%d", (int)(this_machine - machines));
    sprintf(etcd, "http://10.0.0.%d:2379", MACHINES);
    int arg_count = settings.is_standalone ? 7 : 9;
    args[arg_count] = NULL;
    this_machine->server->main(arg_count, args);
    return unused;
}

void process_start(struct machine *m) {
    const struct globals *g = &globals[m - machines];

    trace("%c starts", m->name);
    memcpy(g->address, g->initial, g->size);
    m->process = (struct process){0};
    m->state = RUNNING;
    m->paused_until = 0;

    /* After a reboot, the clock starts again from zero. */
    m->clock_offset = PICK(random_below(1000) * SECOND, -now);
    fiber_spawn(m, process_main, NULL);
}

/* End a process, if there is one. A machine that loses its power is silent, so
 * the others do not learn that its connections are gone. */
void process_kill(struct machine *m, bool is_silent) {
    if (m->state != RUNNING)
        return;
    for (int fd = 0; fd < COUNT(m->process.fds); fd++)
        if (m->process.fds[fd].socket != NULL)
            socket_close(m->process.fds[fd].socket, is_silent);
    fibers_kill(m);
    m->state = m->is_zombie ? UNUSED : DOWN;
    m->restart_at = MIN(now + random_time(5 * SECOND), settings.faults_until);
}

void sim_sleep(int seconds) {
    sleep_for(seconds * SECOND);
}

int sim_pthread_create(void *(*run)(void *), void *argument) {
    fiber_spawn(this_machine, run, argument);
    return 0;
}

int sim_sigaction(const struct sigaction *action) {
    this_machine->process.on_sigterm = action->sa_handler;
    return 0;
}

static void *deliver_sigterm(void *unused) {
    this_machine->process.on_sigterm(SIGTERM);
    return unused;
}

void process_terminate(struct machine *m) {
    if (m->state == RUNNING && m->process.on_sigterm != NULL)
        fiber_spawn(m, deliver_sigterm, NULL);
}

void sim_exit(int status) {
    trace("%c exits with status %d", this_machine->name, status);
    operator_on_exit(this_machine, status);
    fiber_exit();
}

/* ---- Clocks. Each runs at its own rate, but the time of day is correct. */

int sim_clock_gettime(struct timespec *time) {
    struct machine *m = this_machine;
    int64_t local = now * m->clock_per_mille / 1000;

    local = MAX(local + m->clock_offset * m->clock_per_mille / 1000, 0);
    *time = (struct timespec){local / SECOND, local % SECOND * 1000};

    /* The worst moment for a pause is just after a look at the clock. */
    if (!m->process.is_between_iterations && hiccup(10000)) {
        count("faults: pauses within an iteration");
        m->paused_until =
            MIN(now + random_time(3 * SECOND), settings.faults_until);
        trace("FAULT: %c pauses until %.3f", m->name,
              (double)m->paused_until / SECOND);
        sleep_for(0);
    }
    return 0;
}

time_t sim_time(void) {
    return 1000000000 + now / SECOND;
}

/* ---- Descriptors. */

int descriptor_open(struct file *file, struct socket *socket) {
    struct descriptor *fds = this_machine->process.fds;
    int fd = STDERR_FILENO + 1;

    while (fds[fd].is_open) {
        fd++;
        if (fd == COUNT(this_machine->process.fds))
            fail("%c leaks descriptors", this_machine->name);
    }
    fds[fd] = (struct descriptor){true, file, socket};
    return fd;
}

struct descriptor *descriptor_get(int fd) {
    if (fd < 0 || !this_machine->process.fds[fd].is_open)
        fail("%c uses the closed descriptor %d", this_machine->name, fd);
    return &this_machine->process.fds[fd];
}

int sim_close(int fd) {
    if (fd < 0)
        return -1;
    struct descriptor *descriptor = descriptor_get(fd);
    if (descriptor->socket != NULL)
        socket_close(descriptor->socket, false);
    *descriptor = (struct descriptor){0};
    return 0;
}

/* Besides sockets and pipes, the server reads only /dev/urandom in this way. */
ssize_t sim_read(int fd, void *data, size_t len) {
    const struct descriptor *descriptor = descriptor_get(fd);

    if (descriptor->socket != NULL)
        return socket_read(descriptor->socket, data, len);
    assert(descriptor->file == NULL);
    for (size_t i = 0; i < len; i++)
        ((char *)data)[i] = (char)random_bits();
    return (ssize_t)len;
}

ssize_t sim_write(int fd, const void *data, size_t len) {
    char *words = this_machine->process.last_words;

    if (fd != STDERR_FILENO)
        return socket_write(descriptor_get(fd)->socket, data, len);
    size_t kept_len = MIN(len, sizeof this_machine->process.last_words);
    memcpy(words, data, kept_len);
    words[kept_len - 1] = '\0';
    if (strstr(words, "this node has been decommissioned") != NULL)
        this_machine->process.is_decommissioned = true;
    trace("  %c says: %s", this_machine->name, words);
    return (ssize_t)len;
}
