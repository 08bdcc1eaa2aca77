/*
 * syscalls.h - The operating system, as the server sees it.
 *
 * Each sys_ function replaces the library function of the same name, and
 * implements only as much of it as the server uses. server.h installs them.
 */

/* Set errno and return -1, as a failed system call does. */
static int sys_error(int error) {
    errno = error;
    return -1;
}

/* Stand in for a call that has no effect in the simulation. */
static int sys_ignore(int unused, ...) {
    (void)unused;
    return 0;
}

/* ---- Processes, memory and time. */

static _Noreturn void sys_exit(int code) {
    current_host->exit_code = code;
    step_abort(STEP_EXITED);
}

/* In glibc, a failed assert() calls this function. Overriding it makes the run
 * fail, with its seed. With other C libraries the whole program aborts. */
#ifdef __GLIBC__
_Noreturn void __assert_fail(const char *expression, const char *file,
                             unsigned line, const char *function) {
    (void)file;
    sim_require(current_host != NULL, expression);
    run_fail("assertion failed on %s in %s(), line %u: %s", current_host->name,
             function, line, expression);
    step_abort(STEP_ASSERTION_FAILED);
}
#endif

/* Start a shell, and return its process id. The server has two scripts. One
 * takes etcd's settings and runs etcd until its input is closed. The other
 * takes the name of an etcd directory and deletes the older directories. */
static pid_t sys_start_shell(const char *argument, int input_fd) {
    enum { SHELL_PID = 2 };

    interruption_point();
    if (input_fd == STDIN_FILENO)
        sidecar_delete_old_directories(&current_host->disk, argument);
    else
        sidecar_launch(current_host, argument, handle_from_fd(input_fd));
    return SHELL_PID;
}

/* The server waits only for its sidecar, and never blocks. */
static pid_t sys_waitpid(pid_t pid) {
    return current_host->process.sidecar.lifeline != NULL ? 0 : pid;
}

static void *sys_realloc(void *memory, size_t size) {
    struct allocation *allocation =
        realloc(allocation_unlink(memory), sizeof *allocation + size);

    sim_require(allocation != NULL, "out of memory");
    return allocation_link(allocation);
}

static void *sys_calloc(size_t count, size_t size) {
    return memset(sys_realloc(NULL, count * size), 0, count * size);
}

static void sys_free(void *memory) {
    free(allocation_unlink(memory));
}

static int sys_clock_gettime(clockid_t clock, struct timespec *result) {
    uint64_t offset = clock == CLOCK_REALTIME ? current_host->wall_clock_error
                                              : current_host->clock_offset;

    /* Log lines read the time of day, and logging must not alter a run. */
    if (clock != CLOCK_REALTIME && !is_inspecting) {
        interruption_point();
        if (one_in(30)) /* The process was preempted. */
            sim.step_duration += random_between(1, MS);
    }
    uint64_t now = sim_time() + offset;
    result->tv_sec = (time_t)(now / SECOND);
    result->tv_nsec = (long)(now % SECOND * 1000);
    return 0;
}

/* If the call would block, abort the step. The server changes nothing in an
 * iteration before it polls, so the next step can simply start over. */
static int sys_poll(struct pollfd *fds, nfds_t count, int timeout_ms) {
    struct sim_process *process = &current_host->process;
    uint64_t deadline = 0;
    int ready = 0;

    if (fds[0].fd == STDERR_FILENO) /* The log is always writable. */
        return 1;
    interruption_point();
    if (timeout_ms > 0) {
        if (process->polling_since == 0)
            process->polling_since = sim_time();
        deadline = process->polling_since + (uint64_t)timeout_ms * MS;
    }

    uint64_t wake_at = deadline;
    for (nfds_t i = 0; i < count; i++) {
        fds[i].revents = 0;
        if (fds[i].fd < 0)
            continue;
        short events = handle_poll(handle_from_fd(fds[i].fd), &wake_at);
        fds[i].revents = events & (short)(fds[i].events | POLLERR | POLLHUP);
        if (fds[i].revents != 0)
            ready++;
    }
    if (ready == 0 && sim_time() < deadline) {
        sim.actor->wake_at = wake_at;
        step_abort(STEP_BLOCKED);
    }
    if (timeout_ms > 0 || ready > 0)
        process->polling_since = 0;
    return ready;
}

