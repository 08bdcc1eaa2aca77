/*
 * sim.c - a whole cluster in one process, from one seed.
 *
 * The server is included, and what it asks of the system goes through this
 * file: the network, the disks and the clocks of all nodes are simulated, and
 * so is etcd. A "history" is what a few clients see of a cluster, while its
 * nodes are killed, lose their power, stand still and start again, while
 * connections break and are cut, disks fail, and nodes come and go. Then the
 * faults end. The cluster must come to rest, with each partition where the ring
 * wants it; all requests must have ended; and what the clients saw, with a read
 * of each key at each node at the end, must be linearizable. Time jumps from
 * one event to the next, and nothing depends on anything but the seed.
 *
 * HISTORIES=n asks for so many, SEED=n begins with this one, and TRACE=1 tells
 * all that happens, as is done for the first one that fails: then of the key
 * only that was wrong. DIGEST=1 prints a hash of every send and disk write of
 * each run, which a refactoring of the server must leave unchanged.
 */
#include <errno.h>
#include <fcntl.h>
#include <inttypes.h>
#include <netdb.h>
#include <netinet/in.h>
#include <poll.h>
#include <setjmp.h>
#include <signal.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/statvfs.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

#include "../ring.h"
#include "lib/history.h"

/* Each node goes through all the room that it has for others. */
#undef RING_PARTITIONS_MAX
#undef RING_MEMBERS_MAX
#define RING_PARTITIONS_MAX 4
#define RING_MEMBERS_MAX    12
#define COMPACT_MIN         1000 /* small logs are compacted, too */
#define BLOCK               1000 /* small values have parts, too... */
#define UPLOAD_MS           500  /* ...which do not wait long for others */
#define SLOW_MS             50   /* nor is a slow disk avoided for long */

/* Machines: those of the nodes, then etcd's, then the clients'. */
enum { HOSTS = 5, ETCD_AT = HOSTS, USERS_AT, MACHINES };

#define USERS   4
#define WORDS   3 /* the keys that they use */
#define HANDLES 512
#define MS      UINT64_C(1000) /* time is in microseconds */
#define SECOND  (1000 * MS)
#define NEVER   UINT64_MAX

/* --------------------------------------------------------- Chance and time */

/* Somebody who does something at some time. */
struct actor {
    uint64_t next;
    void (*run)(unsigned index);
    unsigned index, machine;
};

static struct {
    uint64_t random, now;
    uint64_t late;                          /* so long this turn has taken */
    struct actor actors[HOSTS + USERS + 1]; /* the last one does harm */
    struct actor *actor;                    /* whose turn it is */
    enum { TROUBLE, PEACE, REVIEW } phase;
    uint64_t slow; /* the longest that a message takes, as a rule */
    bool always;   /* -sync always */
    bool poor;     /* else all may lose power all the same: then writes may be
                        lost, but not at some replicas only */
    uint64_t left[WORDS]; /* at the end, as it was read last */
    bool rotten;          /* a byte of a log has changed somewhere */
    bool careful;         /* a replica was lost: no other may start now */
    bool cloned;          /* a machine was, with old data: no node is removed */
    unsigned walled;      /* no other node can call this one, if there is one */
    uint64_t digest;      /* See digest_add(). */
    char wrong[500];      /* why this history has failed */
} sim;

static bool tracing;
static unsigned about = WORDS; /* tells of this key only; WORDS: of all */
#define must(x)   ((x) ? (void)0 : (abort)()) /* or this program is wrong */
#define fail(...) snprintf(sim.wrong, sizeof sim.wrong, __VA_ARGS__)
#define trace(...)                                                    \
    (tracing ? fprintf(stderr, "%9.6f  ", (double)now_here() / 1e6) + \
                   fprintf(stderr, __VA_ARGS__) + fputc('\n', stderr) \
             : 0)

/* A random number from a to b (splitmix64, Sebastiano Vigna). */
static uint64_t between(uint64_t a, uint64_t b) {
    uint64_t z = sim.random += UINT64_C(0x9E3779B97F4A7C15);

    z = (z ^ z >> 30) * UINT64_C(0xBF58476D1CE4E5B9);
    z = (z ^ z >> 27) * UINT64_C(0x94D049BB133111EB);
    return a + (z ^ z >> 31) % (b - a + 1);
}

#define once_in(n) (between(1, n) == 1)

static uint64_t later(uint64_t a, uint64_t b) {
    return a > b ? a : b;
}

/* The time, within a turn that takes some. */
static uint64_t now_here(void) {
    return sim.now + sim.late;
}

/* Add a send or a disk write to the run's digest (FNV-1a), together with its
 * time and its target, which is a file descriptor or an offset. */
static void digest_add(uint64_t target, const void *bytes, size_t n) {
    const uint64_t prime = UINT64_C(0x100000001B3);

    sim.digest = (sim.digest ^ now_here()) * prime;
    sim.digest = (sim.digest ^ target) * prime;
    for (size_t i = 0; i < n; i++)
        sim.digest = (sim.digest ^ ((const uint8_t *)bytes)[i]) * prime;
}

/* ------------------------------------------------------------------- Disks
 *
 * A file has what was written, and what a sync has left on the disk; so has the
 * directory. A loss of power keeps of each page either one.
 */

#define PAGE   4096
#define NAMES  17
#define INODES 250

struct inode {
    size_t size, disk_size;
    uint8_t now[32 * PAGE], disk[32 * PAGE];
};

struct disk {
    char names[NAMES][16];
    int seen[NAMES], kept[NAMES]; /* by name: the inode; 0: none */
    int used;                     /* of these: */
    struct inode inodes[INODES];
};

/* Makes a file longer, with zeros, or shorter. */
static void inode_size(struct inode *f, size_t size) {
    must(size <= sizeof f->now);
    if (size > f->size)
        memset(f->now + f->size, 0, size - f->size);
    f->size = size;
}

static void inode_sync(struct inode *f) {
    memcpy(f->disk, f->now, f->size);
    f->disk_size = f->size;
}

/* What a name stands for. */
static int *disk_name(struct disk *d, const char *name) {
    int i = 0;

    while (d->names[i][0] != '\0' && strcmp(d->names[i], name) != 0)
        must(++i < NAMES);
    snprintf(d->names[i], sizeof d->names[i], "%s", name);
    return &d->seen[i];
}

/* What a loss of power leaves. */
static void disk_lose(struct disk *d) {
    memcpy(d->seen, d->kept, sizeof d->seen);
    for (struct inode *f = d->inodes; f <= d->inodes + d->used; f++) {
        size_t size = f->size, old = f->disk_size;

        inode_size(f, size > old ? size : old);
        memset(f->disk + old, 0, f->size - old);
        for (size_t at = 0; at < f->size; at += PAGE)
            if (once_in(2))
                memcpy(f->now + at, f->disk + at, PAGE);
        f->size = once_in(2) ? size : old;
        inode_sync(f);
    }
}

/* Copies what a program would see of a directory. */
static void disk_copy(struct disk *to, const struct disk *from) {
    memcpy(to, from, offsetof(struct disk, inodes));
    memcpy(to->kept, to->seen, sizeof to->kept);
    for (int i = 0; i <= from->used; i++) {
        to->inodes[i].size = from->inodes[i].size;
        memcpy(to->inodes[i].now, from->inodes[i].now, to->inodes[i].size);
        inode_sync(&to->inodes[i]);
    }
}

