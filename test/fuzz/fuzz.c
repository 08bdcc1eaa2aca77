/*
 * Fuzz what a node reads, with libFuzzer. The targets are http, peer, view, log
 * and etcd. To repeat a failure, run the program on the file that it has saved:
 *
 *   TARGET=peer build/fuzz/fuzz build/fuzz/peer-crash-...
 *
 * Random bytes would never get past a checksum. So an input is a script: it
 * builds a plausible message, record or view, and damages a few of its bytes,
 * after which we repair the checksums. No input may cause a memory error, a
 * failed assertion or an endless loop, and some targets check more than that.
 * A peer that knows the secret and lies may make the node exit, though.
 */
#define _GNU_SOURCE

#include <fcntl.h>
#include <netdb.h>
#include <poll.h>
#include <setjmp.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/statvfs.h>
#include <time.h>
#include <unistd.h>

/* ---- The node's world. Each input gets a new node, without threads or a
 * network. Its files and sockets are in memory, and we set its clock. */

#define FILES_MAX 1024

static jmp_buf on_exit_call;
static bool may_exit, accepts_loss;
static uint64_t fake_ms;
static bool was_opened[FILES_MAX];
static void *allocations[65536];
static size_t allocation_count;

static void *remember(void *memory) {
    allocations[allocation_count++] = memory;
    return memory;
}

static void *forget(void *memory) {
    size_t i = allocation_count;

    while (memory != NULL && allocations[--i] != memory)
        continue;
    if (memory != NULL)
        allocations[i] = allocations[--allocation_count];
    return memory;
}

static int fake_open(const char *name);

static int fake_clock(struct timespec *now) {
    now->tv_sec = (time_t)(fake_ms / 1000);
    now->tv_nsec = (long)(fake_ms % 1000 * 1000000);
    return 0;
}

static int fake_statvfs(struct statvfs *disk) {
    *disk = (struct statvfs){.f_frsize = 1, .f_bavail = 1 << 30};
    return 0;
}

/* Hashing has no branches worth exploring, and tracing it takes long. */
#pragma clang attribute push(__attribute__((no_sanitize("coverage"))), \
                             apply_to = function)
#include "../../ring.c"
#pragma clang attribute pop

/* With few partitions, a node starts faster. That changes the view's size. */
#undef PARTITIONS
#define PARTITIONS 6
#define _Static_assert(...) _Static_assert(true, "")

#define malloc(size)              remember(malloc(size))
#define calloc(count, size)       remember(calloc(count, size))
#define realloc(memory, size)     remember(realloc(forget(memory), size))
#define free(memory)              free(forget(memory))
#define _exit(status)             longjmp(on_exit_call, 1)
#define open(name, ...)           fake_open(name)
#define access(name, mode)        (accepts_loss ? 0 : -1)
#define rename(from, to)          0
#define unlink(name)              0
#define poll(fds, count, timeout) 0 /* This silences the log. */
#define getaddrinfo(...)          EAI_FAIL
#define statvfs(name, disk)       fake_statvfs(disk)
#define clock_gettime(clock, now) fake_clock(now)
#define time(result)              ((time_t)1000000)
#define main                      estoraje_main

/* The node's globals get a section of their own, so that we can clear them. The
 * macros above leave some of its variables unused. */
#pragma clang diagnostic push
#pragma clang diagnostic ignored "-Weverything"
#pragma clang section bss = "node"
#include "../../estoraje.c"
#pragma clang section bss = ""
#pragma clang diagnostic pop

extern uint64_t __start_node[], __stop_node[];
static struct buffer first_log; /* This is what the file 00.log contains. */
static off_t jobs_offset;

static int fake_open(const char *name) {
    int fd = memfd_create(name, 0);

    was_opened[fd] = true;
    if (strcmp(name, "00.log") == 0)
        assert(write(fd, first_log.data, first_log.len) >= 0);
    return fd;
}

/* Release and forget everything, as the end of a process does. The section has
 * guard zones between the globals, so the sanitizers must look away. */
__attribute__((no_sanitize("address", "undefined", "coverage"))) static void
node_destroy(void) {
    while (allocation_count > 0)
        free(allocations[allocation_count - 1]);
    for (int fd = 0; fd < FILES_MAX; fd++) {
        if (was_opened[fd])
            close(fd);
        was_opened[fd] = false;
    }
    for (volatile uint64_t *word = __start_node; word < __stop_node; word++)
        *word = 0;
    first_log = (struct buffer){0};
    jobs_offset = 0;
    fake_ms = 0;
    may_exit = accepts_loss = false;
}