/* ---- Sockets and pipes. */

/* A machine's IPv4 address is its number. */
static struct sockaddr_in machine_address(unsigned machine, int port) {
    return (struct sockaddr_in){.sin_family = AF_INET,
                                .sin_port = htons((uint16_t)port),
                                .sin_addr.s_addr = htonl(machine)};
}

/* This is defined in server.h. */
static bool server_is_member(const struct host *host);

/* Return the machine that a hostname stands for. The name "cluster" stands for
 * a random member, so that -join keeps working while members come and go. */
static unsigned machine_by_name(const char *name) {
    if (strcmp(name, "cluster") != 0)
        return (unsigned)(name[1] - '0');

    unsigned machine = random_index(HOST_COUNT);
    return server_is_member(&hosts[machine]) ? machine : ETCD_MACHINE;
}

/* Machine n has the hostname "hn". Resolving it sometimes fails, but only in a
 * worker thread, because the other lookups happen at startup. */
static int sys_getaddrinfo(const char *name, const char *port,
                           const struct addrinfo *hints,
                           struct addrinfo **result) {
    static struct sockaddr_in address;
    static struct addrinfo info = {.ai_family = AF_INET,
                                   .ai_addr = (struct sockaddr *)&address,
                                   .ai_addrlen = sizeof address};

    if (hints->ai_flags & AI_NUMERICHOST)
        return EAI_AGAIN;
    if (current_host->process.is_in_worker && one_in(20))
        return EAI_AGAIN;
    address =
        machine_address(machine_by_name(name), port != NULL ? atoi(port) : 0);
    *result = &info;
    return 0;
}

/* The server asks only for its own address, for which its hostname will do. */
static int sys_getnameinfo(char *name, size_t size) {
    snprintf(name, size, "%s", current_host->name);
    return 0;
}

static int sys_socket(void) {
    return handle_to_fd(handle_new(HANDLE_SOCKET));
}

static int sys_bind(int fd, const void *address) {
    memcpy(&handle_from_fd(fd)->address, address, sizeof(struct sockaddr_in));
    return 0;
}

static int sys_getsockname(int fd, void *address) {
    memcpy(address, &handle_from_fd(fd)->address, sizeof(struct sockaddr_in));
    return 0;
}

static int sys_listen(int fd) {
    handle_from_fd(fd)->kind = HANDLE_LISTENER;
    return 0;
}

static int sys_accept(int fd) {
    struct handle *listener = handle_from_fd(fd);

    interruption_point();
    if (!handle_poll_readable(listener))
        return sys_error(EAGAIN);
    struct handle *accepted = listener->head->accepted;
    packet_pop(listener);
    return handle_to_fd(accepted);
}

static int sys_connect(int fd, const void *address) {
    struct handle *handle = handle_from_fd(fd);

    memcpy(&handle->address, address, sizeof handle->address);
    unsigned from = handle->machine;
    unsigned to = ntohl(handle->address.sin_addr.s_addr);
    handle->remote_machine = to;
    handle->is_connecting = true;

    /* A firewall drops the attempt, so it never completes. */
    if (to == sim.firewalled_host && to != from &&
        handle_is_between_hosts(handle) && !handle_is_etcd_call(handle))
        return sys_error(EINPROGRESS);

    /* A closed port may be reported immediately, as it is on loopback. */
    bool may_fail_now = !handle_is_etcd_call(handle) && one_in(2);
    if (may_fail_now && handle_find_listener(handle) == NULL &&
        !network_is_blocked(from, to))
        return sys_error(ECONNREFUSED);

    packet_signal(handle, PACKET_CONNECT);
    return sys_error(EINPROGRESS);
}

