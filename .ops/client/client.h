/*
 * client.h - What estoraje-files, estoraje-backup and estoraje-restore share.
 *
 * Those commands begin in files.c, backup.c and restore.c. A function that
 * fails calls die(), unless its comment says that it returns the failure. A
 * command is short-lived, so it frees only the values that it transfers, and
 * what memory_release() covers.
 */
#ifndef CLIENT_H
#define CLIENT_H

/* These show POSIX.1-2024 and timegm(), which C libraries still hide. */
#define _XOPEN_SOURCE 700
#define _DEFAULT_SOURCE
#define _DARWIN_C_SOURCE
#define _NETBSD_SOURCE
#define __BSD_VISIBLE     1
#define _FILE_OFFSET_BITS 64

#include <assert.h>
#include <errno.h>
#include <fcntl.h>
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <time.h>
#include <unistd.h>

#include "../../ring.h"

#define COUNT(array) (sizeof(array) / sizeof((array)[0]))

/* These are the server's limits. */
constexpr size_t KEY_MAX = 1024;
constexpr size_t VALUE_MAX = 16 << 20;

/* ---- base.c: Memory, text and tables. */

/* Return memory that is all zero. memory_release() frees all that allocate()
 * has returned since a mark, which includes texts and the items of tables. */
void *allocate(size_t bytes);
const void *memory_mark(void);
void memory_release(const void *mark);
void *check_memory(void *memory);

#define NEW(type, ...) \
    ((type *)memcpy(allocate(sizeof(type)), &(type){__VA_ARGS__}, sizeof(type)))

[[gnu::format(printf, 1, 2)]]
char *format(const char *format, ...);
bool equals(const char *a, const char *b);
bool starts_with(const char *text, const char *prefix);
bool ends_with(const char *text, const char *suffix);
bool consists_of(const char *text, const char *characters);

#define DIGITS "0123456789"
#define HEX8   "########"
#define HEX16  HEX8 HEX8
#define HEX32  HEX16 HEX16
#define HEX64  HEX32 HEX32

/* If a text begins with a shape, in which # stands for any hex digit, return
 * the rest of the text. Otherwise, return null. */
const char *after(const char *text, const char *shape);
bool has_shape(const char *text, const char *shape);

/* A table is a growing array of pointers. It can be sorted and searched if each
 * item is a struct whose first member is `const char *name`. */
struct table {
    void **items;
    size_t count, capacity;
};

/* This also visits the items that are added meanwhile. The outer loop runs only
 * once, and declares the index.
 * NOLINTBEGIN(bugprone-macro-parentheses): It declares names. */
