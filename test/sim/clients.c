/*
 * clients.c - Clients that send every kind of request over HTTP.
 *
 * Each PUT has a value and a Content-Type that name it, so even the response to
 * HEAD tells which write it has found. history.c judges the responses together.
 * Here we check what one response shows by itself.
 */
#include "sim.h"

#define VALUE_MAX    1500
#define RESPONSE_MAX 4096
#define PATIENCE     (10 * SECOND) /* The server responds sooner. */

int64_t pause_until = NEVER;

static const char *const method_names[] = {"GET", "HEAD", "LIST", "PUT",
                                           "DELETE"};
static struct operation *last_seen[KEYS]; /* Preconditions use these ETags. */
static bool must_stop;

const char *key_name(int key) {
    static const char names[KEYS][3] = {"x0", "x1", "x2", "x3",
                                        "y4", "y5", "y6", "y7"};
    return names[key];
}

/* ---- HTTP. */

/* Return the value of a header such as "\nETag: ", up to the end of the
 * text. */
static const char *header(const char *response, const char *name) {
    const char *line = strstr(response, name);
    return line != NULL ? line + strlen(name) : "";
}

static const char *body_of(const char *response) {
    return header(response, "\r\n\r\n");
}

/* Send a request on a new connection, and read until the server closes it.
 * Return the status, or 0 if the response does not arrive in time. The text of
 * the response is valid until the caller waits again. */
int http_call(struct machine *m, const char *request, int64_t patience,
              char **response) {
    static char result[RESPONSE_MAX];
    char text[RESPONSE_MAX];
    struct socket *s = socket_dial(m);
    int64_t deadline = now + patience;
    size_t len = 0;
    ssize_t part = 1;

    socket_write(s, request, strlen(request));
    while (part > 0 && socket_await(s, deadline)) {
        part = socket_read(s, text + len, sizeof text - 1 - len);
        len += (size_t)part;
    }
    if (part > 0 && one_in(2))
        socket_reset_peer(s);
    socket_close(s, false);
    text[len] = '\0';
    *response = strcpy(result, text);
    if (part > 0 || len == 0)
        return 0;
    return atoi(text + strlen("HTTP/1.1 "));
}

/* Write the value of a PUT, such as "<17>rrrrr", and return its end. */
static char *print_value(char *out, const struct operation *put) {
    int tag_len = sprintf(out, "<%d>", put->id);

    memset(out + tag_len, 'a' + put->id % 26,
           (size_t)(put->value_len - tag_len));
    out[put->value_len] = '\0';
    return out + put->value_len;
}

static void print_request(char *out, const struct operation *op) {
    out += sprintf(out, "%s /%s", method_names[op->method], key_name(op->key));
    if (op->wait > 0)
        out += sprintf(out, "?wait=%d", op->wait);
    out = stpcpy(out, " HTTP/1.1" COMMON_HEADERS);
    if (op->condition != ALWAYS)
        out += sprintf(out, "If-%sMatch: %s\r\n",
                       op->condition == IF_MATCH ? "" : "None-",
                       op->subject != NULL ? op->subject->etag : "*");
    if (op->ttl > 0)
        out += sprintf(out, "TTL: %d\r\n", op->ttl);
    if (op->method == PUT)
        out += sprintf(out, "Content-Type: put/%d\r\nContent-Length: %d\r\n",
                       op->id, op->value_len);
    out = stpcpy(out, "\r\n");
    if (op->method == PUT)
        print_value(out, op);
}

/* Print a line like "#9 DELETE x0 if it has #7 (sent to b at 1.250): 204". */
static void trace_operation(const struct operation *op, char node) {
    char details[64] = "", result[32] = "no response", *end = details;

    if (!is_tracing)
        return;
    if (op->condition != ALWAYS)
        end = stpcpy(end, op->condition == IF_MATCH ? " if it" : " unless it");
    if (op->subject != NULL)
        end += sprintf(end, " has #%d", op->subject->id);
    else if (op->condition != ALWAYS)
        end = stpcpy(end, " exists");
    if (op->ttl > 0)
        sprintf(end, ", TTL %d", op->ttl);
    if (op->wait > 0)
        sprintf(end, ", wait %d", op->wait);
    if (op->found != NULL)
        sprintf(result, "%d, value #%d", op->status, op->found->id);
    else if (op->status != 0)
        sprintf(result, "%d", op->status);
    trace("#%d %s %s%s (sent to %c at %.3f): %s", op->id,
          method_names[op->method], key_name(op->key), details, node,
          (double)op->began_at / SECOND, result);
}