/* -------------------------------------------------------------------- etcd
 *
 * One key, and one kind of request: a comparison, a put, and what there is.
 */

static struct {
    char value[8192], answer[9200]; /* value: in base64 */
    uint64_t revision;              /* how often it was put there */
} store;

/* Does what a request says. The answer is in store.answer. */
static void store_ask(const char *request) {
    const char *was = strstr(request, "\"mod_revision\":\"") + 16;
    const char *value = strstr(request, "\"value\":\"");
    char text[9000];

    if (value != NULL && strtoull(was, NULL, 10) == store.revision) {
        snprintf(store.value, sizeof store.value, "%.*s",
                 (int)strcspn(value + 9, "\""), value + 9);
        if (++store.revision == 200)
            fail("the view changes again and again");
    }
    snprintf(text, sizeof text, "{[{\"%s\":\"%" PRIu64 "\",\"value\":\"%s\"}]}",
             store.revision > 0 ? "mod_revision" : "none", store.revision,
             store.value);
    snprintf(store.answer, sizeof store.answer, "HTTP/1.0 200 OK\r\n\r\n%s",
             text);
}

/* ------------------------------------------------------------- The network
 *
 * What is sent waits at the receiver until its time has come, behind what was
 * sent before. A cut holds it back, as TCP would by sending it again later.
 */

struct piece {
    struct piece *next;
    uint64_t at;
    enum piece_kind { BYTES, ASKS, CALLS, ENDS, RESETS } kind;
    size_t n, used;
    struct handle *caller; /* CALLS: what a listener may accept */
    char bytes[];
};

/* What a descriptor names. */
static struct handle {
    enum handle_kind { UNUSED, FILES, LISTENER, SOCKET } kind;
    unsigned machine, remote;   /* where it is, and the other end */
    uint64_t *wake;             /* when its owner looks at it next */
    struct inode *inode;        /* FILES; NULL: the directory */
    struct sockaddr_in address; /* LISTENER: its own; SOCKET: whom it called */
    struct handle *other;       /* SOCKET: the other end; NULL: it is closed */
    bool connecting;            /* nobody knows yet how that ends */
    bool dead;                  /* what is sent never arrives, and none knows */
    int error;                  /* for the next call... */
    bool over;                  /* ...after which nothing comes any more */
    struct piece *first, *last; /* on the way to it, or there */
} handles[HANDLES];

static uint64_t cuts[MACHINES][MACHINES]; /* from, to: until then */

static struct handle *handle_new(enum handle_kind kind, struct inode *f) {
    struct handle *s = handles;

    while (s->kind != UNUSED)
        must(++s < handles + HANDLES);
    *s = (struct handle){.kind = kind, .inode = f, .wake = &sim.actor->next};
    s->machine = s->remote = sim.actor->machine;
    return s;
}

static int handle_fd(const struct handle *s) {
    return (int)(s - handles) + 3;
}

static struct handle *handle_of(int fd) {
    must(fd >= 3 && handles[fd - 3].kind != UNUSED);
    return &handles[fd - 3];
}

/* Sends something to one end of a connection. */
static struct piece *piece_add(struct handle *to, enum piece_kind kind,
                               const void *bytes, size_t n) {
    struct piece *p = history_alloc(1, sizeof *p + n + 1);
    uint64_t now = now_here(), cut = later(cuts[to->remote][to->machine], now);

    p->at = cut + between(0, cut - now);
    if (to->machine != to->remote)
        p->at +=
            once_in(40) ? between(1, 10 * sim.slow) : between(20, sim.slow);
    if (to->dead && kind == BYTES)
        p->at = NEVER / 2;
    p->kind = kind;
    p->n = n;
    if (n > 0)
        memcpy(p->bytes, bytes, n);
    if (to->first != NULL) {
        p->at = later(p->at, to->last->at);
        to->last->next = p;
    } else {
        to->first = p;
    }
    to->last = p;
    if (p->at < *to->wake)
        *to->wake = p->at;
    return p;
}

static void piece_drop(struct handle *s) {
    struct piece *p = s->first;

    s->first = p->next;
    free(p);
}

/* Closes a handle. A connection is told, but not if its machine goes down. What
   etcd was asked it may do all the same. */
static void handle_close(struct handle *s, bool silently) {
    if (s->other != NULL) {
        if (!silently)
            piece_add(s->other, s->first != NULL ? RESETS : ENDS, NULL, 0);
        s->other->other = NULL;
    }
    for (; s->first != NULL; piece_drop(s))
        if (s->first->kind == ASKS && once_in(2))
            store_ask(s->first->bytes);
    s->kind = UNUSED;
}

/* Breaks a connection: what was not read yet is lost. */
static void socket_break(struct handle *s) {
    struct handle *other = s->other;

    if (s->kind != SOCKET || other == NULL || other == s)
        return;
    for (int i = 0; i < 2; i++, s = other) {
        while (s->first != NULL)
            piece_drop(s);
        s->other = NULL;
        piece_add(s, RESETS, NULL, 0);
    }
}

/* Who listens where a socket calls; NULL: nobody does. */
static struct handle *listener_find(const struct handle *s) {
    for (struct handle *l = handles; l < handles + HANDLES; l++)
        if (l->kind == LISTENER &&
            memcmp(&l->address, &s->address, sizeof l->address) == 0)
            return l;
    return NULL;
}

/* A call has arrived: somebody listens there, or it is refused. */
static void socket_arrive(struct handle *s) {
    struct handle *l = listener_find(s), *o;

    s->connecting = false;
    if (s->remote == ETCD_AT) {
        s->other = s; /* which answers itself */
        return;
    }
    if (l == NULL) {
        s->error = ECONNREFUSED;
        return;
    }
    o = handle_new(SOCKET, NULL);
    o->machine = s->remote;
    o->remote = s->machine;
    o->wake = l->wake;
    o->other = s;
    s->other = o;
    piece_add(l, CALLS, NULL, 0)->caller = o;
}

/* etcd does what it was asked. When the view has changed the next harm comes
   soon, since it is likeliest to matter then. Who has changed it may not hear of
   that, and is cut off from all but clients. */
static void store_serve(unsigned machine, const char *request) {
    uint64_t before = store.revision, until = now_here() + 3 * SECOND;
    struct actor *harm = &sim.actors[HOSTS + USERS];

    store_ask(request);
    if (store.revision == before || sim.phase != TROUBLE)
        return;
    if (harm->next != NEVER && once_in(2))
        harm->next = now_here() + between(0, 20 * MS);
    if (!once_in(50))
        return;
    trace("h%u is cut off from all", machine);
    for (unsigned i = 0; i <= ETCD_AT; i++)
        if (i != machine)
            cuts[machine][i] = cuts[i][machine] = until;
}

/* What can be done with a handle now; *next is when that may change. */
static short handle_events(struct handle *s, uint64_t *next) {
    uint64_t now = now_here(), cut = cuts[s->remote][s->machine];
    struct piece *p = s->first;
    bool there = p != NULL && later(p->at, cut) <= now;

    if (there && s->kind == SOCKET && p->kind != BYTES && p->kind != ENDS) {
        if (p->kind == CALLS)
            socket_arrive(s);
        else if (p->kind == RESETS)
            s->error = ECONNRESET;
        else
            store_serve(s->machine, p->bytes);
        if (p->kind == ASKS) { /* maybe nobody hears that it is done */
            piece_add(s, sim.phase == TROUBLE && once_in(30) ? RESETS : BYTES,
                      store.answer, strlen(store.answer));
            piece_add(s, ENDS, NULL, 0);
        }
        piece_drop(s);
        there = false;
    } else if (p != NULL && !there && later(p->at, cut) < *next) {
        *next = later(p->at, cut);
    }
    if (s->error != 0 || s->over)
        return POLLIN | POLLOUT | POLLERR | POLLHUP;
    return (short)((there ? POLLIN : 0) | (s->connecting ? 0 : POLLOUT));
}