/* Be the event loop and the workers, until there is nothing left to do. */
static void node_settle(void) {
    do {
        struct job job;

        has_work = false;
        for (int i = 0; i < client_count; i++)
            client_receive(clients[i], 0);
        node_step(fake_ms);
        send_all(fake_ms);
        while (pread(disk_jobs[1], &job, sizeof job, jobs_offset) > 0) {
            jobs_offset += (off_t)sizeof job;
            job.run(job.argument);
            job.finish(job.argument);
            has_work = true;
        }
    } while (has_work);
}

static void node_pass_time(uint64_t ms) {
    fake_ms += ms;
    node_tick(fake_ms);
    node_settle();
}

/* Start the node in slot 0, alone or with two peers. With peers, it has every
 * role in some chain. It always counts as standalone, so that the views that it
 * proposes are accepted without an etcd. */
static void node_start(bool has_peers) {
    static const struct chain roles[PARTITIONS] = {
        {.length = 3, {0, 1, 2}, NOBODY}, {.length = 3, {1, 0, 2}, NOBODY},
        {.length = 3, {1, 2, 0}, NOBODY}, {.length = 2, {1, 2}, NOBODY},
        {.length = 2, {1, 2}, 0},         {.length = 2, {1, 0}, 2}};
    struct view first = {.format = FORMAT};

    if (has_peers)
        memcpy(first.chains, roles, sizeof roles);
    for (int slot = has_peers ? 2 : 0; slot >= 0; slot--) {
        struct node node = {(uint32_t)slot + 1, .name = {"abc"[slot]}};
        plan_start(&first, slot, node);
    }
    first.checksum = view_checksum(&first);
    disk_jobs[1] = etcd_jobs[1] = fake_open("jobs");
    is_standalone = sync_always = has_started = true;
    etcd_is_usable = true;
    for (uint32_t i = 0; i < PARTITIONS; i++)
        partitions[i] =
            (struct partition){i, &view.chains[i], .log = log_recover(i)};
    unready_partition = partitions;
    protocol_start(&first, 0);
    node_settle();
    node_pass_time(2 * LEASE_GRANT_MS);
}

static struct client *client_connect(void) {
    struct client *c = calloc(1, sizeof *c);

    c->channel.fd = fake_open("client");
    clients[client_count++] = c;
    return c;
}

/* ---- Reading the script. After its end, it reads as zeros. */

static const uint8_t *script, *script_end;

static uint8_t take(void) {
    return script < script_end ? *script++ : 0;
}

static size_t take_below(size_t limit) {
    size_t high = limit > 256 ? take() : 0;
    return (high * 256 + take()) % limit;
}

/* Overwrite some bytes, but most often none. Small values are likelier to pass
 * for a slot or a type, so half of the values are small. */
static void damage(void *data, size_t len) {
    while (take() >= 240 && len > 0) {
        size_t offset = take_below(len);
        uint8_t value = take();

        ((uint8_t *)data)[offset] = take() % 2 == 0 ? value : value % 8;
    }
}

/* Append one of the phrases between bars. An @ stands for 1 to 2^17 letters. */
static void take_phrase(struct buffer *text, const char *phrases) {
    const char *choices[32] = {phrases};
    size_t count = 1;

    for (const char *c = phrases; *c != '\0'; c++)
        if (*c == '|')
            choices[count++] = c + 1;
    for (const char *c = choices[take() % count]; *c && *c != '|'; c++) {
        size_t len = *c == '@' ? (size_t)1 << take() % 18 : 1;

        buffer_reserve(text, len);
        memset(text->data + text->len, *c == '@' ? 'a' : *c, len);
        text->len += len;
    }
}

/* Write a record that follows `last` to 2 KiB of memory. Return its size. */
static uint32_t take_record(struct record *r, struct version last, char key) {
    uint32_t size = (uint32_t)sizeof *r + 1 + take();

    *r = (struct record){.version = {last.position + size, last.epoch, size},
                         .key_len = 1,
                         .kind = take() % 3};
    r->data[0] = key;
    damage(r, size);
    if (record_prefix_len(r) > r->version.size || r->version.size > 2 * KIB)
        return size;
    record_seal(r);
    return r->version.size;
}

