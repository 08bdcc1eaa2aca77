/*
 * report.c - End a run whose check has failed, and say how matters stand.
 */
#include "sim.h"

constexpr int REQUESTS_SHOWN = 8;

struct culprit *culprit;

/* Return a version as its time in seconds, and the end of its nonce. The text
 * is valid until the next call. */
const char *version_text(struct stamp version) {
    static char text[32];

    if (version.time == 0)
        return "none";
    sprintf(text, "v%.6f-%02x", seconds((int64_t)version.time - FIRST_CLOCK),
            (uint8_t)version.nonce);
    return text;
}

/* Return the version in an ETag, which may be empty. */
struct stamp version_parse(const char *etag) {
    unsigned long long time = 0, nonce = 0;

    sscanf(etag, "%llx-%llx", &time, &nonce);
    return (struct stamp){time, nonce};
}

static void print_request(const struct operation *op) {
    printf("  #%-4d %-6s at %c  from %7.4f", op->id, method_names[op->method],
           op->node, seconds(op->began_at));
    if (op->status == 0)
        printf(", without a response");
    else
        printf(" to %7.4f  %d", seconds(op->ended_at), op->status);
    if (op->found != nullptr)
        printf(", the value of #%d", op->found->id);
    if (op->etag[0] != '\0')
        printf(", %s", version_text(version_parse(op->etag)));
    print_line("%s", op->ttl > 0 ? ", with a TTL" : "");
}

/* Print the last requests on a key that began before `until`. Go back at least
 * to the last write that succeeded, but show only the writes among those. */
static void print_requests(int key, int64_t until) {
    const struct operation *shown[2 * REQUESTS_SHOWN];
    int count = 0, write_count = 0;

    for (int id = operation_count; id > 0 && count < COUNT(shown); id--) {
        const struct operation *op = &operations[id];
        bool is_last_write = is_write(op) && write_count < 2;

        if (op->key != key || op->began_at > until)
            continue;
        if (count < REQUESTS_SHOWN || is_last_write)
            shown[count++] = op;
        if (is_write(op) && op->status == 200)
            write_count++;
    }
    print_line("The last requests on %s:", key_names[key]);
    while (count > 0)
        print_request(shown[--count]);
}

/* Print what a node has of a key, or its last log line if there is no key. */
static void print_node(const struct machine *m, int key) {
    printf("  %c  %s in epoch %u", m->name,
           m->state == RUNNING ? "runs" : "has stopped", m->server->epoch());
    if (key == NO_KEY || m->server->epoch() == 0) {
        print_line(", and last said:%s", m->process.last_words);
        return;
    }

    struct holding h = m->server->holding(key_names[key]);
    printf(", is %s replica, and has %s%s", h.is_replica ? "a" : "no",
           h.is_tombstone ? "the tombstone " : "", version_text(h.version));
    if (h.holders[0] != '\0')
        printf("; it has noted the holders%s", h.holders);
    putchar('\n');
}

/* Print why a check has failed, and end the run. `op` is the request that has
 * gone wrong, or null. Without one, `key` may name the key in question. */
void report(int key, const struct operation *op, const char *format, ...) {
    char text[1024];
    va_list args;

    va_start(args, format);
    vsnprintf(text, sizeof text, format, args);
    va_end(args);
    if (op != nullptr)
        key = op->key;
    if (tuning.is_story) {
        if (op != nullptr)
            printf("  the %s at %c", is_write(op) ? "write" : "read", op->node);
        print_line("%s%s   <== WRONG", op != nullptr ? " " : "  ", text);
        _exit(CHECK_FAILED);
    }

    printf("SEED=%ld: ", seed);
    if (op != nullptr)
        printf("#%d, the %s of %s at %c, ", op->id, method_names[op->method],
               key_names[key], op->node);
    print_line("%s", text);
    if (key != NO_KEY)
        print_requests(key,
                       op != nullptr && op->status != 0 ? op->ended_at : now);
    print_line("The nodes at %.4f:", seconds(now));
    FOR_EACH_MACHINE(m)
        if (m->state != UNUSED)
            print_node(m, key);
    *culprit = (struct culprit){key, op != nullptr ? op->id : 0};
    _exit(CHECK_FAILED);
}

/* assert() calls this function of the C library, which we replace. */
void __assert_fail(const char *condition, const char *file, unsigned line,
                   const char *function) {
    fail("%c fails the assertion in %s(), %s:%u: %s%s",
         MAX(this_machine->name, '-'), function, file, line, condition,
         strstr(file, "estoraje.c") != nullptr ? crash_place() : "");
}