/* ---------------------------------------- The system as the program sees it
 *
 * A turn of a node may take some time, and may end in the middle: its process
 * is killed, or it waits in poll(). Then this jumps out of it.
 */

enum fate { RETURNS, WAITS, SLEEPS, EXITS, KILLED, POWERLESS };

/* A machine that runs a node. */
static struct host {
    struct node *node;    /* NULL: no process, or it starts */
    struct block *memory; /* all that it has */
    char name[4], line[200], *args[16];
    uint64_t clock;          /* so much its clock is ahead */
    uint64_t busy;           /* until then it does nothing */
    uint64_t polls;          /* since when it waits; 0: it does not */
    uint64_t job;            /* when a job is done; 0: there is none */
    unsigned fuse;           /* so many calls until... */
    enum fate fate;          /* ...this happens, */
    uint64_t sleep;          /* for so long, if it SLEEPS */
    int code;                /* of its exit */
    char said[200];          /* its last line */
    bool stopping, removing; /* it was told to stop; may have been removed */
    bool fails, failed;      /* the next sync does; one has */
    uint64_t full, hangs;    /* its disk, until then */
    size_t spare;            /* what it was given back while it was full */
    struct disk *then;       /* what its disk will have when it has ended */
    char bad[16];            /* its log with that byte */
    char told[200];          /* of the partition of the key */
    bool guest[RING_PARTITIONS_MAX]; /* it is no replica */
    struct disk disk, copy;          /* copy: as it was some time */
} hosts[HOSTS], *self;

static struct disk blank;
static jmp_buf jump;
static enum fate outcome; /* how the last turn ended */
static void __attribute__((noreturn)) leave(enum fate fate) {
    outcome = fate;
    longjmp(jump, 1);
}

/* Each call of the system goes through here. */
static void call(void) {
    if (self == NULL || self->fuse == 0 || --self->fuse > 0)
        return;
    if (self->fate != SLEEPS)
        leave(self->fate);
    trace("%s sleeps for %" PRIu64 " ms", self->name, self->sleep / MS);
    sim.late += self->sleep;
}

/* All memory of a process is in a list, so that it ends with it. */
struct block {
    struct block *next, **link;
    uint64_t unused[2]; /* for alignment */
};

static struct block *block_take(void *p) {
    struct block *b = p != NULL ? (struct block *)p - 1 : NULL;

    if (b != NULL && (*b->link = b->next) != NULL)
        b->next->link = b->link;
    return b;
}

static void *sys_realloc(void *p, size_t n) {
    struct block *b = realloc(block_take(p), sizeof *b + n);

    must(b != NULL);
    *b = (struct block){.next = self->memory, .link = &self->memory};
    if (b->next != NULL)
        b->next->link = &b->next;
    return (self->memory = b) + 1;
}

static int sys_clock(clockid_t clock, struct timespec *t) {
    uint64_t now;

    /* Only log lines read the time of day, and logging must not alter a run. */
    if (clock != CLOCK_REALTIME) {
        call();
        if (once_in(30))
            sim.late += between(1, MS);
    }
    now = now_here() + (clock == CLOCK_REALTIME ? 0 : self->clock);
    *t = (struct timespec){(time_t)(now / SECOND), (long)(now % SECOND * 1000)};
    return 0;
}

static int sys_poll(struct pollfd *fds, nfds_t n, int timeout) {
    uint64_t end, next = NEVER;
    int ready = 0;

    if (fds->fd == STDERR_FILENO)
        return 1;
    call();
    if (timeout > 0 && self->polls == 0)
        self->polls = now_here();
    end = timeout > 0 ? self->polls + (uint64_t)timeout * MS : 0;
    for (struct pollfd *p = fds; p < fds + n; p++) {
        p->revents = 0;
        if (p->fd >= 0)
            p->revents = handle_events(handle_of(p->fd), &next) &
                         (short)(p->events | POLLERR | POLLHUP);
        ready += p->revents != 0;
    }
    if (ready == 0 && now_here() < end) {
        sim.actor->next = next < end ? next : end;
        leave(WAITS);
    }
    self->polls = timeout > 0 || ready > 0 ? 0 : self->polls;
    return ready;
}

static int sys_accept(int fd) {
    struct handle *l = handle_of(fd), *caller;
    uint64_t next = NEVER;

    call();
    errno = EAGAIN;
    if (!(handle_events(l, &next) & POLLIN))
        return -1;
    caller = l->first->caller;
    piece_drop(l);
    return handle_fd(caller);
}

static int sys_connect(int fd, const void *to) {
    struct handle *s = handle_of(fd);

    memcpy(&s->address, to, sizeof s->address);
    s->remote = ntohl(s->address.sin_addr.s_addr);
    s->connecting = true;
    errno = EINPROGRESS;
    if (s->remote == sim.walled && s->remote < HOSTS && s->machine < HOSTS &&
        s->machine != s->remote)
        return -1; /* a firewall drops it */
    if (s->remote != ETCD_AT && once_in(2) && listener_find(s) == NULL &&
        cuts[s->machine][s->remote] <= now_here()) {
        errno = ECONNREFUSED; /* at once, as on one machine */
        return -1;
    }
    piece_add(s, CALLS, NULL, 0);
    errno = EINPROGRESS;
    return -1;
}

/* Whether a handle has an error to report, which Linux does once. */
static bool socket_failed(struct handle *s) {
    uint64_t next = NEVER;

    call();
    handle_events(s, &next);
    if (s->error == 0)
        return false;
    errno = s->error;
    s->error = 0;
    return s->over = true;
}

static ssize_t sys_send(int fd, const void *bytes, size_t n) {
    struct handle *s = handle_of(fd);

    if (socket_failed(s))
        return -1;
    errno = s->over ? EPIPE : EAGAIN;
    if (s->over || s->connecting)
        return -1;
    if (n > 1 && s->other != s && once_in(30))
        n = between(1, n - 1);
    if (s->other != s || s->remote == ETCD_AT) /* Pipes carry pointers. */
        digest_add((uint64_t)fd, bytes, n);
    if (s->other != NULL)
        piece_add(s->other, s->remote == ETCD_AT ? ASKS : BYTES, bytes, n);
    else if (later(cuts[s->machine][s->remote], cuts[s->remote][s->machine]) <=
             now_here())
        piece_add(s, RESETS, NULL, 0); /* nobody there knows of it */
    return (ssize_t)n;
}

static ssize_t sys_recv(int fd, void *bytes, size_t room) {
    struct handle *s = handle_of(fd);
    uint64_t next = NEVER;
    size_t n = 0;

    if (socket_failed(s))
        return -1;
    while (!s->over && (handle_events(s, &next) & POLLIN) && s->error == 0) {
        struct piece *p = s->first;
        size_t some = p->n - p->used < room - n ? p->n - p->used : room - n;

        if (p->kind == ENDS || n == room)
            return (ssize_t)n;
        memcpy((char *)bytes + n, p->bytes + p->used, some);
        n += some;
        p->used += some;
        if (p->used == p->n)
            piece_drop(s);
    }
    errno = EAGAIN;
    return n > 0 || s->over ? (ssize_t)n : -1;
}