/* Return a socket's pending error, or 0. Like Linux, report it only once. */
static int handle_take_error(struct handle *handle) {
    handle_poll_readable(handle);
    int error = handle->pending_error;
    if (error != 0)
        handle->is_broken = true;
    handle->pending_error = 0;
    return error;
}

static ssize_t sys_send(int fd, const void *bytes, size_t size) {
    struct handle *handle = handle_from_fd(fd);
    bool is_etcd = handle_is_etcd_call(handle);

    interruption_point();
    int error = handle_take_error(handle);
    if (error != 0)
        return sys_error(error);
    if (handle->is_broken)
        return sys_error(EPIPE);
    if (handle->is_connecting || sim_time() < handle->writable_at)
        return sys_error(EAGAIN);

    bool is_pipe = handle->peer == handle && !is_etcd;
    if (size > 1 && handle->peer != handle && one_in(30)) /* A short write. */
        size = random_between(1, size - 1);
    size = handle_throttle(handle, size);

    if (!is_pipe) /* Pipes carry pointers, which differ between executions. */
        digest_add((uint64_t)fd, bytes, size);

    /* If the other end is closed, its machine responds with a reset. */
    if (handle->peer != NULL)
        packet_send(handle->peer, is_etcd ? PACKET_ETCD_REQUEST : PACKET_DATA,
                    bytes, size);
    else if (!network_is_blocked(handle->machine, handle->remote_machine))
        packet_signal(handle, PACKET_RESET);
    return (ssize_t)size;
}

static ssize_t sys_recv(int fd, void *buffer, size_t capacity) {
    struct handle *handle = handle_from_fd(fd);
    size_t received = 0;

    interruption_point();
    int error = handle_take_error(handle);
    if (error != 0)
        return sys_error(error);
    if (handle->is_broken)
        return 0;

    while (handle_poll_readable(handle) && handle->pending_error == 0) {
        struct packet *packet = handle->head;
        size_t size = packet->size - packet->consumed;

        if (packet->kind == PACKET_FIN || received == capacity)
            return (ssize_t)received;
        if (size > capacity - received)
            size = capacity - received;
        memcpy((char *)buffer + received, packet->bytes + packet->consumed,
               size);
        received += size;
        packet->consumed += size;
        if (packet->consumed == packet->size)
            packet_pop(handle);
    }
    return received > 0 ? (ssize_t)received : sys_error(EAGAIN);
}

static int sys_shutdown(int fd, int how) {
    struct handle *peer = handle_from_fd(fd)->peer;

    if (how == SHUT_WR && peer != NULL)
        packet_signal(peer, PACKET_FIN);
    return 0;
}

/* A pipe is a socket that is connected to itself. */
static int sys_pipe(int fds[2]) {
    struct handle *handle = handle_new(HANDLE_SOCKET);

    handle->peer = handle;
    handle->has_both_ends = true;
    fds[0] = fds[1] = handle_to_fd(handle);
    return 0;
}

/* The server reads only from pipes and from /dev/urandom. */
static ssize_t sys_read(int fd, void *buffer, size_t size) {
    if (handle_from_fd(fd)->kind != HANDLE_FILE)
        return sys_recv(fd, buffer, size);

    uint64_t number = random_between(1, UINT64_MAX - 1);
    sim_require(size == sizeof number, "unexpected read from /dev/urandom");
    memcpy(buffer, &number, size);
    return (ssize_t)size;
}

/* The server writes only to pipes and, one line at a time, to stderr. */
static ssize_t sys_write(int fd, const void *bytes, size_t size) {
    struct host *host = current_host;

    if (fd != STDERR_FILENO)
        return sys_send(fd, bytes, size);
    snprintf(host->last_log_line, sizeof host->last_log_line, "%.*s",
             (int)size - 1, (const char *)bytes);

    /* The trace has its own timestamps, so drop the server's. */
    const char *line = host->last_log_line;
    if (isdigit((unsigned char)line[0]))
        line = text_after(line, " ");
    trace("%s logs: %s", host->name, line);
    return (ssize_t)size;
}