/* Write a child of our view, in which a partition may have a new epoch. Nodes
 * trust each other in two points, which we therefore keep true: a changed chain
 * has another epoch, and a view's number fits into an epoch. */
static void take_view(struct view *next, const struct partition *p) {
    *next = view;
    view_advance(next);
    next->chains[p->id].epoch += take() % 2;
    damage(&next->chains[p->id], sizeof(struct chain));
    damage(next, sizeof *next);
    next->number %= INT32_MAX;
    for (int i = 0; i < PARTITIONS; i++) {
        struct chain *chain = &next->chains[i], *old = &view.chains[i];

        if (chain->epoch == old->epoch && memcmp(chain, old, sizeof *old) != 0)
            chain->epoch++;
    }
    next->checksum = view_checksum(next);
}

/* ---- HTTP: The responses do not depend on how the requests are split. */

static void take_request(struct buffer *text) {
    size_t start = text->len;

    take_phrase(text, "GET |PUT |HEAD |DELETE |POST ");
    take_phrase(text, "/a|/a|/b|/c|/@|/%2F.|/a?wait=1|/?list|/?list&prefix=a|/|"
                      "http://a/a|/_health|/_ready|/_metrics|/_nodes/a|"
                      "/_cluster_status|/_nodes/delete/b");
    take_phrase(text, " HTTP/1.1\r\nHost: a\r\n|"
                      " HTTP/1.0\r\nConnection: keep-alive\r\n");
    for (int count = take() % 3; count > 0; count--) {
        take_phrase(text, "TTL: 1|Content-Type: @|Content-Range: 1|Origin: a|"
                          "Expect: 100-continue|Connection: close|If-Match: *|"
                          "If-None-Match: W/\"000000010000000000000041\", @");
        take_phrase(text, "\r\n");
    }
    take_phrase(text,
                "\r\n|\r\n|\r\n|Content-Length: 2\r\n\r\nab|"
                "Content-Length: 131072\r\n\r\n@|"
                "Transfer-Encoding: chunked\r\n\r\n1;@\r\na\r\n0\r\n\r\n");
    damage(text->data + start, text->len - start);
}

/* Send the script's requests to a new node in pieces, and return a hash of all
 * responses. The clock moves only to end a request's wait. */
static uint64_t converse(size_t piece_len) {
    struct buffer text = {0};

    while (script < script_end && text.len < MIB / 4)
        take_request(&text);
    node_start(false);
    struct client *c = client_connect();
    piece_len += text.len / 256;
    while (text.len > 0) {
        size_t len = MIN(text.len, piece_len);

        buffer_add(&c->channel.in, text.data, len);
        buffer_drop(&text, len);
        client_receive(c, 0);
        while (client_waits_for_us(c) || c->channel.out.len > 0) {
            fake_ms += c->state == CLIENT_SUBMITTED ? 1000 : 0;
            node_settle();
        }
    }
    size_t len = (size_t)lseek(c->channel.fd, 0, SEEK_CUR);
    char *output = malloc(len);
    assert(pread(c->channel.fd, output, len, 0) >= 0);
    uint64_t hash = ring_hash(0, output, len);
    node_destroy();
    return hash;
}

static void fuzz_http(void) {
    size_t piece_len = 1 + take() % 32;
    const uint8_t *requests = script;
    uint64_t responses_to_whole = converse(MIB);

    script = requests;
    assert(converse(piece_len) == responses_to_whole);
}

/* ---- Peers and views: Two peers send anything, while clients wait. */

/* Return a peer's link. On a new one, we do not know the peer yet. */
static struct link *link_from(int slot) {
    if (links[slot].state == LINK_FREE)
        links[slot] = (struct link){LINK_OPEN, .slot = NOBODY,
                                    .channel.fd = fake_open("link")};
    return &links[slot];
}

/* Hand a message to a link. Its buffer gets no spare room, so that the
 * sanitizer notices a read beyond the end. */
static void link_deliver(struct link *link, struct message m, void *body) {
    struct buffer *in = &link->channel.in;

    message_encode(in, m, body);
    damage(in->data, in->len);
    char *exact = memcpy(malloc(in->len), in->data, in->len);
    free(in->memory);
    *in = (struct buffer){exact, in->len, exact, in->len};
    link_receive(link, 0);
}