/* ---- Checking one response. */

static void learn_etag(struct operation *put, const char *response) {
    const char *etag = header(response, "\nETag: ");
    size_t len = strcspn(etag, "\r");

    if (len == 0 ||
        (put->etag[0] != '\0' && strncmp(put->etag, etag, len) != 0))
        fail("the ETag of #%d is missing, or has changed", put->id);
    memcpy(put->etag, etag, len);
    last_seen[put->key] = put;
}

static void check_found(struct operation *op, const char *response) {
    struct operation *put =
        history_find(atoi(header(response, "\nContent-Type: put/")));
    char value[VALUE_MAX + 1] = "";

    if (put == NULL || put->key != op->key)
        fail("#%d has found a value that nobody gave to its key", op->id);
    if (op->method == GET)
        print_value(value, put);
    bool has_length =
        atoi(header(response, "\nContent-Length: ")) == put->value_len;
    bool has_ttl = header(response, "\nTTL: ")[0] != '\0';
    if (strcmp(body_of(response), value) != 0 || !has_length ||
        has_ttl != (put->ttl > 0))
        fail("#%d has found a damaged copy of #%d", op->id, put->id);
    learn_etag(put, response);
    op->found = put;
}

static void check_durable(const struct operation *put) {
    int disk_count = __builtin_popcount(put->disks);
    int promised = settings.is_standalone ? 1 : 2;

    if (settings.syncs_always && disk_count < promised && !checks_only_clients)
        fail("#%d is acknowledged, but is on %d disks", put->id, disk_count);
}

/* Check what a script has promised: requests may wait for the end of the pause,
 * and writes that it has caught may get 504. */
static void check_available(const struct operation *op, const struct machine *m,
                            int64_t promised_until) {
    if (promised_until == NEVER || m->is_affected)
        return;
    bool is_write = op->method == PUT || op->method == DELETE;
    bool is_excused =
        is_write && op->status == 504 && op->began_at < pause_until;
    if ((op->status == 0 || op->status >= 500) && !is_excused)
        fail("#%d has failed, but only a pause is allowed", op->id);
    if (now > MAX(op->began_at, pause_until) + (op->wait + 1) * SECOND)
        fail("#%d has taken too long", op->id);

    bool is_still_absent = op->status == 404 && op->condition != IF_NONE_MATCH;
    bool has_waited = now >= op->began_at + op->wait * 900 * MS;
    if ((op->status == 304 || is_still_absent) && !has_waited)
        fail("#%d has not waited for a change", op->id);
}

static void count_status(const struct operation *op) {
    if (op->status == 0)
        count("clients: no response");
    else if (op->status == 503)
        count("clients: 503");
    else if (op->status == 504)
        count("clients: 504");
    else if (op->status == 507)
        count("clients: 507");
    else if (op->status == 304 || op->status == 412)
        count("clients: 304 or 412");
    else if (op->method == PUT || op->method == DELETE)
        count("clients: writes");
    else
        count("clients: reads");
}

/* ---- Requests. */

static struct operation *perform(struct machine *m, struct operation wanted,
                                 int64_t patience) {
    struct operation *op = history_begin(wanted);
    char request[VALUE_MAX + 256], *response;
    int64_t promised_until = pause_until;

    print_request(request, op);
    if (op->method == PUT)
        faults_aim();
    op->status = http_call(m, request, patience, &response);
    if (op->status == 200)
        check_found(op, response);
    trace_operation(op, m->name);
    count_status(op);
    if (op->method == PUT && op->status / 100 == 2) {
        learn_etag(op, response);
        check_durable(op);
    }
    if (op->status != 0 && op->status < 500)
        history_decide(op);
    if (op->found != NULL)
        history_decide(op->found);
    check_available(op, m, promised_until);
    return op;
}

