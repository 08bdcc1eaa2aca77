/*
 * fuzz.c - Fuzz all that a node reads, with libFuzzer.
 *
 * Each input gets a new node, which runs from main() on, in our thread. We are
 * its disk, its clock, its workers, a client, etcd, and its only peer b.
 *
 * An input is a list of steps, such as "the client sends this text". We take
 * the next step whenever the node would sleep in poll(). Random bytes would
 * never get past a checksum, so a text can have marks, for which we fill in the
 * checksums and lengths. Each target has a first input, from which libFuzzer
 * derives the others. That input must get a known response, which shows that
 * this file still speaks the server's formats.
 *
 * No input may cause a memory error, undefined behaviour, a failed assertion or
 * an endless loop, and no client or peer may make a node exit with an error. A
 * salvage and an import must pass the checks in the sections of those names.
 *
 * To repeat a failure, and to see what the node logs and sends:
 *
 *     TARGET=peer VERBOSE=1 build/fuzzer build/fuzz-peer-crash-...
 */
#define _GNU_SOURCE
#include "fuzz.h"

#include <assert.h>
#include <errno.h>
#include <netinet/in.h>
#include <setjmp.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/param.h>

#include "../../ring.h"

#define COUNT(array) (sizeof(array) / sizeof((array)[0]))

/* ---- Inputs. Each of these bytes begins a step, and a text follows it. */

#define CLIENT  "\xe0" /* The client sends the text. */
#define REQUEST "\xe1" /* b sends it on a link that b has dialed. */
#define REPLY   "\xe2" /* b sends it where it got its latest request. */
#define ETCD    "\xe3" /* etcd sends it instead of its next reply. */
#define STORED  "\xe4" /* etcd has it as the view from now on. */
#define WRITE   "\xe5" /* Its first line names a file, which gets the rest. */
#define RESTART "\xe6" /* The node crashes, and starts again. */
#define WAIT    "\xe7" /* 100 seconds pass. */
#define FULL    "\xe8" /* The disk becomes full, or has room again. */
#define IMPORT  "\xe9" /* The client imports the text, and the input ends. */

/* These marks are for use within a text. */
#define END           "\xf0"
#define RECORD(text)  "\xf1" text END /* Put its checksum and size before it. */
#define MESSAGE(text) "\xf2" text END /* See text_seal_message(). */
#define HEADER(text)  "\xf3" text END /* Append a log header's checksum. */
#define VIEW(text)    "\xf4" text END /* Append the checksum of a view. */
#define BASE64(text)  "\xf5" text END
#define OP_ID         "\xf6" /* The id in the node's latest request. */
#define NOW           "\xf7" /* The wall clock. */
#define LONG          "\xf8" /* 250 times x. */
#define HUGE          "\xf9" /* 66,000 times x, so two make a large value. */
#define LAST_LINE     "\xfa" /* That of an export, for the text so far. */
#define NEXT_FRAME    "\xfb" /* Zeros up to the next frame of a journal. */
#define SECTION(text) "\xfc" text END /* That of log 1 in a saved index. */

#define ENCLOSING_MARKS "\xf1\xf2\xf3\xf4\xf5\xfc"

/* rules.mk gives the server a journal of these small sizes. */
constexpr int JOURNAL_BYTES = 16384;
constexpr int FRAME_BYTES = 128;

/* Every random number is ID, and so that is the id of the node a. */
#define ID    "1111111111111111"
#define EPOCH "estoraje 5 cluster " ID " epoch "
#define A     "0 a 127.0.0.1 8000 " ID " Ready lost 00000000 in 0 done 0\n"
#define B(status) \
    "1 b b 8001 2222222222222222 " status " lost 00000000 in 0 done 0\n"
#define C(status) \
    "31 c ::1 8002 3333333333333333 " status " lost 00000001 in 0 done 3\n"

#define SETS(old, new)                                               \
    "partition 00 old " #old " new " #new "\npartition 01 old " #old \
    " new " #new "\n"

/* The node's own salt is 11111111, like all of its random numbers. */
#define LOG(nn, rest) \
    nn ".data\n" HEADER("estoraje 6 " nn " 5be07755 " rest " ")
#define EMPTY_LOG(nn) LOG(nn, "000001 shut 000000000039")

#define COMMIT(frame, excerpts) \
    RECORD(frame "-5be07755 0 commit \n" excerpts "\n")

/* The key x is in partition 1. */
#define VERSION(digit) "000000000000000" #digit "-0000000000000001"
#define FOUND          RECORD(VERSION(7) " 00000000 x text/plain\nfound\n")
#define HTTP           " HTTP/1.1\r\n"
#define GET(path)      CLIENT "GET /" path HTTP "\r\n"
#define PUT            CLIENT "PUT /x" HTTP "Content-Length: 1\r\n\r\n1"
#define KEYS(lines)    REPLY MESSAGE("KEYS " OP_ID " 0 0 0 0 0 0 0 0 \n" lines)
#define FIRST_LINE     "estoraje export 1\n"
#define RANGE(kvs) \
    "HTTP/1.0 200 OK\r\n\r\n{\"responses\":[{\"response_range\":{" kvs "}}]}"
