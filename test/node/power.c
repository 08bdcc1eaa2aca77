/*
 * power.c - Power cuts under load, on a real file system.
 *
 * disk_cut_power() drops all that has not reached the loop device. Eight
 * clients write and delete until then, each with keys of its own. Afterwards,
 * each key must have the last value that was acknowledged, or the one whose
 * write was under way.
 *
 * POWER_CUTS sets the number of cuts under load. Each of those is followed by
 * up to two more, at random steps of the next start:
 *
 *     make test-power POWER_CUTS=300
 */
#include "../support/harness.h"

#include <pthread.h>

constexpr int CLIENTS = 8;
constexpr int CLIENT_KEYS = 32;
constexpr int DEFAULT_CUTS = 4;

/* A cut comes after up to so many writes, which take two laps of the
 * journal. */
constexpr int WRITES_MAX = 8000;

/* The values of a key are the numbers from 1 on. */
constexpr int ABSENT = 0;

struct key {
    char path[32];
    int acknowledged, sent, last_value;
};

static struct client {
    pthread_t thread;
    const struct node *node;
    struct key keys[CLIENT_KEYS];
} clients[CLIENTS];

static _Atomic int write_count, running_count;

/* Return the text of a key's value. Most values are small enough for the
 * journal, and they make enough garbage for a steady series of compactions. */
static char *value_print(const struct key *key, int value) {
    static const int widths[] = {1, 1, 100, 1000, 1000, 5000, 20000, 32000};
    int width = widths[(size_t)value % COUNT(widths)];

    if (value % 50 == 0)
        width = value % 200 == 0 ? 300000 : 40000;
    return text("%s=%0*d", key->path, width, value);
}

/* Write a key's next value, and return whether that was acknowledged. One write
 * in five is a delete. */
static bool key_write(struct key *key, FILE *connection) {
    bool is_delete = random() % 5 == 0;
    char line[64];

    key->sent = is_delete ? ABSENT : ++key->last_value;
    char *body = value_print(key, key->sent);
    snprintf(line, sizeof line, "%s %s", is_delete ? "DELETE" : "PUT",
             key->path);
    http_send(connection, line, "", body, is_delete ? 0 : strlen(body));
    free(body);

    struct response response = http_receive(connection, false);
    response_free(response);
    if (response.status == 200)
        key->acknowledged = key->sent;
    return response.status == 200;
}

/* A client ends with its first error, so only one of its writes is in doubt. */
static void *client_main(void *argument) {
    struct client *client = argument;
    FILE *connection = http_connect(client->node);

    while (key_write(&client->keys[random() % CLIENT_KEYS], connection))
        write_count++;
    if (connection != nullptr)
        fclose(connection);
    running_count--;
    return nullptr;
}

/* Begin with keys that are all absent. */
static void clients_reset(const struct node *node) {
    for (int i = 0; i < CLIENTS; i++) {
        clients[i] = (struct client){.node = node};
        for (int j = 0; j < CLIENT_KEYS; j++) {
            sprintf(clients[i].keys[j].path, "/%d/%d", i, j);
            clients[i].keys[j].last_value = (int)(random() % 200);
        }
    }
}

/* Let the clients write, and cut the power after up to so many writes.
 *
 * The loop device takes a sync's data almost at once, so a cut would rarely
 * come between a write and its sync. Before two cuts in three, syncs stall. */
static void load_and_cut_power(struct node *node, int writes_max) {
    enum { STALL_MS = 50 };
    static int call_count;
    int wanted_count = 1 + (int)(random() % writes_max);

    write_count = 0;
    running_count = CLIENTS;
    for (int i = 0; i < CLIENTS; i++)
        pthread_create(&clients[i].thread, nullptr, client_main, &clients[i]);
    while (write_count < wanted_count && running_count > 0)
        sleep_ms(1);
    if (call_count++ % 3 != 0) {
        node_fault(node, "hanging-sync", true);
        sleep_ms(STALL_MS);
    }
    disk_cut_power(node);
    node_fault(node, "hanging-sync", false);
    for (int i = 0; i < CLIENTS; i++)
        pthread_join(clients[i].thread, nullptr);
}

static bool is_value(struct response response, const struct key *key,
                     int value) {
    if (value == ABSENT)
        return response.status == 404;

    char *expected = value_print(key, value);
    bool is_equal = strcmp(response.body, expected) == 0;
    free(expected);
    return response.status == 200 && is_equal;
}

/* A value that has been read must stay, like one that has been acknowledged. */
static void key_check(struct key *key, const struct node *node) {
    struct response response =
        http(node, text("GET %s", key->path), "", nullptr);

    if (is_value(response, key, key->sent))
        key->acknowledged = key->sent;
    EXPECT(is_value(response, key, key->acknowledged),
           "%s has lost its value %d, and got %d \"...%s\"", key->path,
           key->acknowledged, response.status,
           response.body + (response.len > 20 ? response.len - 20 : 0));
    key->sent = key->acknowledged;
    response_free(response);
}

static int cut_count(void) {
    const char *setting = getenv("POWER_CUTS");

    return setting != nullptr ? (int)strtol(setting, nullptr, 10)
                              : DEFAULT_CUTS;
}

/* Cut the power during so many starts, and then start and check all keys. A
 * start takes a little under `steps_max` steps. Return how many of those cuts
 * have come before the node served. */
static int start_and_check(struct node *node, int cuts, int steps_max) {
    int early_count = 0;

    for (int i = 0; i < cuts; i++) {
        if (node_start_until_step(node, 1 + (int)(random() % steps_max)))
            early_count++;
        disk_cut_power(node);
    }
    node_start(node);
    for (int i = 0; i < CLIENTS; i++)
        for (int j = 0; j < CLIENT_KEYS; j++)
            key_check(&clients[i].keys[j], node);
    return early_count;
}

/* Return how many files the logs have had after their first, by the serials. */
static long compaction_count(void) {
    const char *sum = "n=0; for serial in $(head -qn 1 a/*.data | cut -d ' ' "
                      "-f 5); do n=$((n + 0x$serial - 1)); done; echo $n";

    return strtol(output("%s", sum), nullptr, 10);
}

/* A replay takes about a step for each write since the last checkpoint. */
DISK_TEST_CASE(power_cuts_lose_no_acknowledged_write, "ext4 xfs") {
    struct node *node = node_new("a");
    int early_count = 0;
    long total_count = 0;

    disk_create(node, 600);
    clients_reset(node);
    node_start(node);
    for (int cut = 0; cut < cut_count(); cut++) {
        test_extend();
        load_and_cut_power(node, cut % 2 == 0 ? WRITES_MAX : 200);
        total_count += write_count;
        early_count += start_and_check(node, cut % 3, 400);
    }
    print_message("%d cuts under load, and %d in a start; %ld writes, and %ld "
                  "compactions\n",
                  cut_count(), early_count, total_count, compaction_count());
}

/* Each round begins with a new directory, in which version 5.10 loses power. */
DISK_TEST_CASE(power_cuts_in_a_migration_lose_nothing, "ext4 xfs") {
    char *old_prefix = old_server(VERSION_5_10);
    struct node *node = node_new("a");
    int early_count = 0;

    disk_create(node, 600);
    for (int cut = 0; cut < cut_count(); cut++) {
        test_extend();
        MUST("rm -f a/*");
        clients_reset(node);
        node->prefix = old_prefix;
        node_start(node);
        load_and_cut_power(node, 50);
        node->prefix = "";
        early_count += start_and_check(node, 2, 250);
        node_kill(node);
    }
    print_message("%d migrations, with %d cuts in a start\n", cut_count(),
                  early_count);
}