static struct message heartbeat_from(int slot) {
    struct heartbeat heartbeat = {.disk_room = 1 << 30,
                                  .sender = view.nodes[slot].incarnation,
                                  .receiver = view.nodes[self].incarnation,
                                  .view_number = (uint32_t)view.number,
                                  .view_checksum = view.checksum,
                                  .fit = UINT32_MAX,
                                  .at_floor = UINT32_MAX};

    return (struct message){.type = MESSAGE_HEARTBEAT, .heartbeat = heartbeat};
}

/* Let a peer send an honest heartbeat, and grant a lease. */
static void peer_greet(int slot) {
    struct message lease = {.type = MESSAGE_LEASE, .requested_at = fake_ms};
    struct link *link = link_from(slot);

    message_encode(&link->channel.in, heartbeat_from(slot), NULL);
    message_encode(&link->channel.in, lease, NULL);
    link_receive(link, 0);
    node_settle();
}

/* Return any type, but most often one that the node is waiting for. */
static uint32_t take_type(const struct partition *p, int slot) {
    uint32_t type = take() % 32;

    if (type < MESSAGE_PIECE)
        return type;
    if (p->first_request && p->first_request->state == REQUEST_FORWARDED)
        return MESSAGE_RESULT;
    if (slot != p->successor.slot)
        return type % 2 == 0 ? MESSAGE_APPEND : MESSAGE_STORED;
    if (p->successor.state == OUTFLOW_IDLE)
        return MESSAGE_FETCH;
    return p->successor.state == OUTFLOW_REFUSED ? MESSAGE_COPY : MESSAGE_ACK;
}

/* Return a message about a key, and fill in its body. */
static struct message take_message(int slot, char key, void *body) {
    const struct partition *p = partition_of(&key, 1);
    struct message m = {.type = take_type(p, slot),
                        .partition = p->id,
                        .epoch = p->chain->epoch,
                        .version = log_last(p->copy ? p->copy : p->log)};

    if (m.type == MESSAGE_HEARTBEAT) {
        m = heartbeat_from(slot);
        m.body_len = take() % 2 == 0 ? 0 : sizeof view;
        take_view(body, p);
    } else if (m.type == MESSAGE_APPEND) {
        struct version last = {m.version.position, m.epoch, 0};
        m.body_len = take_record(body, last, key);
    } else if (m.type == MESSAGE_FORWARD) {
        *(struct arguments *)body = (struct arguments){.method = take() % 5,
                                                       .timeout_ms = 500,
                                                       .value_max = 128,
                                                       .key_len = 1,
                                                       .key = {key}};
        m.body_len = sizeof(struct arguments) + take();
        damage(body, m.body_len);
    } else if (m.type == MESSAGE_RESULT) {
        *(struct result *)body = (struct result){.outcome = take() % 16};
        m.request.id = p->first_request ? p->first_request->id : 0;
        m.request.state = REQUEST_DONE + take() % 3;
        m.body_len = sizeof(struct result) + take();
        damage(body, m.body_len);
    }
    damage(&m, sizeof m);
    m.body_len = MIN(m.body_len, sizeof view);
    return m;
}

/* Let a peer send a message, either whole or in pieces. */
static void peer_speak(int slot, char key) {
    struct view body = {0}; /* No other body is as large. */
    struct message m = take_message(slot, key, &body);
    struct message piece = {.type = MESSAGE_PIECE};
    struct link *link = link_from(slot);
    struct buffer bytes = {0};

    if (take() < 240) {
        link_deliver(link, m, &body);
        return;
    }
    message_encode(&bytes, m, &body);
    while (bytes.len > 0 && link->state == LINK_OPEN) {
        piece.body_len = (uint32_t)(bytes.len - take_below(bytes.len));
        link_deliver(link, piece, bytes.data);
        buffer_drop(&bytes, piece.body_len);
    }
}

/* Deliver a message, let time pass, or connect a client. A message usually
 * comes from a neighbor in the key's chain, and after a heartbeat. */
static void take_event(void) {
    uint8_t event = take();
    char key = (char)('a' + take() % 16);
    const struct partition *p = partition_of(&key, 1);
    int slot = event % 2 == 0 ? p->predecessor.slot : p->successor.slot;

    if (slot == NOBODY || event >= 224)
        slot = 1 + take() % 2;
    if (event < 240 && peer_links[slot] == NULL)
        peer_greet(slot);
    if (event % 16 < 12) {
        peer_speak(slot, key);
    } else if (event % 16 < 14) {
        for (int ticks = take() % 16; ticks >= 0; ticks--)
            node_pass_time(1000 / TICKS_PER_SECOND);
        peer_greet(slot);
    } else if (client_count < 16) {
        take_request(&client_connect()->channel.in);
    }
    node_settle();
}