#define KVS(base64) "\"kvs\":[{\"value\":\"" base64 "\"}]"

/* clang-format off */
static const struct target {
    const char *name;
    bool is_cluster, may_fail;
    const char *steps; /* The other steps are just bytes for this target. */
    const char *first_input, *expected;
} targets[] = {
    {"http", false, false, CLIENT WAIT FULL,
     CLIENT "POST /a%20b?1" HTTP "TTL: 5\r\nContent-Type: a/b\r\n"
            "Expect: 100-continue\r\nTransfer-Encoding: chunked\r\n\r\n"
     CLIENT "2;x\r\nfo\r\n3\r\nund\r\n0\r\nA: " LONG "\r\n\r\n"
     PUT GET("?list&sizes&prefix=a+") GET("_metrics") GET("_nodes/x")
     GET("?list&after=a%20&limit=1") GET("_export?prefix=a")
     CLIENT "PUT /_import" HTTP "Content-Length: 58\r\n\r\n"
            FIRST_LINE LAST_LINE
     CLIENT "HEAD http://a/x" HTTP "If-None-Match: W/\"1\", *\r\n\r\n"
     CLIENT "DELETE /x HTTP/1.0\r\nConnection: keep-alive\r\n\r\n"
     CLIENT "GET /a%20b" HTTP "Range: bytes=-9\r\nIf-Range: x\r\n\r\n"
     CLIENT "GET /a%20b" HTTP "Range: bytes=1-3\r\n\r\n"
     CLIENT "DELETE /a%20b?recurse" HTTP "\r\n" WAIT
     CLIENT "PUT /x" HTTP "Host: a.localhost:1\r\n\r\n" WAIT
     CLIENT "PUT /x" HTTP "x-amz-copy-source: y\r\n\r\n" WAIT
     CLIENT "PUT //_import" HTTP "Content-Length: 0\r\n\r\n" WAIT,
     "\r\n\r\noun"},

    {"import", false, false, IMPORT FULL,
     IMPORT FIRST_LINE /* Nothing repairs the checksum of the first record. */
            "e3059c2a 00000050 0006640955290221-cd06959ee4f39b20 00000000 x "
            "text/plain\nhello\n"
            RECORD(VERSION(1) " 00001000 _nodes%20" LONG " a/b; c=d\n\n")
            RECORD(VERSION(2) " 00000001 deleted \n\n")
            RECORD(VERSION(4) " 00000000 _healthy " LONG "\n1\n")
            LAST_LINE,
     "imported 3 keys, and skipped 1 "},

    {"peer", true, false, CLIENT REQUEST REPLY WAIT FULL,
     REQUEST MESSAGE("STORE 1 " NOW " 1 0 0 0 40 0 0 y\n"
                     RECORD("5-1 1 y \n\n"))
             MESSAGE("QUERY 2 " NOW " 1 0 0 0 0 0 0 y\n")
             MESSAGE("FETCH 3 " NOW " 0 0 0 0 9 0 0 y\n")
             MESSAGE("LIST 4 " NOW " 0 0 0 0 0 3 0 y\n" "x\n")
             MESSAGE("PING 0 0 0 0 0 0 0 0 0 \n")
     GET("x")
     REPLY MESSAGE("HAVE " OP_ID " 0 0 0 7 1 40 0 0 x\n")
     REPLY MESSAGE("RECORD " OP_ID " 0 0 0 0 0 40 0 0 x\n" FOUND)
     REPLY MESSAGE("HAVE " OP_ID " 0 0 0 7 1 40 0 0 x\n")
     REQUEST MESSAGE("STORE 6 " NOW " 1 0 0 0 0 0 0 x\n"
                     RECORD(VERSION(8) " 00000000 x a/b\n" HUGE HUGE "\n"))
             MESSAGE("FETCH 5 " NOW " 0 0 0 0 0 0 0 x\n")
     CLIENT "HEAD /x" HTTP "\r\n"
     REPLY MESSAGE("HAVE " OP_ID " 0 0 0 8 1 203e4 0 0 x\n"
                   "0 203e4 8-1 0 x a/b\n")
     REPLY MESSAGE("PONG 0 " NOW " 0 0 0 0 0 0 40 \n" "0 203e4 ")
     GET("_nodes/x") GET("?list&sizes&after=a&limit=2")
     KEYS("w 1-1 0 1\nw more\n") KEYS("x 8-1 0 203a0\nz 1-1 1\n")
     GET("_export?prefix=x") KEYS("") KEYS("x 9-1 0 5\n")
     REPLY MESSAGE("HAVE " OP_ID " 0 0 0 8 1 203e4 0 0 x\n")
     REPLY MESSAGE("HAVE " OP_ID " 0 0 0 8 1 203e4 0 0 x\n")
     PUT WAIT,
     "end of the export: 1 keys"},

    {"log", false, true, CLIENT WRITE RESTART WAIT FULL,
     WRITE LOG("01", "000001 shut 000000000200")
           RECORD("5-1 00000001 x \n\n") RECORD("6-1 1000 x a/b\n" LONG "\n")
           "damage" RECORD(VERSION(6) " 00000000 x \n" FOUND FOUND "\n")
           FOUND "torn"
     WRITE "accept-loss\n" RESTART FULL GET("x") FULL PUT WAIT RESTART
     GET("?list"),
     "\r\n\r\nfound"},

    /* A lap has 95 frames, of which these commits take three and two. The
     * other log has the old format. */
    {"journal", false, true, CLIENT WRITE RESTART WAIT FULL,
     WRITE "00.data\n"
           HEADER("estoraje 4 partition 00 synced 0000000000000039 ")
     WRITE LOG("01", "000002 open 000000000039") "torn"
     WRITE "estoraje.journal\n"
           HEADER("estoraje 6 journal 5be07755 00000000005f 000000000062 ")
           NEXT_FRAME COMMIT("5f", "1 2 39 1c\n" RECORD("5-1 1 x \n\n")
                                  "1 1 39 fa\n" LONG)
           NEXT_FRAME COMMIT("62", "1 2 55 50\n" FOUND)
           NEXT_FRAME "00000000 30 64-5be07755 0 commit \n" LONG NEXT_FRAME
     RESTART GET("x") PUT RESTART WAIT WRITE "accept-loss\n" RESTART,
     "\r\n\r\nfound"},

    /* Without the index, the node would find the damage, and exit. */
    {"index", false, true, CLIENT WRITE RESTART WAIT FULL,
     WRITE LOG("01", "000001 shut 000000000090") FOUND "damage\n"
     WRITE "estoraje.index\n"
           SECTION("estoraje index 1 size 90 inode 0000000000000000 "
                   "changed 0.0\n"
                   HEADER("estoraje 6 01 5be07755 000001 shut 000000000090 ")
                   "x 39 50 4b 7-1 0 \n"
                   "y 89 7 7 5-1 1 0 7 5-1 1 y a/b\n")
     RESTART GET("x") CLIENT "HEAD /x" HTTP "\r\n" GET("?list&sizes")
     GET("_export") PUT WAIT,
     "\r\n\r\nfound"},

    {"view", true, true, CLIENT REQUEST STORED WRITE RESTART WAIT,
     STORED VIEW(EPOCH "3\n" A B("Ready") C("Joining") SETS(3, 80000003))
     REQUEST MESSAGE("VIEW 0 0 0 0 0 0 0 0 0 \n"
         VIEW(EPOCH "4\n" A B("Leaving") C("Ready") SETS(3, 80000001)))
     WRITE "view\n" VIEW(EPOCH "5\n" A B("Ready") C("Ready") SETS(3, 3))
     RESTART GET("_cluster_status") WRITE "accept-loss\n"
     CLIENT "DELETE /_nodes/delete/b" HTTP "\r\n" WAIT,
     "{\"epoch\":5,"},

    {"etcd", true, true, CLIENT ETCD RESTART,
     ETCD "HTTP/1.0 400 Bad Request\r\n\r\n{\"message\": \"no leader\"}"
     ETCD RANGE("")
     ETCD RANGE(KVS(BASE64(
         VIEW(EPOCH "3\n" A B("Ready") C("Joining") SETS(3, 80000003)))))
     GET("_cluster_status"),
     "{\"epoch\":3,"},
}, *target;
/* clang-format on */