/* A listing is a read of every key that has the prefix. */
static void list(struct machine *m, char prefix) {
    struct operation *reads[KEYS] = {0};
    char request[128], *response;
    int64_t promised_until = pause_until;

    for (int key = 0; key < KEYS; key++)
        if (key_name(key)[0] == prefix)
            reads[key] = history_begin((struct operation){.key = key, LIST});
    sprintf(request, "GET /?list&prefix=%c HTTP/1.1" COMMON_HEADERS "\r\n",
            prefix);
    int status = http_call(m, request, PATIENCE, &response);
    bool is_complete = status == 200 && strstr(response, "\n0\r\n\r\n") != NULL;

    if (is_complete)
        count("clients: listings");
    for (int key = 0; key < KEYS; key++) {
        const char *line = strstr(body_of(response), key_name(key));

        if (is_complete && line != NULL &&
            (reads[key] == NULL || strstr(line + 1, key_name(key)) != NULL))
            fail("a listing has %s once too often", key_name(key));
        if (reads[key] == NULL)
            continue;
        if (is_complete) {
            reads[key]->status = line != NULL ? 200 : 404;
            history_decide(reads[key]);
        }
        trace_operation(reads[key], m->name);
        check_available(reads[key], m, promised_until);
    }
}

/* A few keys get most requests. The others keep their values for long. */
static struct operation random_operation(bool is_writer) {
    struct operation op = {.key = random_below(1 + random_below(KEYS))};

    if (is_writer)
        op.method = one_in(6) ? DELETE : PUT;
    else
        op.method = one_in(6) ? HEAD : GET;
    if (one_in(4)) {
        op.condition = one_in(2) ? IF_MATCH : IF_NONE_MATCH;
        op.subject = one_in(4) ? NULL : last_seen[op.key];
    }
    if (op.method == PUT) {
        op.value_len = 8 + (int)random_time(one_in(5) ? VALUE_MAX - 8 : 200);
        op.ttl = one_in(10) ? 1 + random_below(2) : 0;
    }
    if (!is_writer && one_in(10))
        op.wait = 1;
    return op;
}

/* A client that gives up at once can go on to find a node that still serves.
 * Writers rarely do so, because undecided writes can explain too much. */
static void run_client(bool is_writer) {
    while (!must_stop) {
        struct machine *m = random_running_machine();
        bool is_hasty = is_writer ? one_in(8) : !one_in(4);
        int64_t patience = PATIENCE;

        if (is_hasty && pause_until == NEVER)
            patience = 100 * MS + 8 * settings.network_delay;
        if (m != NULL && one_in(30))
            list(m, one_in(2) ? 'x' : 'y');
        else if (m != NULL)
            perform(m, random_operation(is_writer), patience);
        sleep_for(random_time(settings.think_time));
    }
}

static void *reader_main(void *unused) {
    run_client(false);
    return unused;
}

static void *writer_main(void *unused) {
    run_client(true);
    return unused;
}

void clients_start(void) {
    for (int i = 0; i < 2; i++)
        fiber_spawn(OUTSIDE, reader_main, NULL);
    for (int i = 0; i < 4; i++)
        fiber_spawn(OUTSIDE, writer_main, NULL);
}

/* ---- The end of a run, when the cluster has converged. */

/* Repeat a request until it succeeds. A node may still come across a corrupt
 * record, or a SIGTERM from the last moment of the faults. */
static struct operation *insist(struct machine *m, struct operation wanted) {
    for (int attempt = 0; attempt < 3; attempt++) {
        struct operation *op = perform(m, wanted, PATIENCE);
        if (op->status != 0 && op->status < 500)
            return op;
        operator_await_convergence();
        if (m->state != RUNNING)
            m = random_running_machine();
    }
    fail("%c does not serve %s", m->name, key_name(wanted.key));
}

/* A key may outlive its TTL by 2 s, once its partition works. */
static void check_expiry(struct machine *m, const struct operation *read) {
    const struct operation *put = read->found;

    if (put == NULL || put->ttl == 0 ||
        put->decided_at + put->ttl * SECOND > now)
        return;
    for (int64_t deadline = now + 3 * SECOND; now < deadline;
         sleep_for(500 * MS))
        if (insist(m, (struct operation){.key = put->key})->found != put)
            return;
    fail("#%d does not expire", put->id);
}

/* Read every key from every node, so that no replica can hide a loss. Then see
 * that every key can be written. */
void clients_finish(void) {
    must_stop = true;
    for (int key = 0; key < KEYS; key++) {
        FOR_EACH_MACHINE (m)
            if (m->state == RUNNING)
                check_expiry(m, insist(m, (struct operation){.key = key}));
        insist(random_running_machine(),
               (struct operation){.key = key, DELETE});
    }
}