/* A connection with itself. */
static int sys_pipe(int fds[2]) {
    struct handle *s = handle_new(SOCKET, NULL);

    fds[0] = fds[1] = handle_fd(s);
    s->other = s;
    return 0;
}

static ssize_t sys_write(int fd, const char *bytes, size_t n) {
    if (fd != STDERR_FILENO)
        return sys_send(fd, bytes, n);
    snprintf(self->said, sizeof self->said, "%.*s", (int)n - 1, bytes);
    trace("%s: %s", self->name, self->said);
    return (ssize_t)n;
}

static int sys_open(const char *path, int flags, ...) {
    struct disk *d = &self->disk;
    uint64_t chance = between(1, NEVER - 1);
    int fds[2], *at;

    call();
    if (path[0] == '.')
        return handle_fd(handle_new(FILES, NULL));
    if (path[0] == '/') { /* for a random number */
        sys_pipe(fds);
        sys_send(fds[1], &chance, sizeof chance);
        return fds[0];
    }
    at = disk_name(d, path);
    errno = ENOENT;
    if (*at == 0 && !(flags & O_CREAT))
        return -1;
    if (*at == 0) {
        must(++d->used < INODES);
        *at = d->used;
        d->inodes[*at].size = d->inodes[*at].disk_size = 0;
    }
    if (flags & O_TRUNC)
        d->inodes[*at].size = 0;
    return handle_fd(handle_new(FILES, &d->inodes[*at]));
}

static ssize_t sys_pwrite(int fd, const void *bytes, size_t n, off_t at) {
    struct inode *f = handle_of(fd)->inode;
    size_t more = (size_t)at + n > f->size ? (size_t)at + n - f->size : 0;

    call();
    if (self->full > sim.now && more > self->spare) {
        errno = once_in(2) ? ENOSPC : EDQUOT;
        if (self->spare == 0 || once_in(2))
            return -1;
        n -= more - self->spare; /* a part fits */
        more = self->spare;
    }
    if (self->full > sim.now)
        self->spare -= more;
    if ((size_t)at + n > f->size)
        inode_size(f, (size_t)at + n);
    memcpy(f->now + at, bytes, n);
    digest_add((uint64_t)at, bytes, n);
    if (self->fuse > 1 && once_in(3)) /* what nobody else knows yet */
        self->fuse = 1;
    return (ssize_t)n;
}

static ssize_t sys_pread(int fd, void *bytes, size_t n, off_t at) {
    const struct inode *f = handle_of(fd)->inode;
    size_t left = (size_t)at < f->size ? f->size - (size_t)at : 0;

    n = n < left ? n : left;
    memcpy(bytes, f->now + at, n);
    return (ssize_t)n;
}

static int sys_fsync(int fd) {
    struct inode *f = handle_of(fd)->inode;

    call();
    errno = EIO;
    if (self->fails) {
        self->fails = false;
        return -1;
    }
    if (f != NULL)
        inode_sync(f);
    else
        memcpy(self->disk.kept, self->disk.seen, sizeof self->disk.kept);
    return 0;
}

static void copy_check(void);

/* to NULL: the file is removed. What the directory was before may have come to
   the disk in the background, so that a loss of power may keep any of it. */
static int sys_rename(const char *from, const char *to) {
    struct disk *d = &self->disk;

    call();
    if (once_in(4))
        memcpy(d->kept, d->seen, sizeof d->kept);
    if (strstr(from, ".new") != NULL && to != NULL)
        copy_check();
    if (to != NULL)
        *disk_name(d, to) = *disk_name(d, from);
    else if (self->full > sim.now)
        self->spare += d->inodes[*disk_name(d, from)].size;
    *disk_name(d, from) = 0;
    return 0;
}

static int sys_ftruncate(int fd, size_t size) {
    struct inode *f = handle_of(fd)->inode;

    if (self->full > sim.now && size < f->size)
        self->spare += f->size - size;
    inode_size(f, size);
    return 0;
}

static int sys_fstat(int fd, struct stat *st) {
    st->st_size = (off_t)handle_of(fd)->inode->size;
    st->st_blocks = 1 << 20;
    return 0;
}

static int sys_fallocate(int fd, size_t size) {
    struct inode *f = handle_of(fd)->inode;
    size_t more = size > f->size ? size - f->size : 0;

    if (self->full > sim.now && more > self->spare)
        return ENOSPC;
    self->spare -= self->full > sim.now ? more : 0;
    inode_size(f, f->size + more);
    return 0;
}

/* Half of the disks have a quota, of which the system does not speak. */
static int sys_statvfs(struct statvfs *fs) {
    *fs = (struct statvfs){.f_frsize = PAGE, .f_blocks = 512};
    fs->f_bfree = self->full > sim.now && self->full % 2 == 0 ? 0 : 1 << 19;
    fs->f_bavail = fs->f_bfree;
    return 0;
}

/* Machines are called h0, h1 and so on, and have to be looked up. */
static int sys_getaddrinfo(const char *name, const char *port,
                           const struct addrinfo *hints,
                           struct addrinfo **found) {
    static struct sockaddr_in address = {.sin_family = AF_INET};
    static struct addrinfo info = {.ai_family = AF_INET,
                                   .ai_addr = (struct sockaddr *)&address,
                                   .ai_addrlen = sizeof address};

    if ((hints->ai_flags & AI_NUMERICHOST) || (port == NULL && once_in(20)))
        return EAI_AGAIN;
    address.sin_port = htons((uint16_t)(port != NULL ? atoi(port) : 0));
    address.sin_addr.s_addr = htonl((uint32_t)(name[1] - '0'));
    *found = &info;
    return 0;
}

/* What needs no simulation. */
static int sys_fine(int first, ...) {
    return 0 * first;
}

#define realloc(p, n)             sys_realloc(p, n)
#define calloc(n, size)           memset(sys_realloc(NULL, n *size), 0, n *size)
#define free(p)                   free(block_take(p))
#define exit(n)                   (self->code = (n), leave(EXITS))
#define abort()                   exit(-1)
#define clock_gettime(clock, t)   sys_clock(clock, t)
#define time(t)                   ((time_t)(sim.now / SECOND))
#define poll(fds, n, timeout)     sys_poll(fds, n, timeout)
#define socket(family, type, how) handle_fd(handle_new(SOCKET, NULL))
#define setsockopt(...)           sys_fine(__VA_ARGS__)
#define bind(fd, to, n)           sys_fine(0, memcpy(&handle_of(fd)->address, to, n))
#define getsockname(fd, to, n) \
    sys_fine(0, memcpy(to, &handle_of(fd)->address, 16))
#define listen(fd, n)         sys_fine(handle_of(fd)->kind = LISTENER)
#define accept(fd, from, n)   sys_accept(fd)
#define connect(fd, to, n)    sys_connect(fd, to)
#define send(fd, p, n, flags) sys_send(fd, p, n)
#define recv(fd, p, n, flags) sys_recv(fd, p, n)
#define shutdown(fd, how)     sys_fine(fd)
#define close(fd)             handle_close(handle_of(fd), false)
#define pipe(fds)             sys_pipe(fds)
#define write(fd, p, n)       sys_write(fd, (const char *)(p), n)
#define read(fd, p, n)        sys_recv(fd, p, n)
#define open(...)             sys_open(__VA_ARGS__)
#define fcntl(fd, what, x)                                    \
    (what == F_DUPFD_CLOEXEC                                  \
         ? handle_fd(handle_new(FILES, handle_of(fd)->inode)) \
         : sys_fine(fd, x))