static const char *input, *input_end;
static unsigned long long now_us, latest_op_id;

/* ---- Texts. What does not fit into a text is left out. */

struct text {
    size_t len;
    char data[200000];
};

static void text_add(struct text *text, const char *data, size_t len) {
    if (len >= sizeof text->data - text->len)
        return;
    memcpy(text->data + text->len, data, len);
    text->len += len;
    text->data[text->len] = '\0';
}

/* Insert a formatted number at an offset. */
static void text_insert(struct text *text, size_t offset, const char *format,
                        unsigned long long number) {
    char word[32];
    size_t len = (size_t)sprintf(word, format, number), old_len = text->len;

    text_add(text, word, len);
    if (text->len == old_len)
        return;
    memmove(text->data + offset + len, text->data + offset, old_len - offset);
    memcpy(text->data + offset, word, len);
}

static bool starts_with(const char *text, const char *start) {
    return strncmp(text, start, strlen(start)) == 0;
}

static uint32_t text_checksum(const struct text *text, size_t start) {
    return (uint32_t)ring_hash(0, text->data + start, text->len - start);
}

/* Replace all from `start` on by its base64, without padding. */
static void text_encode(struct text *text, size_t start) {
    static const char digits[] = "ABCDEFGHIJKLMNOPQRSTUVWXYZ"
                                 "abcdefghijklmnopqrstuvwxyz0123456789+/";
    static unsigned char plain[sizeof text->data];
    size_t len = text->len - start;

    memcpy(plain, text->data + start, len + 1);
    text->len = start;
    for (size_t bit = 0; bit < 8 * len; bit += 6) {
        int pair = plain[bit / 8] << 8 | plain[bit / 8 + 1];
        text_add(text, &digits[(pair >> (10 - bit % 8)) % 64], 1);
    }
}