static void cluster_start(void) {
    node_start(true);
    peer_greet(1);
    peer_greet(2);
    may_exit = true;
}

static void fuzz_peer(void) {
    cluster_start();
    while (script < script_end)
        take_event();
}

/* Views come from etcd here, between the other events. */
static void fuzz_view(void) {
    cluster_start();
    while (script < script_end) {
        struct view next;

        take_view(&next, &partitions[take() % PARTITIONS]);
        if (view_is_valid(&next))
            view_adopt_if_newer(&next);
        take_event();
    }
}

/* ---- Logs: Recovery yields only the bytes that were written, and never drops
 * any that were synced without the operator's consent. */

static void fuzz_log(void) {
    struct log_header header = {.format = FORMAT};
    struct record *record = calloc(1, 2 * KIB);
    struct buffer written = {0};

    buffer_add(&written, &header, sizeof header);
    for (int count = take() % 64; count > 0; count--) {
        struct version last = {written.len, 1, 0};
        buffer_add(&written, record, take_record(record, last, (char)take()));
    }
    header.synced_size = take_below(written.len + 1);
    header.checksum = checksum_struct(&header, sizeof header);
    memcpy(written.data, &header, sizeof header);

    buffer_add(&first_log, written.data, written.len - take_below(written.len));
    damage(first_log.data, first_log.len);
    accepts_loss = take() % 2 == 1;
    may_exit = true;
    const struct log *log = log_recover(0);

    may_exit = false;
    bool had_records = first_log.len > log_start();
    assert(log->size >= header.synced_size || accepts_loss || !had_records);
    for (uint64_t cursor = log_start(); cursor < log->size;) {
        const char *original = written.data + cursor;

        record = log_next(log, &cursor);
        assert(cursor <= written.len);
        assert(memcmp(record, original, record->version.size) == 0);
    }
}

/* ---- etcd: A whole reply is an answer, and one that is cut off is not. */

/* Parse the first `len` bytes of a reply. Return true if that is an answer. */
static bool is_answer(const char *reply, size_t len) {
    char *exact = calloc(1, len + 1);

    txn = (struct txn){.error = "no answer"};
    etcd_parse_reply(&txn, memcpy(exact, reply, len));
    return txn.error[0] == '\0';
}

static void fuzz_etcd(void) {
    struct view value = {0};
    struct buffer reply = {0};

    damage(&value, sizeof value);
    buffer_printf(&reply, "HTTP/1.0 200 OK\r\nReport-To: {\"a\":[{}]}\r\n\r\n"
                          "{\"header\":{},\"responses\":[{\"response_range\":{"
                          "\"header\":{},\"kvs\":[{\"value\":\"");
    base64_encode(&reply, &value, sizeof value);
    buffer_printf(&reply, "\"}],\"count\":\"1\"}}]}");
    assert(!is_answer(reply.data, take_below(reply.len)));
    assert(is_answer(reply.data, reply.len));
    assert(memcmp(&txn.answer, &value, sizeof value) == 0);

    /* Any other reply must merely do no harm. */
    reply.len = 0;
    while (script < script_end && reply.len < MIB / 4)
        take_phrase(&reply, "HTTP/1.0 200|HTTP/1.0 404|\r\n\r\n|response_range|"
                            "\"value\":\"|\"message\":\"|\"|]}|@");
    damage(reply.data, reply.len);
    is_answer(reply.data, reply.len);
}

/* ---- libFuzzer calls the last function with each input. */

static void fuzz(const char *target) {
    assert(target != NULL);
    if (strcmp(target, "http") == 0)
        fuzz_http();
    else if (strcmp(target, "peer") == 0)
        fuzz_peer();
    else if (strcmp(target, "view") == 0)
        fuzz_view();
    else if (strcmp(target, "log") == 0)
        fuzz_log();
    else if (strcmp(target, "etcd") == 0)
        fuzz_etcd();
    else
        abort();
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size) {
    script = data;
    script_end = data + size;
    data_path = "data";
    if (setjmp(on_exit_call) == 0)
        fuzz(getenv("TARGET"));
    else
        assert(may_exit);
    node_destroy();
    return 0;
}
