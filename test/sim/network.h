/*
 * network.h - File descriptors and simulated TCP connections.
 *
 * A packet is queued at its receiver as soon as it is sent, and becomes visible
 * at a random arrival time. Packets on one connection stay in order. While the
 * route between two machines is blocked, packets are delayed rather than lost,
 * because TCP would retransmit them.
 *
 * etcd has no actor. A connection to etcd is a socket whose peer is the socket
 * itself: the request is executed when it arrives, and the response is queued
 * on the same socket. The request goes to whichever etcd listens on the remote
 * machine at the time of its arrival.
 */

#define MAX_HANDLES 512
#define FIRST_FD    3
#define MIN_LATENCY 20 /* In microseconds. */

#define PEER_PORT 9000
#define ETCD_PORT 2379

#define SLOW_LINK_BURST_BYTES 500 /* What one send() accepts on a slow link. */

enum packet_kind {
    PACKET_DATA,
    PACKET_ETCD_REQUEST,
    PACKET_CONNECT,
    PACKET_FIN,
    PACKET_RESET
};

struct packet {
    struct packet *next;
    enum packet_kind kind;
    uint64_t arrives_at;
    struct handle *accepted; /* On a listener: what accept() will return. */
    size_t size, consumed;
    char bytes[]; /* Followed by a zero byte. */
};

enum handle_kind { HANDLE_FREE, HANDLE_FILE, HANDLE_LISTENER, HANDLE_SOCKET };

/* What a file descriptor refers to. All machines share one table. */
struct handle {
    enum handle_kind kind;
    unsigned machine;
    struct inode *inode; /* For a file; NULL means the directory. */

    unsigned remote_machine;
    struct sockaddr_in address; /* The address it listens on or connects to. */
    struct handle *peer;        /* The other end, or NULL if that is closed. */
    struct packet *head, *tail; /* Incoming packets, arrived or not. */
    struct actor *reader;       /* The actor that packets wake up, or NULL. */
    bool is_connecting;
    bool has_both_ends;   /* It is a pipe, and neither end is closed. */
    bool is_black_hole;   /* Data never arrives, and neither end is told. */
    int pending_error;    /* The errno for the next send() or recv(). */
    bool is_broken;       /* That error has been reported. */
    uint64_t writable_at; /* Until then, a slow link accepts no more data. */
};

static struct handle handles[MAX_HANDLES];
static unsigned handle_end; /* This run has used no handle from here on. */

/* The route from one machine to another is blocked until this time. */
static uint64_t blocked_until[MACHINE_COUNT][MACHINE_COUNT];

/* Until this time, a firewall on the host rejects all links to and from it. */
static uint64_t rejects_until[HOST_COUNT];

/* The other hosts can send to a host only slowly until the given time. */
static struct slow_link {
    uint64_t until, time_per_byte;
} slow_links[HOST_COUNT];

/* ---- File descriptors. */

/* Allocate a handle that belongs to the running actor. */
static struct handle *handle_new(enum handle_kind kind) {
    struct handle *handle = handles;

    while (handle->kind != HANDLE_FREE) {
        handle++;
        sim_require(handle < handles + MAX_HANDLES, "too many open files");
    }
    if (handle == handles + handle_end)
        handle_end++;
    *handle = (struct handle){.kind = kind,
                              .machine = sim.actor->machine,
                              .remote_machine = sim.actor->machine,
                              .reader = sim.actor};
    return handle;
}

static int handle_to_fd(const struct handle *handle) {
    return (int)(handle - handles) + FIRST_FD;
}

static struct handle *handle_from_fd(int fd) {
    bool is_open = fd >= FIRST_FD && handles[fd - FIRST_FD].kind != HANDLE_FREE;

    sim_require(is_open, "a closed file descriptor was used");
    return &handles[fd - FIRST_FD];
}

/* Return true if both ends are on hosts, possibly on the same one. */
static bool handle_is_between_hosts(const struct handle *handle) {
    return handle->machine < HOST_COUNT && handle->remote_machine < HOST_COUNT;
}

/* Return true if a socket is a connection to a node's peer port. */
static bool handle_is_link(const struct handle *handle) {
    return ntohs(handle->address.sin_port) == PEER_PORT;
}

static bool handle_is_etcd_call(const struct handle *handle) {
    return ntohs(handle->address.sin_port) == ETCD_PORT;
}

/* ---- Routes. */

static void network_block(unsigned a, unsigned b, uint64_t until) {
    blocked_until[a][b] = until;
    blocked_until[b][a] = until;
}