/* Complete the message that begins at `start`. The size and the checksum of its
 * body go before the last word of its line, and the line's checksum first. */
static void text_seal_message(struct text *text, size_t start) {
    const char *line = text->data + start;
    size_t line_len = strcspn(line, "\n") + 1;
    const char *space = memrchr(line, ' ', line_len);

    if (space == nullptr || start + line_len > text->len)
        return;
    size_t key_at = (size_t)(space + 1 - text->data);
    size_t body_len = text->len - start - line_len;
    bool is_record = line[0] == 'S' || line[0] == 'R';
    uint32_t sum = text_checksum(text, start + line_len);

    text_insert(text, key_at, "%llx ", is_record || body_len == 0 ? 0 : sum);
    text_insert(text, key_at, "%llx ", body_len);
    text_insert(text, start, "%08llx ",
                (uint32_t)ring_hash(0, line, text->len - start - body_len));
}

/* Append the last line of an export. Each line that begins with a checksum
 * counts as a record, whether or not the checksum is right. */
static void text_end_export(struct text *text) {
    unsigned count = 0, sum = 0;
    char line[64];

    for (const char *at = text->data; (at = strchr(at, '\n')) != nullptr;
         at++) {
        if (strspn(at + 1, "0123456789abcdef") == strlen("checksum")) {
            count++;
            sum += (unsigned)strtoul(at + 1, nullptr, 16);
        }
    }
    sprintf(line, "end of the export: %u keys, sum %08x\n", count, sum);
    text_add(text, line, strlen(line));
}

/* Append zeros up to a frame's end. The file begins after the line with its
 * name. */
static void text_fill_frame(struct text *text) {
    static const char zeros[FRAME_BYTES];
    size_t file_bytes = text->len - strcspn(text->data, "\n") - 1;

    text_add(text, zeros,
             (FRAME_BYTES - file_bytes % FRAME_BYTES) % FRAME_BYTES);
}

/* Put the two slots of a saved index before the section of log 1. */
static void text_seal_section(struct text *text, size_t start) {
    const size_t slot_bytes = strlen("000000000000 000000000000 00000000\n");
    size_t len = text->len - start;

    text_insert(text, start, "%08llx\n", text_checksum(text, start));
    text_insert(text, start, "%012llx ", len);
    text_insert(text, start, "%012llx ", 2 * slot_bytes);
    text_insert(text, start, "%08llx\n", 0);
    text_insert(text, start, "%012llx 000000000000 ", 0);
}

/* Do what a mark asks for with the part of a text from `start` on. */
static void text_seal(struct text *text, size_t start, char mark) {
    size_t len = text->len - start;

    if (mark == RECORD("")[0]) {
        text_insert(text, start, "%08llx ", strlen("checksum the-size ") + len);
        text_insert(text, start, "%08llx ", text_checksum(text, start));
    } else if (mark == MESSAGE("")[0]) {
        text_seal_message(text, start);
    } else if (mark == HEADER("")[0]) {
        text_insert(text, text->len, "%08llx\n", text_checksum(text, start));
    } else if (mark == VIEW("")[0]) {
        text_insert(text, text->len, "checksum %08llx\n",
                    text_checksum(text, start));
    } else if (mark == SECTION("")[0]) {
        text_seal_section(text, start);
    } else {
        text_encode(text, start);
    }
}

static bool is_step(char byte) {
    return byte != '\0' && strchr(target->steps, byte) != nullptr;
}

/* Append the input up to the next step or END, and resolve its marks. */
static void text_expand(struct text *text) {
    static char filler[66000];

    if (filler[0] == '\0')
        memset(filler, 'x', sizeof filler);
    while (input < input_end && !is_step(*input)) {
        char byte = *input++;
        size_t start = text->len;

        if (byte == END[0]) {
            return;
        } else if (strchr(ENCLOSING_MARKS, byte) != nullptr && byte != '\0') {
            text_expand(text);
            text_seal(text, start, byte);
        } else if (byte == OP_ID[0] || byte == NOW[0]) {
            text_insert(text, start, "%llx",
                        byte == NOW[0] ? now_us : latest_op_id);
        } else if (byte == LONG[0] || byte == HUGE[0]) {
            text_add(text, filler, byte == LONG[0] ? 250 : sizeof filler);
        } else if (byte == NEXT_FRAME[0]) {
            text_fill_frame(text);
        } else if (byte == LAST_LINE[0]) {
            text_end_export(text);
        } else {
            text_add(text, &byte, 1);
        }
    }
}

static void text_set(struct text *text, const char *data, size_t len) {
    text->len = 0;
    text_add(text, data, len);
}

