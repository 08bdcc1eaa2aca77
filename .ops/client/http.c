/*
 * http.c - Requests that are repeated until they succeed, or we die.
 *
 * Bodies travel through files in `scratch`, so a request can be repeated. While
 * curl works on one batch, our caller prepares the next, or uses the last.
 */
#include "client.h"

#include <strings.h>

/* Two batches are on the disk at a time. A small file takes a whole block. */
constexpr uint64_t BATCH_BYTES = 32 << 20;
constexpr uint64_t BLOCK_BYTES = 4096;

/* This is enough for the first line of any list. */
constexpr size_t PEEK_BYTES = 2048;

static struct {
    struct request *first, **end;
    size_t count;
    uint64_t bytes;
} queue = {.end = &queue.first};

static struct batch running;
static size_t file_count;
static bool store_has_answered, has_doubt;

static void do_nothing(void) {
}

void (*http_heartbeat)(void) = do_nothing;

/* ---- Tries. */

static bool is_write(const struct request *r) {
    return r->method == PUT || r->method == DELETE;
}

/* Take note of the results of a batch, and leave only its failures in it. */
static void batch_settle(struct batch *b) {
    size_t count = b->count;

    b->count = 0;
    for (size_t i = 0; i < count; i++) {
        struct request *r = b->requests[i];

        if (r->status != 0)
            store_has_answered = true;
        if (is_write(r) && !r->is_for_lock && !has_clear_answer(r))
            has_doubt = true;
        if (!r->is_done)
            b->requests[b->count++] = r;
        else if (r->body != nullptr)
            unlink(r->body);
    }
}

static void running_start(void) {
    process_check_signal();
    http_heartbeat();
    curl_start(&running);
}

static void running_await(void) {
    while (!curl_await(&running)) {
        process_check_signal();
        http_heartbeat();
    }
    batch_settle(&running);
}

/* The heartbeat and the release of a lock use this function. So it calls no
 * heartbeat, and a signal does not end a request that has a time limit. */
bool http_try(struct request *r) {
    struct batch alone = {.requests = {r}, .count = 1};

    curl_start(&alone);
    while (!curl_await(&alone))
        if (r->seconds_max == 0)
            process_check_signal();
    batch_settle(&alone);
    return r->is_done;
}

/* The pauses between our tries add up to half a minute. If the store has never
 * answered, the URL is probably wrong, and the user should hear of that
 * soon. */
static bool may_repeat(const struct request *r, int tries, double seconds) {
    if (!failure_may_pass(r))
        return false;
    if (!store_has_answered)
        return tries <= 4 && seconds < 4;

    /* Each try at a frozen node takes over a minute. */
    return tries == 1 || (tries <= 14 && seconds <= 120);
}

/* Until a store has answered, the path may be the rest of a password. */
static const char *describe_failure(const struct request *r) {
    return format("%s: %s", url_show(store_has_answered ? r->target : ""),
                  failure_explain(r));
}

/* Repeat a request alone. Return false if it has failed for good. */
static bool repeat(struct request *r) {
    static bool has_said_so;
    struct moment began = moment_now();

    if (r->reply == nullptr)
        r->reply = http_new_file(); /* This gets the reason of a failure. */
    for (int tries = 1;; tries++) {
        running.requests[0] = r;
        running.count = 1;
        running_start();
        running_await();
        running.count = 0;
        if (r->is_done || !may_repeat(r, tries, seconds_since(began)))
            return r->is_done;
        if (store_has_answered && !has_said_so)
            warn("trying again, because of %s", describe_failure(r));
        has_said_so = has_said_so || store_has_answered;
        pause_ms(tries <= 5 ? 50U << tries : 3000);
    }
}

bool http_send_if_room(struct request *r) {
    http_finish();

    bool is_done = repeat(r);
    if (!is_done && r->status != 507)
        die("%s", describe_failure(r));
    return is_done;
}

/* Wait until the running batch is done. If some requests fail, we repeat one
 * alone, until the store works again. Only then do the others get a new try. */
static void running_finish(void) {
    while (running.count > 0) {
        if (running.pid != 0)
            running_await();
        if (running.count == 0)
            return;

        struct batch failed = running;
        bool is_done = repeat(failed.requests[0]);
        if (!is_done)
            die("%s", describe_failure(failed.requests[0]));
        for (size_t i = 1; i < failed.count; i++)
            running.requests[running.count++] = failed.requests[i];
        if (running.count > 0)
            running_start();
    }
}

bool http_wind_down(double seconds) {
    struct moment began = moment_now();
    bool has_writes = false;

    for (size_t i = 0; running.pid != 0 && i < running.count; i++)
        has_writes = has_writes || is_write(running.requests[i]);
    while (running.pid != 0 && !curl_await(&running))
        if (!has_writes || seconds_since(began) >= seconds)
            process_end_children();
    if (has_writes)
        batch_settle(&running);
    return !has_doubt;
}

/* ---- The queue. */

/* Finish the running batch, and begin the next. A batch of one request is left
 * to running_finish(), which would otherwise have to try it twice. */
static void queue_advance(void) {
    uint64_t bytes = 0;

    running_finish();
    while (queue.first != nullptr && running.count < BATCH_REQUESTS) {
        struct request *r = queue.first;

        if (running.count > 0 && bytes + r->bytes > BATCH_BYTES)
            break;
        running.requests[running.count++] = r;
        bytes += r->bytes;
        queue.first = r->next;
        queue.count--;
    }
    queue.bytes -= bytes;
    if (queue.first == nullptr)
        queue.end = &queue.first;
    if (running.count > 1)
        running_start();
}

void http_barrier(void) {
    queue_advance();
    assert(queue.first == nullptr);
    if (running.count == 1)
        running_start();
}