/* Unblock all routes, and restore the speed of all links. */
static void network_heal(void) {
    memset(blocked_until, 0, sizeof blocked_until);
    memset(rejects_until, 0, sizeof rejects_until);
    memset(slow_links, 0, sizeof slow_links);
}

static bool network_is_blocked(unsigned from, unsigned to) {
    return sim_time() < blocked_until[from][to];
}

/* Block a machine's routes to all hosts and to etcd, but not to the clients. */
static void network_isolate(unsigned machine, uint64_t until) {
    for (unsigned other = 0; other <= ETCD_MACHINE; other++) {
        if (other != machine)
            network_block(machine, other, until);
    }
}

/* Return how many of `size` bytes a socket accepts now. On a slow link, it then
 * accepts nothing until those bytes have been transmitted. */
static size_t handle_throttle(struct handle *handle, size_t size) {
    if (!handle_is_link(handle) || handle->machine == handle->remote_machine)
        return size;
    const struct slow_link *link = &slow_links[handle->remote_machine];
    if (sim_time() >= link->until)
        return size;
    if (size > SLOW_LINK_BURST_BYTES)
        size = SLOW_LINK_BURST_BYTES;
    handle->writable_at = sim_time() + size * link->time_per_byte;
    return size;
}

/* ---- Packets. */

/* Choose when a packet that is sent now arrives at a handle. */
static uint64_t packet_arrival_time(const struct handle *to) {
    uint64_t now = sim_time();
    uint64_t unblocked_at =
        later_of(blocked_until[to->remote_machine][to->machine], now);

    /* TCP backs off, so the longer the outage, the later it retransmits. */
    uint64_t sent_at = unblocked_at + random_between(0, unblocked_at - now);
    if (to->machine == to->remote_machine)
        return sent_at;
    if (one_in(40))
        return sent_at + random_between(1, 10 * sim.typical_latency);
    return sent_at + random_between(MIN_LATENCY, sim.typical_latency);
}

/* Queue a packet at a handle, and wake its reader when the packet arrives. */
static struct packet *packet_send(struct handle *to, enum packet_kind kind,
                                  const void *bytes, size_t size) {
    struct packet *packet = malloc(sizeof *packet + size + 1);

    sim_require(packet != NULL, "out of memory");
    *packet = (struct packet){.kind = kind, .size = size};
    packet->bytes[size] = '\0';
    if (size > 0)
        memcpy(packet->bytes, bytes, size);
    packet->arrives_at = packet_arrival_time(to);
    if (to->is_black_hole && kind == PACKET_DATA)
        packet->arrives_at = NEVER;

    if (to->head == NULL) {
        to->head = packet;
    } else {
        packet->arrives_at = later_of(packet->arrives_at, to->tail->arrives_at);
        to->tail->next = packet;
    }
    to->tail = packet;
    if (to->reader != NULL && packet->arrives_at < to->reader->wake_at)
        to->reader->wake_at = packet->arrives_at;
    return packet;
}

/* Queue a packet without a payload. */
static struct packet *packet_signal(struct handle *to, enum packet_kind kind) {
    return packet_send(to, kind, NULL, 0);
}

/* Discard the first packet in a handle's queue. */
static void packet_pop(struct handle *handle) {
    struct packet *packet = handle->head;

    handle->head = packet->next;
    free(packet);
}

/* ---- Connections. */

/* These are defined in sidecar.h. */
static bool machine_runs_etcd(unsigned machine);
static struct etcd_register *machine_etcd_register(unsigned machine);

/* etcd may still execute a request whose sender is gone. */
static void handle_abandon_etcd_request(const struct handle *handle) {
    if (one_in(2))
        return;
    struct etcd_register *etcd = machine_etcd_register(handle->remote_machine);
    if (etcd != NULL)
        sim_etcd_execute(etcd, handle->head->bytes);
}

/* Release a handle without telling its peer, as in a power failure. */
static void handle_abandon(struct handle *handle) {
    if (handle->inode != NULL)
        handle->inode->open_count--;
    if (handle->peer != NULL)
        handle->peer->peer = NULL;
    while (handle->head != NULL) {
        if (handle->head->kind == PACKET_ETCD_REQUEST)
            handle_abandon_etcd_request(handle);
        packet_pop(handle);
    }
    handle->kind = HANDLE_FREE;
}

/* Close a handle. As in TCP, unread data turns the FIN into a reset. */
static void handle_close(struct handle *handle) {
    if (handle->peer != NULL)
        packet_signal(handle->peer,
                      handle->head != NULL ? PACKET_RESET : PACKET_FIN);
    handle_abandon(handle);
}