#define pwrite(fd, p, n, at)       sys_pwrite(fd, p, n, at)
#define pread(fd, p, n, at)        sys_pread(fd, p, n, at)
#define signal(number, handler)    SIG_DFL
#define ftruncate(fd, n)           sys_ftruncate(fd, (size_t)(n))
#define posix_fallocate(fd, at, n) sys_fallocate(fd, (size_t)(n))
#define fstat(fd, st)              sys_fstat(fd, st)
#define lseek(fd, at, from)        handle_of(fd)->inode->size
#define fsync(fd)                  sys_fsync(fd)
#define rename(from, to)           sys_rename(from, to)
#define unlink(path)               sys_rename(path, NULL)
#define access(path, mode)         (*disk_name(&self->disk, path) > 0 ? 0 : -1)
#define mkdir(path, mode)          sys_fine(0, path)
#define chdir(path)                sys_fine(0, path)
#define statvfs(path, fs)          sys_statvfs(fs)
#define getaddrinfo(...)           sys_getaddrinfo(__VA_ARGS__)
#define freeaddrinfo(found)        sys_fine(0, found)
#define sigaction(...)             sys_fine(__VA_ARGS__)
#define pthread_create(...)        sys_fine(0, __VA_ARGS__)
#define main                       estoraje_main

#include "../estoraje.c"
#include "../ring.c"
#undef main

/* ------------------------------------------------------------------- Nodes */

/* A process has ended: its memory and its descriptors are gone. */
static void host_end(struct host *h, enum fate fate) {
    static const char *const how[] = {
        [EXITS] = "ends", [KILLED] = "is killed", [POWERLESS] = "has no power"};
    unsigned index = (unsigned)(h - hosts);
    uint64_t down = between(MS, once_in(3) ? 30 * MS : 2 * SECOND);
    bool left = fate == EXITS &&
                ((h->code == 2 && h->removing) ||
                 strstr(h->said, "has a copy of this directory") != NULL);
    bool damaged =
        fate == EXITS && sim.rotten &&
        sscanf(h->said, "estoraje: data/%15s is damaged", h->bad) == 1;

    trace("%s %s", h->name, how[fate]);
    if (damaged || (sim.phase != TROUBLE && h->bad[0] != 0)) {
        *disk_name(&h->disk, h->bad) = 0; /* as README says */
        memcpy(h->disk.kept, h->disk.seen, sizeof h->disk.kept);
        h->bad[0] = 0;
    }
    if (fate == EXITS && !left && !(h->code == 0 && h->stopping) && !damaged &&
        strstr(h->said, "cannot write") == NULL)
        fail("%s ended with %d: %s", h->name, h->code, h->said);
    while (h->memory != NULL)
        free(h->memory + 1);
    for (struct handle *s = handles; s < handles + HANDLES; s++)
        if (s->kind != UNUSED && s->machine == index)
            handle_close(s, fate == POWERLESS);
    if (fate == POWERLESS) {
        disk_lose(&h->disk);
        h->full = 0; /* that leaves some room */
        for (int i = 0; i < MACHINES; i++)
            cuts[index][i] = cuts[i][index] = sim.now + down / 2;
    }
    if (h->then != NULL)
        disk_copy(&h->disk, h->then);
    h->removing |= h->then == &h->copy; /* the id in it may have been */
    h->node = NULL;
    h->then = NULL;
    h->polls = h->busy = h->job = h->fuse = 0;
    h->stopping = h->failed = false;
    sim.actors[index].next = left ? NEVER : sim.now + down;
}

/* What main() does. Before poll() nothing of a turn has happened, so that it
   may begin anew. */
static void host_loop(struct host *h) {
    node = h->node;
    if (h->node == NULL) {
        trace("%s starts", h->name);
        node_start(h->args);
        h->node = node;
    }
    if (h->job != 0 && h->job <= sim.now) {
        h->job = 0;
        job_step(); /* as another thread does */
    }
    if (h->stopping && node_may_end())
        node_end();
    node_turn();
    sim.actor->next = now_here() + between(5, 50);
}

/* Tells where a node stands with the partition of a key, if that is new. */
static void host_tell(struct host *h) {
    static const char *const states[] = {"is none of it", "is out", "closed",
                                         "open"};
    const struct node *n = h->node;
    char key[] = {'k', (char)('0' + about), 0}, text[sizeof h->told],
         of[40] = "";
    uint64_t hash[2];

    if (!tracing || about == WORDS || n == NULL || n->view == NULL)
        return;
    ring_hash((uint8_t *)key, 2, n->cluster.secret, hash);
    const struct part *part = &n->parts[ring_partition(hash[0], n->partitions)];
    const struct log *log = &part->log;
    for (unsigned i = 0; i < part->share->count; i++)
        snprintf(of + strlen(of), 8, " %s",
                 n->view->members[part->share->holders[i]].name);
    snprintf(text, sizeof text,
             "epoch %" PRIu64 " of%s: %s; has up to %" PRIu64
             ".%u, settled %" PRIu64 ".%u",
             part->share->epoch, of, states[part->state], log->last >> 32,
             (unsigned)log->last, log->settled >> 32, (unsigned)log->settled);
    if (strcmp(text, h->told) != 0)
        trace("    %s: %s", h->name, text);
    memcpy(h->told, text, sizeof text);
}

/* A log gives way to its copy, which must know since when the pieces of large
   values are needed no more: somebody may still read them. */
static void copy_check(void) {
    const struct log *log = &node->compacting->log, *copy = &node->copy;

    for (size_t i = 0; i < log->upload_count; i++)
        for (size_t k = 0; k < copy->upload_count; k++)
            if (log->uploads[i].id == copy->uploads[k].id &&
                log->uploads[i].last > copy->uploads[k].last &&
                log->uploads[i].pieces == log->uploads[i].end) /* none gone */
                fail("%s forgets since when a value is replaced", self->name);
}

/* Whoever becomes a replica must have all that is settled and was not lost. */
static void host_check(struct host *h) {
    const struct node *n = h->node;

    if (n == NULL || n->view == NULL || n->me == NODES_MAX || sim.poor) {
        memset(h->guest, 0, sizeof h->guest);
        return;
    }
    for (unsigned p = 0; p < n->partitions; p++) {
        const struct part *part = &n->parts[p];
        bool guest = !share_has(part->share, n->me);

        for (unsigned i = 0; h->guest[p] && !guest && i < HOSTS; i++) {
            const struct node *o = hosts[i].node;

            if (o != NULL && o->view != NULL && part->log.loaded &&
                o->parts[p].share->epoch <= part->share->epoch &&
                o->parts[p].log.settled > part->log.last)
                fail("%s is a replica without what is settled", h->name);
        }
        h->guest[p] = guest;
    }
}

/* A node's turn. */
static void host_run(unsigned index) {
    struct host *h = &hosts[index];

    sim.actor->next = h->busy;
    if (sim.now < h->busy)
        return;
    self = h;
    outcome = RETURNS;
    if (setjmp(jump) == 0)
        host_loop(h);
    self = NULL;
    host_tell(h);
    host_check(h);
    if (outcome >= EXITS) {
        host_end(h, outcome);
        return;
    }
    h->busy = now_here();
    if (h->job == 0 && handle_of(h->node->todo[0])->first != NULL)
        h->job = later(h->busy, h->hangs) + between(50, 5 * MS);
    if (h->job != 0 && h->job < sim.actor->next)
        sim.actor->next = h->job;
}