/* Only -salvage prints to stdout, one line at a time. */
__attribute__((format(printf, 1, 2))) static void sys_printf(const char *format,
                                                             ...) {
    char line[200];
    va_list args;

    va_start(args, format);
    vsnprintf(line, sizeof line, format, args);
    va_end(args);
    trace("%s prints: %.*s", current_host->name, (int)strcspn(line, "\n"),
          line);
}

/* Both ends of a pipe have the same file descriptor, so the server closes that
 * descriptor twice. Closing the lifeline kills the sidecar. */
static int sys_close(int fd) {
    struct handle *handle = handle_from_fd(fd);

    if (handle->has_both_ends) {
        handle->has_both_ends = false;
        return 0;
    }
    if (current_host != NULL &&
        handle == current_host->process.sidecar.lifeline)
        sidecar_stop(current_host);
    handle_close(handle);
    return 0;
}

/* ---- Files. */

/* Return a new file descriptor for an inode, or for the directory if NULL. */
static int inode_open(struct inode *file) {
    struct handle *handle = handle_new(HANDLE_FILE);

    handle->inode = file;
    if (file != NULL)
        file->open_count++;
    return handle_to_fd(handle);
}

static struct inode *inode_from_fd(int fd) {
    return handle_from_fd(fd)->inode;
}

/* The path is ".", "/dev/urandom" or a name in the data directory. */
static int sys_open(const char *path, int flags, ...) {
    struct sim_disk *disk = &current_host->disk;

    interruption_point();
    if (path[0] == '.' || path[0] == '/')
        return inode_open(NULL);

    int *entry = sim_disk_entry(disk, path);
    if (*entry == NO_INODE && !(flags & O_CREAT))
        return sys_error(ENOENT);
    sim_disk_create(disk, path);
    if (flags & O_TRUNC)
        disk->inodes[*entry].size = 0;
    return inode_open(&disk->inodes[*entry]);
}

static int sys_fcntl(int fd, int command, ...) {
    if (command == F_DUPFD_CLOEXEC)
        return inode_open(inode_from_fd(fd));
    return 0;
}

/* A subdirectory is an empty file; see sidecar.h. */
static int sys_mkdir(const char *path) {
    if (strcmp(path, "data") == 0) /* The data directory itself. */
        return 0;
    interruption_point();
    if (host_disk_is_full(current_host))
        return sys_error(ENOSPC);
    sim_disk_create(&current_host->disk, path);
    return 0;
}

static int sys_access(const char *path) {
    if (strcmp(path, "data") == 0) /* The data directory itself. */
        return 0;
    if (*sim_disk_entry(&current_host->disk, path) == NO_INODE)
        return sys_error(ENOENT);
    return 0;
}

static ssize_t sys_pread(int fd, void *buffer, size_t size, off_t offset) {
    const struct inode *file = inode_from_fd(fd);
    size_t start = (size_t)offset;

    if (start >= file->size)
        return 0;
    if (size > file->size - start)
        size = file->size - start;
    memcpy(buffer, file->cached + start, size);
    return (ssize_t)size;
}

/* During SCRIPT_SMALL_DISKS, the files on a disk must fit into SMALL_DISK_BYTES.
 * The file system is twice as large, because the server's margin depends on
 * that. */
#define SMALL_DISK_BYTES (100 * 1024)

static size_t small_disk_free_bytes(const struct host *host) {
    size_t used = sim_disk_used_bytes(&host->disk);

    return used < SMALL_DISK_BYTES ? SMALL_DISK_BYTES - used : 0;
}