/* ---- The disk. Files are in memory, and outlive a restart. Each slot of
 * `names` has a descriptor of its own. An empty name is a free slot. */

constexpr int FIRST_FILE_FD = 3;

static char names[18][24];
static bool is_disk_full;

/* Return the slot of a file, or -1. */
static int file_find(const char *name) {
    for (int slot = 0; slot < (int)COUNT(names); slot++)
        if (strcmp(names[slot], name) == 0)
            return slot;
    errno = ENOENT;
    return -1;
}

/* A device or a directory is a new file that holds ID. */
int fake_open(const char *name, int flags, ...) {
    bool is_special = name[0] == '/' || name[0] == '.';
    int slot = file_find(name);

    if (slot >= 0 && (flags & O_TRUNC) != 0)
        ftruncate(FIRST_FILE_FD + slot, 0);
    if (slot >= 0)
        return dup(FIRST_FILE_FD + slot);
    slot = (flags & O_CREAT) != 0 ? file_find("") : -1;
    if (slot < 0 && !is_special)
        return -1;

    int fd = memfd_create("file", 0);
    if (!is_special) {
        snprintf(names[slot], sizeof names[slot], "%s", name);
        dup2(fd, FIRST_FILE_FD + slot);
    }
    return fd;
}

int fake_access(const char *name) {
    return file_find(name) < 0 ? -1 : 0;
}

/* No input could guess a file's inode and time, which a saved index needs. */
int fake_fstat(int fd, struct stat *info) {
    int result = fstat(fd, info);

    info->st_ino = 0;
    info->st_ctim = (struct timespec){};
    return result;
}

/* A node that may not look its directory up takes it to be in place. */
int fake_stat(const char *name, struct stat *info) {
    int slot = file_find(name);

    if (name[0] == '/')
        errno = EACCES;
    return slot < 0 ? -1 : fake_fstat(FIRST_FILE_FD + slot, info);
}

/* An empty `new_name` deletes the file. */
int fake_rename(const char *name, const char *new_name) {
    int slot = file_find(name), replaced = file_find(new_name);

    if (slot < 0)
        return -1;
    if (replaced >= 0)
        names[replaced][0] = '\0';
    strcpy(names[slot], new_name);
    return 0;
}

int fake_statvfs(struct statvfs *info) {
    *info = (struct statvfs){.f_frsize = 1 << 20};
    info->f_bavail = is_disk_full ? 40 : 1000;
    return 0;
}

/* Read a file, or as much of it as fits. A missing file is empty. */
static void file_load(const char *name, struct text *text) {
    int fd = fake_open(name, 0);
    ssize_t count = pread(fd, text->data, sizeof text->data - 1, 0);

    text->len = count > 0 ? (size_t)count : 0;
    text->data[text->len] = '\0';
    close(fd);
}

/* Take the step WRITE. The node may have the file open. We leave it half of the
 * slots for its own files. */
static void file_overwrite(struct text *text) {
    size_t name_len = strcspn(text->data, "\n");
    bool has_room = names[COUNT(names) / 2][0] == '\0';

    if (name_len == 0 || name_len == text->len || !has_room)
        return;
    text->data[name_len] = '\0';
    int fd = fake_open(text->data, O_CREAT | O_TRUNC);
    size_t len = text->len - name_len - 1;

    /* A journal that ends with a whole frame gets zeros up to its full size. */
    if (strcmp(text->data, "estoraje.journal") == 0 && len % FRAME_BYTES == 0)
        ftruncate(fd, JOURNAL_BYTES);
    pwrite(fd, text->data + name_len + 1, len, 0);
    close(fd);
}

/* ---- The process. A restart forgets all of this. A descriptor is 0 if there
 * is none. */

static struct process {
    void *allocations[10000];
    size_t allocation_count;
    void *(*worker)(void *);
    bool is_in_worker;
    int busy_iterations; /* Since the latest step. */

    int far_ends[1024]; /* Our end of each socket of the node. */
    int port;           /* The node has last looked this one up. */
    int listener, unaccepted, etcd_caller;
    int client, importer, link_from_b, links_to_b[4], latest_link;
} process;

static jmp_buf end_of_process;
static bool must_start; /* The files give the node no reason to refuse. */

/* An exit ends the input. */
[[noreturn]]
void fake_exit(int code) {
    assert(code == 0 || (target->may_fail && !must_start));
    input = input_end;
    longjmp(end_of_process, 1);
}

/* Remember an allocation, so that process_reset() can free it. */
void *fake_keep(void *memory) {
    assert(process.allocation_count < COUNT(process.allocations));
    return process.allocations[process.allocation_count++] = memory;
}

void fake_free(void *memory) {
    void **all = process.allocations;

    for (size_t i = process.allocation_count; i > 0; i--) {
        if (all[i - 1] == memory) {
            all[i - 1] = all[--process.allocation_count];
            break;
        }
    }
    free(memory);
}

int fake_clock(struct timespec *time) {
    time->tv_sec = (time_t)(now_us / 1000000);
    time->tv_nsec = (long)(now_us % 1000000 * 1000);
    return 0;
}