#define FOR_EACH(type, item, table)                                     \
    for (size_t item##_index = 0; item##_index == 0; item##_index = 1)  \
        for (type * item;                                               \
             (item = (type *)table_at(table, item##_index)) != nullptr; \
             item##_index++)
/* NOLINTEND(bugprone-macro-parentheses) */

void table_add(struct table *table, void *item);
void *table_at(struct table table, size_t index); /* Or null. */
struct table table_range(struct table table, size_t first, size_t count_max);
void table_sort_by(struct table table,
                   int (*compare)(const void *, const void *));

/* Return a sorted copy. Of several items with one name, it has the last. */
struct table table_sorted(struct table table);
void *table_find(struct table sorted, const char *name);
struct table table_with_prefix(struct table sorted, const char *prefix);
struct table split(const char *text, char separator);

/* ---- disk.c: Local files. */

struct bytes {
    char *data;
    size_t len;
};

FILE *file_open(const char *path, const char *mode);
void file_close(FILE *file, const char *path);
void file_write(const char *path, struct bytes content);
void file_sync(const char *path); /* It may be a directory. */

/* Return up to `len` bytes from an offset on, with a NUL after them. The caller
 * frees those. file_text() returns all, as a text that needs no free(). */
struct bytes file_read_part(const char *path, uint64_t offset, size_t len);
struct bytes file_read(const char *path);
struct bytes file_text(const char *path);

/* Give a file or a directory a new name. Return false if that is taken. */
[[nodiscard]]
bool file_publish(const char *path, const char *new_path);

/* ---- process.c: Messages, signals, children, and leaving nothing behind. */

extern const char *outcome; /* A failure's message begins with this. */
extern const char *scratch; /* A private directory for our own files. */
extern void (*before_exit)(void);

/* Create `scratch`. However we end from now on, our children end too, and both
 * `scratch` and any path `unfinished` are deleted. */
void process_begin(const char *scratch_path, const char *unfinished);
const char *temporary_path(const char *default_directory);
[[noreturn]]
void process_exit(int code);

/* Start a program that reads a text. Return -1 if it cannot be started. */
pid_t process_start(char *const arguments[], const char *input, int *output);
void process_end_children(void);

/* Die if a signal has asked us to stop. Long work calls this now and then. */
void process_check_signal(void);
void pause_ms(uint64_t milliseconds);
uint64_t random_number(void);

[[noreturn, gnu::format(printf, 1, 2)]]
void die(const char *format, ...);
[[gnu::format(printf, 1, 2)]]
void warn(const char *format, ...);

/* Unless all is well, die with "cannot VERB PATH" and the reason in errno. */
void require(bool is_ok, const char *verb, const char *path);

/* On a terminal, show "WHAT 3 of 7" until the next line comes. */
void progress(const char *what, uint64_t number, uint64_t count);
void progress_clear(void);

struct moment {
    struct timespec monotonic, real;
};

struct moment moment_now(void);

/* The monotonic clock may stand still while the machine sleeps, and the other
 * may be set to any time. So this returns whichever has advanced more. */
double seconds_since(struct moment then);

/* This goes by the monotonic clock alone, so it is never too much. */
double least_seconds_since(struct moment then);

/* ---- names.c: Keys, paths and URLs.
 *
 * A name may have any bytes. We keep it percent-encoded, so that it is one word
 * and can go into a URL. Each name has exactly one such "canonical" form:
 * letters, digits and /-._~:@=, stand for themselves, and all else is %XX. */

char *name_encode(const char *bytes);
char *name_decode(const char *name);

/* Each spelling of a key has one canonical form, and one in which a node stores
 * it. `to` needs room for three times the spelling. */
char *name_canonical(char *to, const char *spelling);
char *name_as_stored(char *to, const char *spelling);
char *canonical(const char *spelling);
bool key_fits(const char *key);
bool is_reserved(const char *key);   /* It is the path of an endpoint. */
bool has_dot_step(const char *path); /* That is "." or "..". */

char *path_parent(const char *path); /* It is "" if there is no slash. */
const char *path_last(const char *path);
char *path_join(const char *directory, const char *name);
char *path_trim(const char *path); /* Drop any slashes at its end. */

/* What comes before the keys in a URL. A message must use url_show() instead,
 * since this may have a password. */
extern const char *origin;

/* These check a URL from the command line, and set `origin`. The first returns
 * the URL's key. For the second, all of the URL leads to the store. */
const char *url_parse_key(const char *url);
void url_parse_store(const char *url);
const char *url_show(const char *key);

/* ---- arguments.c: The command line. */

extern const char *const COMMAND, *const USAGE;

/* Refuse the command line, with the exit code 2. */
[[noreturn]]
void misuse(const char *problem);
void check_argument(const char *argument);
void check_not_url(const char *path, const char *problem);

/* Return true if an argument is -NAME or --NAME. For an option with a value,
 * option_take() also takes "=VALUE" or the next argument, and returns that. */
bool option_is(const char *argument, const char *name);
const char *option_take(char ***arguments, const char *name);

/* ---- curl.c: One try at some requests, by one process of curl. */

enum method { GET, HEAD, PUT, DELETE };

struct request {
    enum method method;
    const char *target; /* A key, or a path with a query. */
    const char *header; /* One more header, or null. */
    const char *body;   /* The file that a PUT sends, or null for no bytes. */
    const char *reply;  /* The file for the body of the response, or null. */
    const char *head;   /* Likewise for its headers. */
    uint64_t bytes;     /* About how much it transfers. */
    int seconds_max;    /* For one try, or 0 for as long as it advances. */
    bool has_meter;     /* On a terminal, curl shows its progress. */
    bool is_optional;   /* A refusal counts as an absent key. */
    bool is_for_lock;   /* It does no harm if it takes effect late. */

    /* The result of the last try. `code` is that of curl, or else NO_RESULT. */
    int code, status;
    bool is_done;

    /* These belong to http.c. */
    struct request *next, *whole;
    struct bytes text;
};

constexpr int NO_RESULT = -1;
constexpr int CURL_CUT_OFF = 18;
constexpr int CURL_CANNOT_WRITE = 23;

constexpr size_t BATCH_REQUESTS = 2000;

struct batch {
    struct request *requests[BATCH_REQUESTS];
    size_t count;
    pid_t pid; /* It is 0 unless curl is running. */
    int output;
    FILE *lines;
    struct bytes text; /* Of those lines. */
};

void curl_start(struct batch *batch);

/* Wait for a moment. If curl has ended, fill in the results and return true. */
bool curl_await(struct batch *batch);

/* These are about a request that has just failed alone. */
bool failure_may_pass(const struct request *r);
const char *failure_explain(const struct request *r);

/* Return true if a try has certainly been applied, or certainly not. */
bool has_clear_answer(const struct request *r);

/* ---- http.c: Requests that are repeated until they succeed, or we die.
 *
 * Starting curl costs as much as a hundred small transfers. So a request first
 * waits in a queue, until somebody asks for a response or calls http_finish().
 * All that wait then run side by side, in no particular order. A response stays
 * on the disk until it is read, so read many in the order of their requests. */

struct request *http_queue(struct request request);
struct request *http_get(const char *key, uint64_t bytes);
struct request *http_head(const char *key);
struct request *http_list(const char *prefix);
struct request *http_list_some(const char *prefix, int limit);
void http_put(const char *key, struct bytes value, const char *type);
void http_delete(const char *key);
void http_finish(void);

/* Start the requests that wait, which must fit into one batch, and return at
 * once. No later request begins until they are done. */
void http_barrier(void);
void http_cancel(void); /* Drop the reads that have not begun. */
const char *http_new_file(void);

/* http_forget() frees all memory and all files from after a mark. */
struct http_mark {
    const void *memory;
    size_t file_count;
};

struct http_mark http_mark(void);
void http_forget(struct http_mark mark);

/* Send one request apart from the queue: once, or until it is done. The second
 * returns false instead of dying if the store is full. */
[[nodiscard]]
bool http_try(struct request *r);
[[nodiscard]]
bool http_send_if_room(struct request *r);

/* We call this before each batch, and while we wait. */
extern void (*http_heartbeat)(void);

/* Give the writes that are under way so long to end, and then end curl. Return
 * true if each write of this process has had a clear answer. */
bool http_wind_down(double seconds);

/* These wait for the response. The caller frees a body, but not a text. */
bool http_exists(struct request *r);
struct bytes http_body(struct request *r);
struct bytes http_text(struct request *r);
const char *http_header(struct request *r, const char *name); /* Or "". */
double http_write_time(struct request *r); /* From the ETag, in seconds. */

/* A "peek" gets only the start of a value, which may be huge and not ours.
 * http_whole() returns a request for all of it, which may be the peek. */
struct request *http_peek(const char *key);
struct request *http_whole(struct request *peek);

/* A key in a listing. */
struct key {
    const char *name;
    uint64_t bytes;
};

/* A listing is read from its file, and has only one key in memory. */
struct listing {
    struct request *request;
    FILE *file;
    char name[9 * KEY_MAX + 100];
    uint64_t bytes;
};

bool listing_next(struct listing *listing);

#define FOR_EACH_KEY(key, listed) \
    for (struct listing key = {.request = (listed)}; listing_next(&(key));)

struct table http_keys(struct request *listing); /* All of them, sorted. */

/* ---- export.c: The file that /_export sends, and /_import takes. */

struct record {
    const char *key, *type; /* The key is canonical. */
    struct bytes text, value;
    uint64_t offset;
    uint32_t checksum, expiry;
};

/* What export_scan() takes for a record. */
enum scope { ALL_RECORDS, IMPORTABLE_RECORDS };

struct export {
    enum { NO_EXPORT, DAMAGED, INTACT } state;
    uint64_t count;
    uint32_t sum;
};

/* Verify a file, and call `visit`, unless it is null, for each intact
 * record. */
struct export export_scan(const char *path, enum scope scope,
                          void (*visit)(const struct record *, void *),
                          void *argument);

/* Return the number of keys in a file's last line, or -1 if it has none. */
int64_t export_count_keys(const char *path);

/* Write an export. export_add() returns false if the record is damaged. */
struct export export_begin(FILE *out);
[[nodiscard]]
bool export_add(struct export *export, FILE *out, struct bytes record,
                uint32_t checksum);
void export_end(const struct export *export, FILE *out);

#endif