void http_finish(void) {
    while (running.count > 0 || queue.first != nullptr)
        queue_advance();
}

void http_cancel(void) {
    queue = (typeof(queue)){.end = &queue.first};
    running_finish();
}

const char *http_new_file(void) {
    return format("%s/%zu", scratch, file_count++);
}

struct http_mark http_mark(void) {
    http_finish();
    return (struct http_mark){memory_mark(), file_count};
}

void http_forget(struct http_mark mark) {
    http_finish();
    while (file_count > mark.file_count)
        unlink(format("%s/%zu", scratch, --file_count));
    memory_release(mark.memory);
}

struct request *http_queue(struct request request) {
    struct request *r = allocate(sizeof *r);

    *r = request;
    r->bytes = r->bytes > BLOCK_BYTES ? r->bytes : BLOCK_BYTES;
    if (r->method == GET && r->reply == nullptr)
        r->reply = http_new_file();
    *queue.end = r;
    queue.end = &r->next;
    queue.count++;
    queue.bytes += r->bytes;
    return r;
}

/* ---- Requests. */

/* A key that is too long cannot exist, and neither can one with that prefix. */
static struct request *queue_read(const char *key, struct request request) {
    if (!key_fits(key))
        return NEW(struct request, .target = key, .reply = "", .status = 404,
                   .is_done = true);
    return http_queue(request);
}

struct request *http_get(const char *key, uint64_t bytes) {
    return queue_read(key, (struct request){GET, key, .bytes = bytes});
}

struct request *http_head(const char *key) {
    return queue_read(key,
                      (struct request){HEAD, key, .head = http_new_file()});
}

struct request *http_list(const char *prefix) {
    const char *target = format("?list&sizes&prefix=%s", prefix);

    return queue_read(prefix, (struct request){GET, .target = target});
}

struct request *http_list_some(const char *prefix, int limit) {
    struct request *listing = http_list(prefix);

    listing->target = format("%s&limit=%d", listing->target, limit);
    return listing;
}

struct request *http_peek(const char *key) {
    const char *range = format("Range: bytes=0-%zu", PEEK_BYTES - 1);

    return queue_read(
        key, (struct request){GET, key, range, .head = http_new_file()});
}

struct request *http_whole(struct request *peek) {
    bool is_whole = http_text(peek).len < PEEK_BYTES || peek->status == 200;

    if (peek->whole == nullptr)
        peek->whole = is_whole ? peek : http_get(peek->target, 0);
    return peek->whole;
}

void http_put(const char *key, struct bytes value, const char *type) {
    const char *body = http_new_file();

    if (queue.count >= BATCH_REQUESTS || queue.bytes + value.len > BATCH_BYTES)
        queue_advance();
    file_write(body, value);
    http_queue((struct request){PUT, key, format("Content-Type:%s", type), body,
                                .bytes = value.len});
}

void http_delete(const char *key) {
    http_queue((struct request){DELETE, .target = key});
}

/* ---- Responses. */

bool http_exists(struct request *r) {
    while (!r->is_done) {
        assert(running.count > 0 || queue.first != nullptr);
        queue_advance();
    }
    return r->status == 200 || r->status == 206 || r->status == 416;
}

/* Read the body of a response with a function of disk.c, and delete its
 * file. */
static struct bytes take_body(struct request *r,
                              struct bytes (*read_file)(const char *)) {
    bool has_body = http_exists(r) && r->status != 416;
    struct bytes body = read_file(has_body ? r->reply : "/dev/null");

    unlink(r->reply);
    return body;
}

struct bytes http_body(struct request *r) {
    return take_body(r, file_read);
}

struct bytes http_text(struct request *r) {
    if (r->text.data == nullptr)
        r->text = take_body(r, file_text);
    return r->text;
}

const char *http_header(struct request *r, const char *name) {
    if (!http_exists(r))
        return "";

    /* curl may overlook that the disk has no room for the headers. */
    const char *head = file_text(r->head).data;
    if (!ends_with(head, "\r\n\r\n"))
        die("cannot write %s: %s", r->head, strerror(ENOSPC));

    struct table lines = split(head, '\n');
    FOR_EACH(char, line, lines) {
        size_t len = strlen(name);

        line[strcspn(line, "\r")] = '\0';
        if (strncasecmp(line, name, len) == 0 && line[len] == ':')
            return line + len + strspn(line + len, ": ");
    }
    return "";
}

/* An ETag begins with the microseconds of its write. A proxy may add "W/". */
double http_write_time(struct request *r) {
    const char *etag = http_header(r, "ETag");

    return (double)strtoull(etag + strspn(etag, "W/\""), nullptr, 16) / 1e6;
}

/* ---- Listings. */

bool listing_next(struct listing *l) {
    char line[sizeof l->name / 3], *name;

    if (l->file == nullptr && !http_exists(l->request))
        return false;
    if (l->file == nullptr)
        l->file = file_open(l->request->reply, "r");
    process_check_signal();
    if (fgets(line, sizeof line, l->file) == nullptr) {
        require(!ferror(l->file), "read", l->request->reply);
        fclose(l->file);
        return false;
    }

    l->bytes = strtoull(line, &name, 10);
    size_t len = name[0] == ' ' ? strcspn(name + 1, " \n") : 0;
    if (name == line || len == 0 || name[1 + len] != '\n')
        die("%s is not a store, since its listing is malformed", url_show(""));
    name[1 + len] = '\0';
    name_canonical(l->name, name + 1);
    return true;
}

struct table http_keys(struct request *listing) {
    struct table keys = {};

    FOR_EACH_KEY(key, listing)
        table_add(&keys, NEW(struct key, format("%s", key.name), key.bytes));
    return table_sorted(keys);
}