/* A worker returns when its pipe is empty, and we call it again and again. */
/* A job that asks for a thread of its own goes to the worker instead. */
int fake_thread(void *(*run)(void *), const void *job) {
    if (job != nullptr)
        return EAGAIN;
    process.worker = run;
    return 0;
}

static void worker_run(void) {
    if (process.worker == nullptr || process.is_in_worker)
        return;
    process.is_in_worker = true;
    process.worker(nullptr);
    process.is_in_worker = false;
}

int fake_pipe(int ends[2]) {
    return pipe2(ends, O_NONBLOCK);
}

/* Release everything, as the end of a process does. The server's section has
 * guard zones between its variables, so the sanitizers must look away. */
[[gnu::no_sanitize("address", "undefined")]]
static void process_reset(void) {
    extern volatile uint64_t __start_server[], __stop_server[];
    static uint64_t initial[1 << 18];
    static bool is_saved;
    size_t bytes = (uintptr_t)__stop_server - (uintptr_t)__start_server;

    assert(bytes <= sizeof initial);
    for (size_t i = 0; i < bytes / sizeof *initial; i++) {
        if (!is_saved)
            initial[i] = __start_server[i];
        __start_server[i] = initial[i];
    }
    is_saved = true;
    while (process.allocation_count > 0)
        free(process.allocations[--process.allocation_count]);
    closefrom(FIRST_FILE_FD + COUNT(names));
    memset(&process, 0, sizeof process);
}

/* ---- Salvage. After any damage, the node must keep the damaged file, and must
 * be able to start again. */

static struct text log_at_start;
static bool had_corrupt_file;

/* Check a node that has just read its logs. Restart it if it has salvaged. */
static void salvage_check(void) {
    static struct text kept;
    bool has_salvaged = !had_corrupt_file && file_find("01.corrupt") >= 0;

    must_start = has_salvaged;
    if (!has_salvaged)
        return;
    file_load("01.corrupt", &kept);

    /* A replay may have changed an open log, and added to any other. */
    if (strstr(log_at_start.data, " open ") == nullptr) {
        assert(kept.len >= log_at_start.len);
        assert(memcmp(kept.data, log_at_start.data, log_at_start.len) == 0);
    }
    longjmp(end_of_process, 1);
}

/* ---- The network. Each socket is one end of a pair. */

static struct text heard;        /* What receive() has last read. */
static struct text view_message; /* b sends this one on each link. */
static struct text etcd_view, etcd_reply;
static bool is_verbose, has_heard_expected;

int fake_resolve(const char *port, struct addrinfo **result) {
    static struct addrinfo address;

    process.port = atoi(port);
    *result = &address;
    return 0;
}

int fake_socket(void) {
    int ends[2];

    socketpair(AF_UNIX, SOCK_STREAM | SOCK_NONBLOCK, 0, ends);
    process.far_ends[ends[0]] = ends[1];
    return ends[0];
}

int fake_listen(int fd) {
    salvage_check();
    process.listener = process.far_ends[fd];
    return 0;
}

/* The node listens on loopback, and so it checks each Host. */
int fake_getsockname(struct sockaddr *address) {
    struct sockaddr_in loopback = {.sin_family = AF_INET,
                                   .sin_addr.s_addr = htonl(INADDR_LOOPBACK)};

    memcpy(address, &loopback, sizeof loopback);
    return 0;
}

/* Return our end of a new connection. A byte wakes the node's listener. */
static int dial(void) {
    process.unaccepted = fake_socket();
    write(process.listener, "", 1);
    return process.far_ends[process.unaccepted];
}

int fake_accept(int fd) {
    return read(fd, &(char){}, 1) == 1 ? process.unaccepted : -1;
}

/* Only etcd and b can be reached. */
int fake_connect(int fd, const struct sockaddr *, socklen_t) {
    if (process.port == 2379) {
        process.etcd_caller = fd;
        return 0;
    }
    for (size_t i = 0; i < COUNT(process.links_to_b); i++) {
        if (process.port == 8001 && process.links_to_b[i] == 0) {
            process.links_to_b[i] = process.far_ends[fd];
            return 0;
        }
    }
    close(process.far_ends[fd]);
    return -1;
}

/* Read into `heard`. If the node has closed its end, close ours too. */
static void receive(int *fd) {
    ssize_t count =
        *fd != 0 ? read(*fd, heard.data, sizeof heard.data - 1) : -1;

    heard.len = count > 0 ? (size_t)count : 0;
    heard.data[heard.len] = '\0';
    if (is_verbose)
        fputs(heard.data, stderr);
    if (strstr(heard.data, target->expected) != nullptr)
        has_heard_expected = true;
    if (count == 0) {
        if (*fd == process.latest_link)
            process.latest_link = 0;
        close(*fd);
        *fd = 0;
    }
}

/* Answer a transaction as etcd, for which every comparison succeeds. So a PUT
 * in the branch "failure", which only probes etcd, has no effect. */