/* ----------------------------------------------------------------- Clients */

static struct history *history;
static unsigned reviewed; /* of the reads at the end */

static struct user {
    int fd; /* -1: it asks nothing */
    unsigned host;
    uint64_t until;
    size_t op;             /* what it asks */
    char etags[WORDS][17]; /* the last one that it saw of each key... */
    uint64_t known[WORDS]; /* ...and its value */
    char text[16384];      /* of the answer */
} users[USERS];

/* Connects to a node at once, if it listens. */
static bool user_connect(struct user *u, unsigned host) {
    struct addrinfo hints = {0}, *found;

    u->host = host;
    u->fd = socket(0, 0, 0);
    getaddrinfo(hosts[host].name, "8000", &hints, &found);
    memcpy(&handle_of(u->fd)->address, found->ai_addr, found->ai_addrlen);
    handle_of(u->fd)->remote = host;
    socket_arrive(handle_of(u->fd));
    if (handle_of(u->fd)->other != NULL)
        return true;
    close(u->fd);
    u->fd = -1;
    return false;
}

/* Makes the text of a value: its number, again and again. */
static void value_text(uint64_t value, char *text, size_t n) {
    for (size_t i = 0; i < n; i += strlen(text + i))
        snprintf(text + i, n - i + 1, "%" PRIu64 ",", value);
}

/* The value that a body has; one that nobody writes if it is mixed up. */
static uint64_t value_read(const char *body) {
    uint64_t value = strtoull(body, NULL, 10);
    char text[4096];

    value_text(value, text, strlen(body));
    return strcmp(body, text) == 0 ? value : NEVER;
}

/* Sends a request. */
static void user_send(struct user *u, const struct history_op *op) {
    static const char *const methods[] = {"GET", "PUT", "DELETE"};
    char value[4096] = "", condition[64] = "";
    bool gives_up = op->kind == HISTORY_WRITE && once_in(30);

    if (op->kind == HISTORY_WRITE)
        value_text(op->value, value, once_in(8) ? between(21, 4000) : 21);
    if (op->conditional && op->expected == 0)
        snprintf(condition, sizeof condition, "If-None-Match: *\r\n");
    else if (op->conditional)
        snprintf(condition, sizeof condition, "If-Match: \"%s\"\r\n",
                 u->etags[op->key]);
    snprintf(u->text, sizeof u->text,
             "%s /k%u HTTP/1.1\r\nHost: h\r\nContent-Length: %zu\r\n%s\r\n%s",
             methods[op->kind], op->key, strlen(value), condition, value);
    piece_add(handle_of(u->fd)->other, BYTES, u->text,
              strlen(u->text) - (gives_up ? between(1, strlen(value)) : 0));
    u->text[0] = '\0';
    u->op = history_begin(history, op);
    if (gives_up) {
        history_end(history, u->op, HISTORY_FAILED, 0, false, sim.now);
        close(u->fd);
        u->fd = -1;
        return;
    }
    sim.actor->next = u->until = sim.now + 10 * SECOND;
}

/* Chooses what to ask, and whom. At the end each key is read from each node. */
static void user_begin(struct user *u) {
    struct history_op op = {.client = (unsigned)(u - users), .begin = sim.now};
    unsigned host = (unsigned)between(0, HOSTS - 1);

    sim.actor->next = sim.now + 5 * MS;
    op.key = (unsigned)between(0, WORDS - 1);
    op.kind = (enum history_kind)between(0, 2);
    if (sim.phase == REVIEW) {
        op.kind = HISTORY_READ;
        op.key = reviewed % WORDS;
        host = reviewed++ / WORDS;
    }
    if (sim.phase == PEACE || host >= HOSTS || !user_connect(u, host))
        return;
    op.value = op.kind == HISTORY_WRITE ? history_count(history) + 1 : 0;
    op.expected = once_in(2) ? 0 : u->known[op.key];
    op.conditional = op.kind != HISTORY_READ && once_in(2) &&
                     (op.kind == HISTORY_WRITE || op.expected != 0);
    user_send(u, &op);
}

/* Whether an answer has come whole. */
static bool user_answered(const struct user *u) {
    const char *body = strstr(u->text, "\r\n\r\n");
    const char *length = strstr(u->text, "Content-Length: ");
    size_t n = length != NULL ? strtoul(length + 16, NULL, 10) : 0;

    return body != NULL && strlen(body + 4) >= n;
}

/* Records how a request ended: with an answer, or without. */
static void user_end(struct user *u) {
    int status = user_answered(u) ? atoi(u->text + 9) : 0;
    const char *body = strstr(u->text, "\r\n\r\n");
    const char *etag = strstr(u->text, "ETag: ");
    struct history_ref ref = {history_at(history, u->op), u->op};
    uint64_t value = status == 200 ? value_read(body + 4) : ref.op->value;
    enum history_outcome how = HISTORY_UNKNOWN;
    char line[HISTORY_LINE_SIZE];

    if ((status >= 200 && status < 300) || status == 404 || status == 412)
        how = HISTORY_OK;
    else if (status == 503 || status == 507)
        how = HISTORY_FAILED;
    if (how == HISTORY_OK && etag != NULL) {
        snprintf(u->etags[ref.op->key], 17, "%s", etag + 7);
        u->known[ref.op->key] = value;
    }
    history_at(history, u->op)->existed = status == 204;
    history_end(history, u->op, how, value, status == 412, sim.now);
    if (about == WORDS || about == ref.op->key)
        trace("h%u answers: %s", u->host, history_format(history, u->op, line));
    if (sim.phase == REVIEW && how != HISTORY_OK && !hosts[u->host].removing)
        fail("at rest h%u answers: %s", u->host,
             history_format(history, u->op, line));
    if (sim.phase == REVIEW && how == HISTORY_OK) {
        if (sim.left[ref.op->key] != NEVER && sim.left[ref.op->key] != value)
            fail("the replicas differ: %s",
                 history_format(history, u->op, line));
        sim.left[ref.op->key] = value;
    }
    if (status == 507 && ref.op->kind == HISTORY_DELETE)
        fail("a full disk refuses a deletion: %s",
             history_format(history, u->op, line));
    close(u->fd);
    u->fd = -1;
    sim.actor->next = sim.now + (sim.phase == REVIEW ? 0 : between(1, 60 * MS));
}

static void user_run(unsigned index) {
    struct user *u = &users[index];
    size_t n = strlen(u->text);
    ssize_t more;

    if (u->fd < 0) {
        user_begin(u);
        return;
    }
    sim.actor->next = u->until;
    if (handle_events(handle_of(u->fd), &sim.actor->next) & POLLIN) {
        sim.actor->next = sim.now + 1;
        more = recv(u->fd, u->text + n, sizeof u->text - 1 - n, 0);
        u->text[n + (more > 0 ? (size_t)more : 0)] = '\0';
        if (more <= 0 || user_answered(u))
            user_end(u);
    } else if (sim.now >= u->until) { /* as nobody is there who could answer */
        if (handle_of(u->fd)->other != NULL)
            fail("h%u does not answer #%zu", u->host, u->op);
        user_end(u);
    }
}

/* ------------------------------------------------------------------ Faults */