static ssize_t sys_pwrite(int fd, const void *bytes, size_t size,
                          off_t offset) {
    struct host *host = current_host;
    struct inode *file = inode_from_fd(fd);
    size_t start = (size_t)offset;
    size_t growth = inode_growth(file, start + size);

    interruption_point();
    if (sim.script == SCRIPT_SMALL_DISKS &&
        growth > small_disk_free_bytes(host))
        return sys_error(ENOSPC);
    if (host_disk_is_full(host) && growth > host->freed_bytes) {
        errno = one_in(2) ? ENOSPC : EDQUOT;
        if (host->freed_bytes == 0 || one_in(2))
            return -1;
        size -= growth - host->freed_bytes; /* Write as much as fits. */
        growth = host->freed_bytes;
    }
    if (host_disk_is_full(host))
        host->freed_bytes -= growth;
    if (start + size > file->size)
        inode_resize(file, start + size);
    memcpy(file->cached + start, bytes, size);
    digest_add(start, bytes, size);

    /* A crash is most revealing when no other node knows of the write yet. */
    if (host->process.calls_until_interruption > 1 && one_in(3))
        host->process.calls_until_interruption = 1;
    return (ssize_t)size;
}

static int sys_fsync(int fd) {
    struct inode *file = inode_from_fd(fd);

    interruption_point();
    if (current_host->next_sync_fails) {
        current_host->next_sync_fails = false;
        return sys_error(EIO);
    }
    if (file != NULL)
        inode_sync(file);
    else
        sim_disk_sync_directory(&current_host->disk);
    return 0;
}

/* The kernel may have written back the directory at any time before a change,
 * so a power failure can preserve changes that were never synced. */
static void directory_maybe_write_back(struct sim_disk *disk) {
    if (one_in(4))
        sim_disk_sync_directory(disk);
}

/* This is defined in invariants.h. */
static void check_compacted_log(const struct host *host);

static int sys_rename(const char *from, const char *to) {
    struct sim_disk *disk = &current_host->disk;

    interruption_point();
    directory_maybe_write_back(disk);
    if (strstr(from, ".new") != NULL && host_is_running(current_host))
        check_compacted_log(current_host);
    int *source = sim_disk_entry(disk, from);
    if (*source == NO_INODE)
        return sys_error(ENOENT);
    *sim_disk_entry(disk, to) = *source;
    *source = NO_INODE;
    return 0;
}

static int sys_unlink(const char *path) {
    struct sim_disk *disk = &current_host->disk;

    interruption_point();
    directory_maybe_write_back(disk);
    int *entry = sim_disk_entry(disk, path);
    if (host_disk_is_full(current_host))
        current_host->freed_bytes += disk->inodes[*entry].size;
    *entry = NO_INODE;
    return 0;
}

static int sys_ftruncate(int fd, off_t length) {
    struct inode *file = inode_from_fd(fd);
    size_t size = (size_t)length;

    if (host_disk_is_full(current_host) && size < file->size)
        current_host->freed_bytes += file->size - size;
    inode_resize(file, size);
    return 0;
}

/* Free space that the node may not use, even if it believes that it is root. */
#define RESERVED_BYTES 1000000

/* Half of the full disks have hit a quota, which statvfs() does not show. The
 * parity of the fault's random end time decides which half. */
static int sys_statvfs(struct statvfs *result) {
    enum { TOTAL_BLOCKS = 512, FEW_BLOCKS = 56, PLENTY_OF_BLOCKS = 1 << 19 };
    bool is_quota = current_host->disk_full_until % 2 == 1;
    bool appears_full = host_disk_is_full(current_host) && !is_quota;
    fsblkcnt_t free_blocks = PLENTY_OF_BLOCKS;

    if (sim.script == SCRIPT_SMALL_DISKS) {
        fsblkcnt_t free_bytes = small_disk_free_bytes(current_host);

        *result = (struct statvfs){.f_frsize = 1,
                                   .f_blocks = 2 * SMALL_DISK_BYTES,
                                   .f_bfree = free_bytes + RESERVED_BYTES,
                                   .f_bavail = free_bytes};
        return 0;
    }
    if (appears_full)
        free_blocks = 0;
    else if (sim.now < current_host->disk_nearly_full_until)
        free_blocks = FEW_BLOCKS;
    *result = (struct statvfs){.f_frsize = DISK_PAGE_SIZE,
                               .f_blocks = TOTAL_BLOCKS,
                               .f_bfree = free_blocks,
                               .f_bavail = free_blocks};
    return 0;
}
