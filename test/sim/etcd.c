/*
 * etcd.c - An etcd with one key, which understands the server's transaction.
 *
 * Any request may be lost or applied late, and any reply may be lost, late or
 * cut off. We remember every view of the real cluster, to use as snapshots and
 * to tell them from the views that nodes make while etcd has gone back.
 */
#include "sim.h"

#define VIEWS_MAX     2000
#define STORM_VIEWS   30 /* No honest work needs so many in a moment. */
#define VIEW_MAX      4096
#define TEXT_MAX      (VIEW_MAX / 3 * 4 + 8)
#define VALUE_IN_JSON "\"value\":\""

struct view_summary newest;
bool etcd_was_emptied;

static const char *value = ""; /* In base64. It is empty if there is none. */
static bool has_gone_back;
static struct fiber *watcher;

static struct {
    const char *value;
    uint32_t checksum;
    int64_t stored_at;
} snapshots[VIEWS_MAX] = {{.value = ""}};

static const char base64_digits[] =
    "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";

static struct view_summary summarize_base64(const char *text) {
    static uint8_t digit_values[256];
    _Alignas(8) uint8_t bytes[VIEW_MAX];
    uint32_t bits = 0;

    for (uint8_t i = 0; i < 64; i++)
        digit_values[(uint8_t)base64_digits[i]] = i;
    for (size_t i = 0, len = 0; len < machines->server->view_size; i++) {
        bits = bits << 6 | digit_values[(uint8_t)text[i]];
        if (i % 4 != 0)
            bytes[len++] = (uint8_t)(bits >> (6 - 2 * (i % 4)));
    }
    return machines->server->summarize(bytes);
}

/* Return text like "view 9: [7] abc [9] ba(d)". Epochs are in brackets. */
const char *view_text(const struct view_summary *view) {
    static char text[256];
    char *end = text + sprintf(text, "view %u:", view->number);

    for (const struct chain_summary *c = view->chains;
         c < view->chains + CHAINS; c++) {
        end += sprintf(end, "  [%u] %s", c->epoch, c->replicas);
        if (c->learner != '\0')
            end += sprintf(end, "(%c)", c->learner);
    }
    end += sprintf(end, "  nodes %s", view->members);
    if (view->leaving[0] != '\0')
        sprintf(end, ", leaving %s", view->leaving);
    return text;
}

/* Store a proposal whose comparison has held. Return false if it gets lost. */
static bool store(const char *text) {
    struct view_summary view = summarize_base64(text);

    if (!has_gone_back && !operator_foresaw(&view))
        return false;

    /* A snapshot must be older than any view that a node still works with. That
     * includes the view in a transaction that has not ended yet. */
    if (has_gone_back && etcd_has_held(&view))
        return false;
    value = strndup(text, strcspn(text, "\""));
    trace("etcd has %s%s", has_gone_back ? "the forked " : "",
          view_text(&view));
    if (has_gone_back) {
        count("faults: forked views");
        return true;
    }
    bool is_storm =
        view.number > STORM_VIEWS &&
        now < snapshots[view.number - STORM_VIEWS].stored_at + 200 * MS;
    if (is_storm || view.number >= VIEWS_MAX)
        fail("the nodes undo each other's changes: %s", view_text(&view));
    count("server: views");
    newest = view;
    snapshots[view.number].value = value;
    snapshots[view.number].checksum = view.checksum;
    snapshots[view.number].stored_at = now;
    if (watcher != NULL)
        fiber_wake(watcher, now);
    faults_aim();
    return true;
}

/* Apply a transaction. Its first value is the expected one, unless it expects
 * the key to be absent. Return false if it gets lost. */
static bool transact(const char *json) {
    const char *first = strstr(json, VALUE_IN_JSON);
    size_t len = strlen(value);

    if (first == NULL)
        return true;
    first += strlen(VALUE_IN_JSON);
    const char *second = strstr(first, VALUE_IN_JSON);
    if (second == NULL)
        return len > 0 || store(first);
    if (len == 0 || strncmp(first, value, len) != 0)
        return true;
    return store(second + strlen(VALUE_IN_JSON));
}

static void reply(struct socket *s) {
    char text[TEXT_MAX + 256];
    char *end = stpcpy(text, "HTTP/1.0 200 OK\r\n\r\n"
                             "{\"responses\":[{\"response_range\":{");

    if (value[0] != '\0') {
        end = stpcpy(end, "\"kvs\":[{" VALUE_IN_JSON);
        end = stpcpy(stpcpy(end, value), "\"}]");
    }
    int len = (int)(stpcpy(end, "}}]}") - text);
    if (hiccup(12)) {
        count("faults: etcd replies lost or cut off");
        len = random_below(2) * random_below(len);
    } else if (hiccup(12)) {
        count("faults: etcd replies late");
        sleep_for(random_time(3 * SECOND));
    }
    socket_write(s, text, (size_t)len);
}

/* Serve one connection. The server sends its request in one piece. */
void *etcd_serve(void *socket) {
    char request[2 * TEXT_MAX + 1024];
    ssize_t len = 0;

    if (socket_await(socket, now + 20 * SECOND))
        len = socket_read(socket, request, sizeof request - 1);
    request[MAX(len, 0)] = '\0';
    if (hiccup(12)) {
        count("faults: etcd requests applied late");
        sleep_for(random_time(6 * SECOND));
    }
    sleep_for(random_time(5 * MS));
    if (len > 0 && !hiccup(20) && transact(request))
        reply(socket);
    socket_close(socket, false);
    return NULL;
}

/* Return true if a view is one of the real cluster. */
bool etcd_has_held(const struct view_summary *view) {
    return snapshots[view->number].checksum == view->checksum;
}

/* Wait for the next view. The caller runs before any node hears of it. */
void etcd_await_change(int64_t deadline) {
    watcher = this_fiber;
    wait_until(deadline);
    watcher = NULL;
}

/* Restore the snapshot of a view. The number 0 empties etcd. */
void etcd_go_back(uint32_t number) {
    while (snapshots[number].value == NULL)
        number--;
    value = snapshots[number].value;
    has_gone_back = true;
    if (number == 0)
        etcd_was_emptied = true;
}

/* This is "etcdctl put KEY/view <DATA/view". */
void etcd_put(const void *view) {
    struct view_summary summary = machines->server->summarize(view);

    assert(summary.checksum == newest.checksum);
    value = snapshots[summary.number].value;
    has_gone_back = false;
}