/* Why the cluster is not at rest, with each partition where the ring wants it.
   NULL: it is. */
static const char *unrest(void) {
    const struct view *v = NULL;
    unsigned members = 0;

    for (unsigned i = 0; i < HOSTS; i++) {
        const struct node *n = hosts[i].node;

        if (n == NULL && sim.actors[i].next == NEVER)
            continue; /* it takes no part */
        if (n == NULL || hosts[i].stopping || hosts[i].failed ||
            hosts[i].fuse > 0 || sim.actors[i].next > sim.now + 100 * MS ||
            n->view == NULL || n->me == NODES_MAX ||
            (n->view->members[n->me].status != READY && n->copies > 0))
            return "a node has not joined, sleeps, or is about to fail";
        if (v != NULL && v->number != n->view->number)
            return "the nodes have different views";
        v = n->view;
        members++;
        for (unsigned k = 0; k < NODES_MAX; k++)
            if (k != n->me && v->members[k].id != 0 &&
                n->now > n->peers[k].heard + 2 * BEAT_MS)
                return "a node is not heard";
        for (unsigned p = 0; p < n->partitions; p++) {
            const struct share *s = &v->shares[p];

            if (n->copies > 0 && /* 0: all were told to leave, and nobody can */
                (s->count != n->copies ||
                 memcmp(s->holders, n->ring + p * n->copies, n->copies) != 0))
                return "a partition is not where it should be";
            if (share_rank(s, n->me) < s->count && n->parts[p].state < OPEN)
                return "a partition is not open";
            if (sim.phase == PEACE && share_rank(s, n->me) == 0 &&
                n->parts[p].log.settled < n->parts[p].log.last)
                return "a write is not settled";
            for (size_t k = 0; k < n->parts[p].log.upload_count; k++)
                if (n->parts[p].log.uploads[k].key == 0 && sim.phase == PEACE)
                    return "parts of a value are left over";
        }
    }
    for (unsigned i = 0; i < USERS && sim.phase == PEACE; i++)
        if (users[i].fd >= 0)
            return "a client has no answer";
    for (struct handle *s = handles; s < handles + HANDLES; s++)
        if (sim.phase == PEACE && s->kind == SOCKET && s->first != NULL &&
            s->machine < HOSTS && s->remote < HOSTS && !s->dead)
            return "a write may still be on its way";
    for (unsigned i = 0; i < NODES_MAX; i++)
        members -= v->members[i].id != 0;
    return members != 0 ? "a node that is gone is in the view" : NULL;
}

/* Has something happen to a process in the midst of what it does. */
static bool fault_plan(struct host *h, enum fate fate) {
    if (h->node == NULL || h->fuse > 0)
        return false;
    h->fuse = (unsigned)between(1, 60);
    h->fate = fate;
    return true;
}

/* Asks a node to take another one out, if enough are left. */
static void fault_remove(struct host *h, unsigned by) {
    static uint64_t ignored;
    struct user somebody;
    unsigned runs = 0;
    char text[100];

    for (unsigned i = 0; i < HOSTS; i++)
        runs += hosts[i].node != NULL;
    if (runs < 4 || sim.cloned || h->node == NULL ||
        !user_connect(&somebody, by))
        return;
    trace("h%u is asked to remove %s", by, h->name);
    h->removing = true;
    handle_of(somebody.fd)->wake = &ignored;
    snprintf(text, sizeof text,
             "DELETE /_nodes/delete/%s HTTP/1.1\r\nHost: h\r\n\r\n", h->name);
    piece_add(handle_of(somebody.fd)->other, BYTES, text, strlen(text));
}

/* A byte of a log changes on the disk, if two other nodes have all. */
static void fault_rot(struct host *h) {
    if (h->bad[0] != 0 || h->node == NULL || unrest() != NULL ||
        h->node->copies < 3)
        return;
    struct log *log = &h->node->parts[between(0, h->node->partitions - 1)].log;
    struct inode *f = log->fd < 0 ? NULL : handle_of(log->fd)->inode;
    if (f == NULL || f->size <= LOG_HEAD)
        return;
    size_t at = between(LOG_HEAD, f->size - 1);
    f->now[at] ^= 1;
    f->disk[at] ^= 1;
    memcpy(h->bad, log->name, sizeof h->bad);
    sim.rotten = true;
    trace("a byte of %s changes at %s", h->bad, h->name);
}

/* A node is killed, and its disk is replaced; maybe all others are killed, too,
   if two of them are left with all. */
static void fault_lose(struct host *h) {
    bool three = h->node->copies > 2 && h->node->revision == store.revision;
    unsigned all = three && once_in(2) ? HOSTS : 0;

    for (unsigned i = 0; i < HOSTS; i++)
        if (hosts[i].node != NULL && hosts[i].node->etcd_swaps)
            all = 0; /* a replica may be on its way out */
    fault_plan(h, KILLED);
    h->then = h->copy.used > 0 && once_in(2) ? &h->copy : &blank;
    sim.careful = h->then == &blank;
    h->copy.used *= !sim.careful;      /* that was of another id */
    for (unsigned i = 0; i < all; i++) /* at once, so that all stay replicas */
        if (hosts[i].node != NULL)
            host_end(&hosts[i], KILLED);
}

/* Something goes wrong. One node, `loser`, may lose what was acknowledged: a
   majority still has it. */
static void fault_run(unsigned loser) {
    unsigned index = (unsigned)between(0, HOSTS - 1);
    unsigned other = (unsigned)between(0, HOSTS - 1);
    struct host *h = &hosts[index];
    uint64_t until = sim.now + between(0, once_in(3) ? 4 * SECOND : SECOND / 2);
    uint64_t what = between(1, 16);

    sim.actor->next = sim.now + between(MS, SECOND / 2);
    sim.careful =
        sim.careful && (hosts[loser].then != NULL || unrest() != NULL);
    if (sim.careful) {
        return;
    } else if (what == 1) {
        fault_plan(h, KILLED);
    } else if (what == 2 && (sim.always || sim.poor || index == loser)) {
        for (unsigned i = index != loser && once_in(2) ? 0 : index; i <= index;
             i++)
            fault_plan(&hosts[i], POWERLESS);
    } else if (what == 3 && sim.actors[index].next < sim.now + SECOND / 2) {
        h->sleep = until - sim.now;
        fault_plan(h, SLEEPS);
    } else if (what == 4 || what == 6) { /* cut off from one machine, or all */
        unsigned who = what == 6 ? ETCD_AT : index;
        bool all = what == 6 || once_in(2);

        trace("h%u is cut off from %s", who, all ? "all" : hosts[other].name);
        for (unsigned i = 0; i <= ETCD_AT; i++)
            if (i != who && (all || i == other))
                cuts[who][i] = cuts[i][who] = until;
    } else if (what == 5) {
        for (int i = 0; i < 20; i++) {
            struct handle *s = &handles[between(0, HANDLES - 1)];

            if (once_in(2))
                socket_break(s);
            else if (s->kind == SOCKET && s->other != NULL &&
                     s->machine != s->remote && s->machine < HOSTS &&
                     s->remote < HOSTS)
                s->dead = s->other->dead = true;
        }
    } else if (what == 7 && h->node != NULL) {
        h->full = until, h->spare = 0;
    } else if (what == 8) {
        h->hangs = until;
    } else if (what == 9) {
        h->fails = h->failed = true;
    } else if (what == 10) {
        h->stopping = h->node != NULL;
    } else if (what == 11) {
        fault_remove(h, other);
    } else if (what == 12 && sim.actors[index].next == NEVER) {
        disk_copy(&h->disk, &blank); /* a new node joins */
        disk_copy(&h->copy, &blank);
        sim.actors[index].next = sim.now;
    } else if (what == 13 && h->copy.used == 0) {
        disk_copy(&h->copy, &h->disk);
    } else if (what == 14 && index == loser && unrest() == NULL &&
               h->node != NULL && h->node->copies > 1) {
        fault_lose(h);
    } else if (what == 15 && other == loser && unrest() == NULL &&
               hosts[other].node != NULL && hosts[other].node->copies > 1 &&
               sim.actors[index].next == NEVER) { /* its machine is cloned */
        disk_copy(&h->disk, &hosts[other].disk);
        sim.cloned = true;
        sim.actors[index].next = sim.now;
        h->removing = true; /* the other one may be, before they meet */
    } else if (what == 16 && index == loser && !sim.poor && !sim.cloned) {
        fault_rot(h);
    }
}

