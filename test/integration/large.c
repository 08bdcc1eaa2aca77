/* large.c - values of any size, as the users of a cluster see them

   Four nodes, three of which have each value. The bytes are made up while they
   are sent and compared while they come, so nothing is large here either.

   A program without sanitizers (ESTORAJE=./estoraje build/test/large) gets
   larger values, and its memory and times are judged: nothing else should run. */

#include "../lib/harness.h"

#include <limits.h>
#include <pthread.h>
#include <sys/resource.h>

enum {
    NODES = 4,
    BLOCK = 256 << 10, /* large values are stored in parts of this size */
    PERIOD = 1000003,  /* of the bytes; a prime, so no two parts are the same */
    PIECE = 300000,    /* sent at once, as a chunk if there are any */
    SOME = 50000000,   /* bytes of a value that takes a while */
    UPLOADS = 30,
    DOWNLOADS = 100 /* of one value */
};

/* Keys, of which the last is the first of several: /large/0 and so on. */
enum { ANY_SIZE, KILLED, REPLACED, UNFINISHED, MANY };

static struct server *nodes[NODES];
static bool slow;         /* there are sanitizers */
static long most, medium; /* sizes of other values */
static char bytes[PERIOD + PIECE];

/* ---- Transfers ------------------------------------------------------- */

/* A value, or a range of one, on its way to a node or from there. */
static struct job {
    const char *method, *fields; /* the latter are whole lines, or NULL */
    bool chunked;
    int node, key, version; /* each version of a key has other bytes */
    long from, size;        /* which of them */
    _Atomic long limit; /* it waits here until this is raised; 0: no limit */
    _Atomic long done;  /* so many were sent, or came and were right */
    _Atomic bool wrong, ended; /* wrong: something else came */
    struct client c;
} jobs[UPLOADS + DOWNLOADS];
static int job_count;

/* The next bytes of a transfer, and how many; waits until it may go on. */
static const char *job_next(const struct job *j, size_t *n) {
    long room, left = j->size - j->done;

    while ((room = j->limit - j->done) <= 0)
        sleep_ms(1);
    left = left < PIECE ? left : PIECE;
    *n = (size_t)(room < left ? room : left);
    return bytes +
           (j->from + j->done + 7919 * j->key + 104729 * j->version) % PERIOD;
}

/* Sends a value, and reads the answer. */
static void job_send(struct job *j) {
    size_t n = 1, framed = j->chunked;
    char line[32];

    while (n > 0 && j->done < j->size) {
        const char *p = job_next(j, &n);
        size_t head = framed * (size_t)sprintf(line, "%zx\r\n", n);

        if (!client_send(&j->c, line, head) || !client_send(&j->c, p, n) ||
            !client_send(&j->c, "\r\n", framed * 2))
            n = 0;
        j->done += (long)n;
    }
    client_send(&j->c, "0\r\n\r\n", framed * 5);
    client_read_response(&j->c, false);
}

/* Reads an answer, and compares the value as far as it comes. */
static void job_receive(struct job *j) {
    struct client *c = &j->c;
    char length[32];

    j->wrong = client_read_response(c, true) / 100 == 2 &&
               (!client_header(c, "Content-Length", length, sizeof length) ||
                strtol(length, NULL, 10) != j->size);
    while (!j->wrong && j->done < j->size &&
           (c->input_offset < c->input_len || client_receive(c) > 0)) {
        size_t n, came = c->input_len - c->input_offset;
        const char *p = job_next(j, &n);

        n = n < came ? n : came;
        j->wrong = memcmp(c->input + c->input_offset, p, n) != 0;
        j->done += j->wrong ? 0 : (long)n;
        c->input_offset += n;
    }
}

/* The thread of a transfer, which leaves the processors to the nodes. */
static void *job_main(void *arg) {
    struct job *j = arg;
    bool put = j->method[0] == 'P';
    char head[400], length[64] = "";

    setpriority(PRIO_PROCESS, 0, 19);
    if (put)
        sprintf(length, "Content-Length: %ld\r\n", j->size);
    if (j->chunked)
        strcpy(length, "Transfer-Encoding: chunked\r\n");
    sprintf(head, "%s /large/%d HTTP/1.1\r\nHost: h\r\n%s%.200s\r\n", j->method,
            j->key, length, j->fields != NULL ? j->fields : "");
    if (client_connect(&j->c) && client_send(&j->c, head, strlen(head)))
        (put ? job_send : job_receive)(j);
    j->ended = true;
    return NULL;
}