static void etcd_serve(int fd) {
    receive(&fd);
    const char *put = strstr(heard.data, "\"success\":[{\"request_put");
    if (put != nullptr) {
        const char *value =
            strstr(put, "\"value\":\"") + strlen("\"value\":\"");
        text_set(&etcd_view, value, strcspn(value, "\""));
    }
    if (etcd_reply.len > 0)
        write(fd, etcd_reply.data, etcd_reply.len);
    else
        dprintf(fd, RANGE(KVS("%s")), etcd_view.data);
    text_set(&etcd_reply, "", 0);
    close(fd);
}

/* A worker waits for etcd's reply, so etcd must act now. And a start waits for
 * its workers by reading their pipe, so those must act now. */
ssize_t fake_read(int fd, void *to, size_t len) {
    if (fcntl(fd, F_GETPIPE_SZ) > 0)
        worker_run();
    if (fd == process.etcd_caller) {
        process.etcd_caller = 0;
        etcd_serve(process.far_ends[fd]);
    }
    return read(fd, to, len);
}

static bool has_verb(const char *line, const char *verb) {
    return strncmp(line + strnlen(line, strlen("checksum ")), verb,
                   strlen(verb)) == 0;
}

/* Put the view that the node has sent into a message of b. We must not just
 * echo the node's message. It has the generation of b, and the node would take
 * that for its own, and conclude that it has been rolled back. */
static void peer_adopt(const char *view, const char *view_end) {
    view_message.len =
        (size_t)sprintf(view_message.data, "VIEW 0 0 0 0 0 0 0 0 0 b\n%.*s",
                        (int)(view_end - view), view);
    text_seal_message(&view_message, 0);
}

/* Keep a link to b up, with the node's own view and with PONG. Replies to the
 * other requests are left to the input. */
static void peer_serve(int *link) {
    receive(link);
    for (char *line = heard.data, *end; *line != '\0'; line = end + 1) {
        char *view_end = strstr(line, "\nchecksum ");
        unsigned long long id;

        if (has_verb(line, "VIEW ") && view_end != nullptr) {
            view_end += strnlen(view_end, strlen("\nchecksum 00000000\n"));
            peer_adopt(strchr(line, '\n') + 1, view_end);
            write(*link, view_message.data, view_message.len);
        } else if (has_verb(line, "PING ")) {
            static struct text pong;

            pong.len = (size_t)sprintf(
                pong.data, "PONG 0 %llx 0 0 0 0 0 0 0 \n0 40 ", now_us);
            text_seal_message(&pong, 0);
            write(*link, pong.data, pong.len);
        } else if (sscanf(line, "%*8[0-9a-f] %*5[A-Z] %llx", &id) == 1) {
            latest_op_id = id;
            process.latest_link = *link;
        }
        end = strchr(line, '\n');
        if (end == nullptr)
            break;
    }
}

/* Send a text as b. A view needs a new link, since only the first message may
 * be one. For any other text, we first agree with the node on its view. */
static void peer_send(const struct text *text) {
    bool is_view = has_verb(text->data, "VIEW");

    if (process.link_from_b == 0 || is_view) {
        process.link_from_b = dial();
        dprintf(process.link_from_b, "NODE " ID "\r\n%s",
                is_view ? "" : view_message.data);
    }
    write(process.link_from_b, text->data, text->len);
}

/* ---- Import. The logs are empty before it. */

static bool is_an_export; /* The imported file has the right first line. */

/* Return whether a log has more than its header. */
static bool log_has_records(const char *name) {
    static struct text log;

    file_load(name, &log);
    return log.data[strcspn(log.data, "\n") + 1] != '\0';
}

/* Check the response to the import, once that has come. A file that does not
 * begin as an export must be refused, and must change nothing. */
static void import_check(void) {
    receive(&process.importer);
    if (heard.len == 0)
        return;
    if (starts_with(heard.data, "HTTP/1.1 200"))
        assert(is_an_export);
    else
        assert(starts_with(heard.data, "HTTP/1.1 400") || is_disk_full);
    if (!is_an_export)
        assert(!log_has_records("00.data") && !log_has_records("01.data"));
}

/* Take the step IMPORT. We send about eight chunks, which end anywhere. */
static void import_send(const struct text *text) {
    size_t chunk_bytes = text->len / 8 + 1;

    is_an_export = starts_with(text->data, FIRST_LINE);
    input = input_end;
    process.importer = dial();
    dprintf(process.importer,
            "PUT /_import" HTTP "Transfer-Encoding: chunked\r\n\r\n");
    for (size_t at = 0; at < text->len; at += chunk_bytes) {
        size_t len = MIN(chunk_bytes, text->len - at);

        dprintf(process.importer, "%zx\r\n", len);
        write(process.importer, text->data + at, len);
        dprintf(process.importer, "\r\n");
    }
    dprintf(process.importer, "0\r\n\r\n");
}

/* ---- Running an input */