/* Discard the unread data at one end of a connection, and reset that end. */
static void handle_reset(struct handle *handle) {
    while (handle->head != NULL)
        packet_pop(handle);
    handle->peer = NULL;
    packet_signal(handle, PACKET_RESET);
}

static bool handle_is_rejected(const struct handle *handle) {
    if (!handle_is_between_hosts(handle) || !handle_is_link(handle))
        return false;
    return sim_time() < later_of(rejects_until[handle->machine],
                                 rejects_until[handle->remote_machine]);
}

/* Return the listener at the address that a socket connects to, or NULL. */
static struct handle *handle_find_listener(const struct handle *handle) {
    if (handle_is_rejected(handle))
        return NULL;
    for (unsigned i = 0; i < handle_end; i++) {
        struct handle *listener = &handles[i];

        if (listener->kind != HANDLE_LISTENER)
            continue;
        if (memcmp(&listener->address, &handle->address,
                   sizeof handle->address) == 0)
            return listener;
    }
    return NULL;
}

/* Establish a socket's connection, or fail it if nothing is listening. */
static void handle_finish_connect(struct handle *handle) {
    handle->is_connecting = false;
    if (handle_is_etcd_call(handle) &&
        machine_runs_etcd(handle->remote_machine)) {
        handle->peer = handle;
        return;
    }
    struct handle *listener = handle_find_listener(handle);
    if (listener == NULL) {
        handle->pending_error = ECONNREFUSED;
        return;
    }
    struct handle *accepted = handle_new(HANDLE_SOCKET);
    accepted->machine = handle->remote_machine;
    accepted->remote_machine = handle->machine;
    accepted->address = handle->address;
    accepted->reader = listener->reader;
    accepted->peer = handle;
    handle->peer = accepted;
    packet_signal(listener, PACKET_CONNECT)->accepted = accepted;
}

/* This is defined in faults.h. */
static void faults_on_view_change(unsigned proposer);

/* Execute an etcd request that has arrived, and queue the response. */
static void handle_serve_etcd(struct handle *handle, const char *request) {
    struct etcd_register *etcd = machine_etcd_register(handle->remote_machine);
    bool may_fail = sim.phase == PHASE_FAULTS;

    /* Without a majority, the call either fails at once or times out. */
    if (etcd == NULL) {
        if (!one_in(8))
            packet_signal(handle, PACKET_RESET);
        return;
    }
    bool view_changed = sim_etcd_execute(etcd, request);
    if (view_changed && may_fail)
        faults_on_view_change(handle->machine);
    if (may_fail && one_in(30)) /* The response is lost. */
        packet_signal(handle, PACKET_RESET);
    else
        packet_send(handle, PACKET_DATA, sim_etcd.response,
                    strlen(sim_etcd.response));
    packet_signal(handle, PACKET_FIN);
}

/* Process the first packet of a handle, which has arrived. Return true if it is
 * left in the queue for recv() or accept(). */
static bool handle_deliver(struct handle *handle) {
    if (handle->kind != HANDLE_SOCKET)
        return true;
    switch (handle->head->kind) {
    case PACKET_DATA:
    case PACKET_FIN:
        return true;
    case PACKET_CONNECT:
        handle_finish_connect(handle);
        break;
    case PACKET_RESET:
        handle->pending_error = ECONNRESET;
        break;
    case PACKET_ETCD_REQUEST:
        handle_serve_etcd(handle, handle->head->bytes);
        break;
    }
    packet_pop(handle);
    return false;
}

/* Return the poll() events of a handle. If its next packet is still on the way,
 * or if it is not writable yet, lower *wake_at to the time when that
 * changes. */
static short handle_poll(struct handle *handle, uint64_t *wake_at) {
    short events = 0;

    if (handle->head != NULL) {
        uint64_t arrives_at =
            later_of(handle->head->arrives_at,
                     blocked_until[handle->remote_machine][handle->machine]);

        if (arrives_at <= sim_time())
            events = handle_deliver(handle) ? POLLIN : 0;
        else if (arrives_at < *wake_at)
            *wake_at = arrives_at;
    }
    if (handle->pending_error != 0 || handle->is_broken)
        return POLLIN | POLLOUT | POLLERR | POLLHUP;
    if (handle->is_connecting)
        return events;
    if (handle->writable_at <= sim_time())
        events |= POLLOUT;
    else if (handle->writable_at < *wake_at)
        *wake_at = handle->writable_at;
    return events;
}

/* Deliver what has arrived, and return true if reading would not block. */
static bool handle_poll_readable(struct handle *handle) {
    uint64_t unused = NEVER;

    return (handle_poll(handle, &unused) & POLLIN) != 0;
}