/* Lets a transfer go on up to a limit, and waits until it is there. */
static void job_reach(struct job *j, long limit) {
    j->limit = limit;
    wait_until(j->done == limit, TIMEOUT_MS, "%s of %d: %ld bytes, not %ld",
               j->method, j->key, (long)j->done, limit);
}

/* Begins a transfer; if it has a limit, waits until it is there. */
static struct job *job_begin(struct job what) {
    struct job *j = &jobs[job_count];
    pthread_t thread;

    *j = what;
    j->limit = what.limit > 0 ? what.limit : LONG_MAX;
    j->c = client_make(nodes[j->node]->port);
    check(pthread_create(&thread, NULL, job_main, j) == 0, "no thread");
    pthread_detach(thread);
    job_count++;
    if (what.limit > 0)
        job_reach(j, what.limit);
    return j;
}

#define PUT(...) job_begin((struct job){.method = "PUT", __VA_ARGS__})
#define GET(...) job_begin((struct job){.method = "GET", __VA_ARGS__})

/* Lets a transfer go on to its end, wherever that is. */
static void job_finish(struct job *j) {
    j->limit = LONG_MAX;
    wait_until(j->ended, 6 * TIMEOUT_MS, "%s of %d: only %ld bytes", j->method,
               j->key, (long)j->done);
}

/* The same, and checks that all went well, or was refused as it should. */
static void job_end(struct job *j, int status) {
    job_finish(j);
    check(j->c.status == status && !j->wrong &&
              (j->done == j->size || status >= 400),
          "%s of %d at node %d: %d, not %d; %ld bytes of %ld%s", j->method,
          j->key, j->node, j->c.status, status, (long)j->done, j->size,
          j->wrong ? ", then others" : "");
}

/* Forgets all transfers, of which a failed test may have left some; a cmocka
   teardown. */
static int jobs_drop(void **state) {
    (void)state;
    for (; job_count > 0; job_count--) {
        struct job *j = &jobs[job_count - 1];

        shutdown(j->c.fd, SHUT_RDWR);
        job_finish(j);
        client_free(&j->c);
    }
    return 0;
}

/* ---- Nodes ----------------------------------------------------------- */

/* Waits until all nodes are there and have what they should. */
static void nodes_mend(void) {
    for (int i = 0; i < NODES; i++)
        wait_until(server_sees_stable_cluster(nodes[i], NODES), 2 * TIMEOUT_MS,
                   "%s is not content", nodes[i]->name);
}

/* Starts all of them; a cmocka setup. */
static int nodes_begin(void **state) {
    (void)state;
    slow = binary_is_sanitized();
    most = slow ? 100000000 : 2000000000;
    medium = slow ? 4000000 : 16000000;
    for (int i = 0; i < PERIOD + PIECE; i++)
        bytes[i] = i < PERIOD ? (char)(random_next(&sandbox.random) >> 32)
                              : bytes[i - PERIOD];
    etcd_start();
    for (int i = 0; i < NODES; i++) {
        int port = port_reserve_pair();

        nodes[i] = server_new("large");
        server_add_args(
            nodes[i],
            "-name node%d -port %d -peerPort %d -partitions 16 -etcd %s", i,
            port, port - 1, etcd_url);
        server_start(nodes[i]);
        server_wait_ready(nodes[i]);
    }
    nodes_mend();
    return 0;
}

/* The node that does not have a key, once all is where it should be. */
static int node_without(int key) {
    struct command_result o;
    char port[16];
    int i = -1;

    nodes_mend();
    run_command(&o, "curl -sS 127.0.0.1:%d/_nodes/large/%d", nodes[0]->port,
                key);
    check(text_count(o.out, "127.0.0.1:") == NODES - 1, "%s", o.out);
    do
        sprintf(port, ":%d\"", nodes[++i]->port);
    while (strstr(o.out, port) != NULL);
    return i;
}

/* The number behind a word in what a command says of a port or a process. */
static double number_of(const char *word, const char *command, int whom) {
    struct command_result o;

    run_command(&o, command, whom);
    check(number_after(o.out, word) >= 0, "no %s in: %s%s", word, o.out, o.err);
    return number_after(o.out, word);
}