/* Inputs with hundreds of restarts would take nearly all of the time. */
constexpr int STARTS_MAX = 6;

/* Take the next step of the input. Each takes a tick of the event loop, and
 * those of etcd take until the node asks it again. */
static void step_take(void) {
    static struct text text;

    while (input < input_end && !is_step(*input))
        input++;
    if (input == input_end)
        longjmp(end_of_process, 1);
    char step = *input++;
    text_set(&text, "", 0);
    text_expand(&text);
    now_us += step == ETCD[0] || step == STORED[0] ? 1000000 : 100000;

    if (step == CLIENT[0]) {
        if (process.client == 0)
            process.client = dial();
        write(process.client, text.data, text.len);
    } else if (step == REQUEST[0]) {
        peer_send(&text);
    } else if (step == REPLY[0] && process.latest_link != 0) {
        write(process.latest_link, text.data, text.len);
    } else if (step == ETCD[0]) {
        text_set(&etcd_reply, text.data, text.len);
    } else if (step == STORED[0]) {
        text_set(&etcd_view, text.data, text.len);
        text_encode(&etcd_view, 0);
    } else if (step == WRITE[0]) {
        file_overwrite(&text);
    } else if (step == RESTART[0]) {
        longjmp(end_of_process, 1);
    } else if (step == WAIT[0]) {
        now_us += 100000000;
    } else if (step == FULL[0]) {
        is_disk_full = !is_disk_full;
    } else if (step == IMPORT[0]) {
        import_send(&text);
    }
}

/* Let all others act, and take a step if the node has nothing to do even then.
 * The node logs only if stderr is ready. */
int fake_poll(struct pollfd *fds, nfds_t count, int timeout_ms) {
    if (fds[0].fd == STDERR_FILENO)
        return is_verbose ? 1 : 0;
    process.busy_iterations++;
    assert(process.busy_iterations < 10000); /* The node must come to rest. */

    worker_run();
    receive(&process.client);
    import_check();
    receive(&process.link_from_b);
    for (size_t i = 0; i < COUNT(process.links_to_b); i++)
        peer_serve(&process.links_to_b[i]);

    int ready = poll(fds, count, 0);
    if (ready > 0 || timeout_ms == 0)
        return ready;
    process.busy_iterations = 0;
    step_take();
    return poll(fds, count, 0);
}

/* Start a node, and return when it exits or crashes, or the input ends. */
static void process_run(void) {
    char name[] = "-name=a", etcd[] = "-etcd=http://etcd:2379";
    char *args[] = {"estoraje", target->is_cluster ? etcd : nullptr, name,
                    nullptr};

    process_reset();
    file_load("01.data", &log_at_start);
    had_corrupt_file = file_find("01.corrupt") >= 0;
    if (setjmp(end_of_process) == 0)
        fake_exit(server_main(target->is_cluster ? 3 : 1, args));
}

/* Run an input, with empty logs and a view that has a and b. */
int LLVMFuzzerTestOneInput(const uint8_t *data, size_t len) {
    static const char setup[] =
        BASE64(VIEW(EPOCH "2\n" A B("Ready") SETS(3, 3))) END
        "id\n" ID " a" END EMPTY_LOG("00") END EMPTY_LOG("01");
    static struct text file;

    now_us = 1000000000;
    latest_op_id = 0;
    is_disk_full = must_start = false;
    memset(names, 0, sizeof names);
    text_set(&view_message, "", 0);
    text_set(&etcd_reply, "", 0);
    text_set(&etcd_view, "", 0);
    input = setup;
    input_end = input + strlen(input);
    text_expand(&etcd_view);
    while (input < input_end) {
        text_set(&file, "", 0);
        text_expand(&file);
        file_overwrite(&file);
    }

    input = (const char *)data;
    input_end = input + len;
    for (int i = 0; i < STARTS_MAX && input < input_end; i++)
        process_run();
    return 0;
}

/* Choose the target, check its first input, and save that in the directory of
 * inputs, if the last argument is one. */
int LLVMFuzzerInitialize(int *argc, char ***argv) {
    const char *name = getenv("TARGET");
    char path[4096];

    for (size_t i = 0; i < COUNT(targets) && name != nullptr; i++)
        if (strcmp(targets[i].name, name) == 0)
            target = &targets[i];
    if (target == nullptr) {
        fputs("Set TARGET to http, import, peer, log, journal, index, view or "
              "etcd.\n",
              stderr);
        exit(2);
    }
    for (int slot = 0; slot < (int)COUNT(names); slot++)
        dup2(STDERR_FILENO, FIRST_FILE_FD + slot);
    const char *first = target->first_input;
    LLVMFuzzerTestOneInput((const uint8_t *)first, strlen(first));
    assert(has_heard_expected);
    is_verbose = getenv("VERBOSE") != nullptr;

    snprintf(path, sizeof path, "%s/first", (*argv)[*argc - 1]);
    FILE *file = fopen(path, "w");
    if (file != nullptr) {
        fputs(first, file);
        fclose(file);
    }
    return 0;
}