/* All is mended, and whoever is down starts. */
static void faults_end(void) {
    bool leave = false; /* some may still have to */

    trace("no more faults");
    sim.phase = PEACE;
    sim.actors[HOSTS + USERS].next = NEVER;
    memset(cuts, 0, sizeof cuts);
    for (unsigned i = 0; i < HOSTS; i++)
        leave |= hosts[i].removing;
    for (unsigned i = 0; i < HOSTS; i++) {
        struct host *h = &hosts[i];

        h->full = h->hangs = h->spare = h->fuse = 0;
        /* Somebody has to restart these, if two are left or one has most. */
        if ((h->bad[0] != 0 && sim.actors[i].next != NEVER) ||
            (h->node != NULL && h->failed && (leave || h->node->copies < 3)))
            host_end(h, KILLED);
        h->fails = h->failed = false;
        if (h->node == NULL && sim.actors[i].next != NEVER)
            sim.actors[i].next = sim.now;
    }
}

/* --------------------------------------------------------------- A history */

/* Goes from event to event for some time, or until the cluster rests, if it is
   to do that. */
static void world_run(uint64_t time, bool rest) {
    uint64_t until = sim.now + time;

    while (sim.now < until && sim.wrong[0] == '\0') {
        struct actor *a = sim.actors;

        for (unsigned i = 1; i < sizeof sim.actors / sizeof *a; i++)
            if (sim.actors[i].next < a->next)
                a = &sim.actors[i];
        if (rest && a->next / (20 * MS) > sim.now / (20 * MS) &&
            unrest() == NULL)
            return;
        sim.now = later(a->next, sim.now);
        sim.late = 0;
        sim.actor = a;
        a->run(a->index);
    }
    if (rest && sim.wrong[0] == '\0')
        fail("%s", unrest());
}

/* Makes a new world from a seed. Three nodes start soon. */
static void world_make(uint64_t seed) {
    unsigned partitions, loser;

    memset(&sim, 0, sizeof sim);
    memset(&store, 0, sizeof store);
    memset(cuts, 0, sizeof cuts);
    sim.random = seed * 1000003;
    sim.now = 1000 * SECOND;
    sim.slow = once_in(4) ? 5 * MS : MS / 2;
    sim.always = once_in(2);
    sim.poor = !sim.always && once_in(4);
    sim.walled = (unsigned)between(0, 3 * HOSTS);
    partitions = 1u << between(0, 2);
    loser = (unsigned)between(0, HOSTS - 1);
    for (unsigned i = 0, n = 0; i < HOSTS; i++, n = 0) {
        struct host *h = &hosts[i];

        memset(h, 0, offsetof(struct host, disk));
        disk_copy(&h->disk, &blank);
        disk_copy(&h->copy, &blank);
        snprintf(h->name, sizeof h->name, "h%u", i);
        snprintf(h->line, sizeof h->line,
                 "estoraje -name %s -host %s -etcd http://h5:2379 -partitions "
                 "%u -sync %s",
                 h->name, h->name, partitions,
                 sim.always ? "always" : "second");
        for (char *p = strtok(h->line, " "); p != NULL; p = strtok(NULL, " "))
            h->args[n++] = p;
        h->clock = i * 1000 * SECOND;
        sim.actors[i] = (struct actor){NEVER, host_run, i, i};
        if (i < 3)
            sim.actors[i].next = sim.now + between(0, 300 * MS);
    }
    for (unsigned i = 0; i < USERS; i++) {
        users[i] = (struct user){.fd = -1};
        sim.actors[HOSTS + i] =
            (struct actor){sim.now + SECOND, user_run, i, USERS_AT};
    }
    sim.actors[HOSTS + USERS] =
        (struct actor){NEVER, fault_run, loser, USERS_AT};
    history = history_new();
    reviewed = 0;
}

/* Runs a history. Whether it was as it should be; if not, it says why. */
static bool world_history(uint64_t seed) {
    world_make(seed);
    world_run(between(0, SECOND / 2), false);
    if (once_in(2))
        fault_plan(&hosts[between(0, 2)], KILLED);
    world_run(30 * SECOND, true);
    sim.actors[HOSTS + USERS].next = sim.now;
    world_run(between(SECOND, 5 * SECOND), false);
    faults_end();
    world_run(30 * SECOND, true);
    sim.phase = REVIEW;
    memset(sim.left, 255, sizeof sim.left); /* NEVER */
    while (sim.wrong[0] == '\0' && reviewed < HOSTS * WORDS)
        world_run(20 * MS, false);
    world_run(100 * MS, false);
    if (sim.wrong[0] == '\0' && !sim.poor && history_check(history) != NULL) {
        fail("%s", history->error);
        about = history_at(history, history->error_index)->key;
    }
    if (sim.wrong[0] != '\0')
        fprintf(stderr, "SEED=%" PRIu64 ": %s\n", seed, sim.wrong);
    if (getenv("DIGEST") != NULL) {
        printf("%" PRIu64 " %016" PRIx64 "\n", seed, sim.digest ^ sim.random);
        fflush(stdout);
    }
    for (unsigned i = 0; i < HOSTS; i++)
        host_end(&hosts[i], KILLED);
    for (struct handle *s = handles; s < handles + HANDLES; s++)
        if (s->kind != UNUSED)
            handle_close(s, true);
    history_free(history);
    return sim.wrong[0] == '\0';
}

/* A number from the environment; 1 if it is not there. */
static uint64_t setting(const char *name) {
    return getenv(name) != NULL ? strtoull(getenv(name), NULL, 10) : 1;
}

/* Two processes take every other seed each. */
int main(void) {
    uint64_t seed = setting("SEED"), count = setting("HISTORIES"), failed = 0;
    pid_t other = count > 1 ? fork() : -1;
    int status = 0;

    tracing = getenv("TRACE") != NULL;
    for (uint64_t i = other == 0; i < count; i += other < 0 ? 1 : 2)
        if (!world_history(seed + i) && ++failed == 1 && !tracing) {
            tracing = true;
            world_history(seed + i);
            tracing = false;
        }
    if (other == 0)
        return failed < 255 ? (int)failed : 255;
    if (other > 0 && waitpid(other, &status, 0) == other)
        failed += WIFEXITED(status) ? (uint64_t)WEXITSTATUS(status) : count / 2;
    printf("%" PRIu64 " passed, %" PRIu64 " failed\n", count - failed, failed);
    return failed > 0;
}