/* Checks that no turn of a node's loop was long in the last minute. */
static void check_turns(void) {
    for (int i = 0; i < NODES && !slow; i++) {
        double longest =
            number_of("\nestoraje_longest_turn_seconds",
                      "curl -sS 127.0.0.1:%d/_metrics", nodes[i]->port);

        check(longest < 0.1, "node%d: %g s", i, longest);
    }
}

/* ---- The tests ------------------------------------------------------- */

/* A value far larger than the memory of a node is stored at one and read from
   another, as a whole and in part; then others take its place. */
static void test_any_size(void **state) {
    const long middle = most / 2 / BLOCK * BLOCK;
    const struct {
        long from, size;
        const char *field;
    } ranges[] = {
        {middle - 10, 2 * BLOCK + 20, "Range: bytes=%ld-%ld\r\n"},
        {most - BLOCK - 1, BLOCK + 1, "Range: bytes=%ld-\r\n"},
        {most - 300000, 300000, "Range: bytes=-300000\r\n"},
    };
    char fields[100], etag[64];
    struct job *first = PUT(.size = most);

    (void)state;
    job_end(first, 201);
    check(client_header(&first->c, "ETag", etag, sizeof etag), "no ETag");
    job_end(GET(.node = 1, .size = most), 200);
    for (int i = 0; i < NODES; i++) {
        double peak = number_of("VmHWM:", "cat /proc/%d/status", nodes[i]->pid);

        check(slow || peak < 64 << 10, "node%d took %g KB", i, peak);
    }
    for (int i = 0; i < 3; i++) {
        long from = ranges[i].from, size = ranges[i].size;

        sprintf(fields, ranges[i].field, from, from + size - 1);
        job_end(GET(.node = i, .fields = fields, .from = from, .size = size),
                206);
    }
    check(number_of("Content-Length", "curl -sSI 127.0.0.1:%d/large/0",
                    nodes[2]->port) == (double)most,
          "HEAD has another length");

    sprintf(fields, "If-Match: %s\r\n", etag);
    job_end(PUT(.node = 1, .version = 1, .size = medium, .fields = fields,
                .chunked = true),
            204);
    job_end(PUT(.node = 2, .version = 2, .size = medium, .fields = fields),
            412);
    job_end(GET(.node = 2, .version = 1, .size = medium), 200);
    job_end(PUT(.node = 3, .version = 3, .size = 10), 204);
    job_end(GET(.node = 0, .version = 3, .size = 10), 200);
    job_end(PUT(.node = 1, .version = 4, .size = medium), 204);
    job_end(GET(.node = 3, .version = 4, .size = medium), 200);
    check_turns();
}

/* Waits for all transfers; small requests are answered meanwhile. */
static void jobs_end(int status) {
    long longest = 0, asked = 0, began = now_ms();
    char key[32];

    for (int i = 0; i < job_count; i += jobs[i].ended) {
        struct client c = client_make(nodes[asked % NODES]->port);
        long sent = now_ms();

        sprintf(key, "/small/%ld", asked % 50);
        check(client_request_text(&c, "PUT", key, "1") / 100 == 2 &&
                  client_request_text(&c, "GET", key, NULL) == 200,
              "%d: %s", c.status, c.body);
        client_free(&c);
        longest = now_ms() - sent > longest ? now_ms() - sent : longest;
        asked++;
        check(now_ms() < began + 6 * TIMEOUT_MS, "%d goes on", i);
    }
    print_step("%d in %ld ms; meanwhile %ld times a small one, in up to %ld ms",
               job_count, now_ms() - began, asked, longest);
    check(longest < (slow ? 5000 : 500), "%ld ms", longest);
    for (int i = 0; i < job_count; i++)
        job_end(&jobs[i], status);
    jobs_drop(NULL);
}

/* Many store and read large values at once: all is done, and no node takes
   another one for dead. */
static void test_many(void **state) {
    static const char status[] = "curl -sS 127.0.0.1:%d/_cluster_status";
    int without = node_without(MANY);
    double view = number_of("\"epoch\"", status, nodes[0]->port);
    struct command_result o;

    (void)state;
    for (int i = 0; i < UPLOADS; i++)
        PUT(.node = i % NODES, .key = MANY + i, .size = medium,
            .chunked = i % 2);
    jobs_end(201);
    for (int i = 0; i < DOWNLOADS; i++)
        GET(.node = without, .key = MANY, .size = medium);
    for (int i = 0; i < UPLOADS; i++)
        GET(.node = i / 2 % NODES, .key = MANY + i, .size = medium);
    jobs_end(200);
    job_end(PUT(.key = MANY, .size = BLOCK - 1), 204); /* not in parts */
    run_command(
        &o,
        "curl -sSZ --parallel-max 300 -o /dev/null -w '%%{http_code}\n' "
        "'127.0.0.1:%d/large/%d#[1-600]' | sort | uniq -c",
        nodes[without]->port, MANY);
    check(text_count(o.out, "\n") == 1 && strstr(o.out, " 200") != NULL, "%s%s",
          o.out, o.err);
    check(number_of("\"epoch\"", status, nodes[0]->port) == view,
          "the view has changed");
    check_turns();
}

/* An upload, and a download of what it is to replace, survive the death of each
   node that has the value, one after the other. */
static void test_deaths(void **state) {
    const long step = SOME / 4;
    int at = node_without(KILLED);
    struct job *old, *new;

    (void)state;
    job_end(PUT(.key = KILLED, .size = SOME), 201);
    old = GET(.node = at, .key = KILLED, .size = SOME, .limit = step);
    new = PUT(.node = at, .key = KILLED, .version = 1, .size = SOME,
              .limit = step);
    for (int i = 0; i < NODES; i++)
        if (i != at) {
            server_kill(nodes[i]);
            job_reach(old, old->limit + step);
            job_reach(new, new->limit + step);
            server_start(nodes[i]);
            nodes_mend();
        }
    job_end(old, 200);
    job_end(new, 204);
    job_end(GET(.node = at, .key = KILLED, .version = 1, .size = SOME), 200);
}

/* The bytes of all logs. */
static long logs_size(void) {
    struct command_result o;

    run_command(&o, "du -cb %s/*/*.log | tail -n 1", sandbox.dir);
    return strtol(o.out, NULL, 10);
}

/* What was replaced, deleted or never finished gives its room back. Who reads it
   then may lose the connection, but never gets a byte of another value. */
static void test_room(void **state) {
    struct client c = client_make(nodes[0]->port);
    struct job *held, *slowly, *half;
    struct command_result o;
    long began;

    (void)state;
    job_end(PUT(.key = REPLACED, .size = SOME), 201);
    held = GET(.node = 1, .key = REPLACED, .size = SOME, .limit = SOME / 4);
    slowly = GET(.node = 2, .key = REPLACED, .size = SOME, .limit = 1);
    half = PUT(.node = 3, .key = UNFINISHED, .size = SOME, .limit = SOME / 2);
    shutdown(half->c.fd, SHUT_RDWR);
    job_finish(half);
    job_end(PUT(.key = REPLACED, .version = 1, .size = SOME), 204);
    job_finish(held);
    job_end(GET(.key = UNFINISHED), 404);
    run_command(&o,
                "at=127.0.0.1:%d; curl -sS \"$at/?list\" | sed s,^,$at/, | "
                "xargs curl -sSX DELETE -w '%%{http_code}\n' | sort -u",
                nodes[0]->port);
    check(strcmp(o.out, "204\n") == 0, "no key, but listed: %s", o.out);
    for (began = now_ms(); logs_size() > SOME; sleep_ms(100)) {
        check(now_ms() < began + (120000 << slow), "%ld bytes", logs_size());
        for (int i = 0; i < 2; i++) /* this log is compacted again and again */
            client_request(&c, "PUT", "/large/3", NULL, bytes, 250000);
        slowly->limit = 1 + (now_ms() - began) * (SOME / 200000);
    }
    client_free(&c);
    job_finish(slowly);
    print_step("%ld after %ld ms; readers got %ld and %ld of %d bytes",
               logs_size(), now_ms() - began, (long)held->done,
               (long)slowly->done, SOME);
    check(!held->wrong && !slowly->wrong, "bytes of another value");
    check_turns();
}

int main(void) {
#define TEST(test) cmocka_unit_test_teardown(test, jobs_drop)
    const struct CMUnitTest tests[] = {TEST(test_any_size), TEST(test_many),
                                       TEST(test_deaths), TEST(test_room)};

    sandbox_prefer_memory(12);
    harness_init(900);
    return cmocka_run_group_tests(tests, nodes_begin, servers_teardown);
}
