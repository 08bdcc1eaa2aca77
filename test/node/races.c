/*
 * races.c - Two or three commands of estoraje-files meet at the place "u".
 *
 * Each command talks to a port of its own, where this program holds its
 * request. A seed decides whose request goes to the node next, whether a write
 * gets 504 although it is applied, and where a command is killed. A stand-in
 * makes curl send the requests of a batch one by one, in an order that the seed
 * decides too.
 *
 * These must hold after each request:
 *
 *   1. The store has a whole version that no later success has replaced. Only a
 *      tree that an rm has begun to remove may lack keys.
 *   2. A get fails, or gives a version for which that has held meanwhile.
 *   3. Two different trees never both succeed, unless an rm runs.
 *
 * In the end, another put succeeds, and leaves at most two versions. An rm then
 * leaves exactly the keys of other programs.
 *
 * The commands are built with tiny pieces. SEED=N runs one seed, and RUNS=N
 * more.
 */
#include "../support/harness.h"

#include <poll.h>
#include <sys/socket.h>

constexpr int ACTORS_MAX = 4; /* With the one that has run before the others. */
constexpr int NEVER = 1 << 30;

#define FOREIGN_KEYS "u.sha256\nu//file-1\nu/checksum\nu/foreign\n"

/* A version is a letter, which is also the name of its file or tree. */
constexpr char NOTHING = '-';
constexpr char BROKEN = '?';
constexpr char READER = 'g';

/* Each scenario has the version before, and those of the commands. The files s
 * and t are small, and L, M and N are large. A and B are trees, and "-" is an
 * rm. */
static const char *const scenarios[] = {"LsM",  "LsMg", "sLt",  "LMN",  "LMM",
                                        "LMNg", "-sL",  "Ls-",  "LM-g", "sL-",
                                        "LstM", "-AB",  "-ABg", "-AA",  "A-B",
                                        "AA-",  "A--B", "-AL",  "L-A",  "-ABL"};

static struct actor {
    char version;
    pid_t pid;
    int listener, port;
    int began_at, ended_at; /* In steps. */
    int code;
    FILE *connection; /* It has a request for us. */
    char lock[128];   /* The key of its latest lock. */
    char seen[32];    /* The versions that a reader may give. */
} actors[ACTORS_MAX];

static int actor_count, step;
static struct node *node;
static char *story; /* What has happened in this run. */

/* ---- Setting up. */

static const char stand_in[] =
    "#!/bin/sh\n"
    "awk 'BEGIN { n = 0; srand(ENVIRON[\"ORDER\"]); print \"silent\" }\n"
    "    /^(silent|no-progress|parallel|fail-early)/ { next }\n"
    "    /^next$/ { n++; next }\n"
    "    { blocks[n] = blocks[n] $0 \"\\n\" }\n"
    "    END { for (; n >= 0; n--) {\n"
    "        i = int(rand() * (n + 1))\n"
    "        printf \"%s%s\", blocks[i], (n > 0 ? \"next\\n\" : \"\")\n"
    "        blocks[i] = blocks[n] } }' | PATH=${PATH#*:} curl \"$@\"\n";

/* Build the command from its sources, after a script for sed has changed
 * them. */
static void prepare(const char *edit) {
    MUST("mkdir .ops bin A B && cp -r '%s/.ops/client' .ops && cp '%s'/ring.? ."
         " && cp '%s/build/command-faults.so' .",
         checkout, checkout, checkout);
    MUST(
        "cd .ops/client && rm backup.c restore.c && sed -i '%s' lock.c &&"
        " sed -i 's/PIECE_BYTES = VALUE_MAX/PIECE_BYTES = 4/' files.h &&"
        " ${CC:-cc} -std=c23 -pthread -o ../../estoraje-files *.c ../../ring.c",
        edit);
    file_write("bin/curl", stand_in, strlen(stand_in));
    MUST("chmod +x bin/curl && for v in s t; do printf $v >$v; done &&"
         " for v in L M N; do printf $v$v$v$v$v >$v; done &&"
         " printf A | tee A/a >A/x && printf B | tee B/a >B/y && cp L A/large");
    node = node_run("-sync second");
    for (int i = 0; i < ACTORS_MAX; i++) {
        actors[i].port = port_reserve();
        actors[i].listener = port_listen(actors[i].port);
    }
}

static char *keys_with(const char *prefix) {
    return http(node, text("GET /?list&prefix=%s", prefix), "", nullptr).body;
}

static void keys_delete(const char *prefix) {
    char *keys = keys_with(prefix);

    for (char *key; (key = strsep(&keys, "\n"))[0] != '\0';)
        put(node, text("/%s", key), nullptr);
}

static pid_t command_start(char version, int port, const char *prefix) {
    const char *words = text("put %c localhost:%d/u", version, port);

    if (version == NOTHING)
        words = text("rm localhost:%d/u", port);
    if (version == READER)
        words = text("get localhost:%d/u got", port);
    return process_start("mkdir -p %d && exec env TMPDIR=%d %s "
                         "./estoraje-files %s >>commands.log 2>&1",
                         port, port, prefix, words);
}

static int command_run(char version) {
    return process_wait(command_start(version, node->port, ""));
}

/* ---- What the store has. This follows files.h, and uses none of the code. */

/* Return the first byte of a value, or 0 if the key is absent. */
static char first_byte_of(const char *key) {
    struct response got = http(node, text("GET /%s", key), "", nullptr);

    return got.status == 200 ? got.body[0] : '\0';
}

static char stored_version(void) {
    char plain = first_byte_of("u"), pieces[128];
    char *list = http(node, "GET /u/", "", nullptr).body;

    if (plain != '\0' || list[0] == '\0')
        return plain != '\0' ? plain : NOTHING;

    char version = strstr(list, "\nfile y ") != nullptr ? 'B' : 'A';
    const char *line = strstr(list, "\nfile . ");
    bool is_whole = true;
    if (line == nullptr) {
        is_whole = first_byte_of("u/a") == version &&
                   first_byte_of(version == 'A' ? "u/x" : "u/y") == version;
        line = strstr(list, "\nfile large ");
    }
    if (line == nullptr)
        return is_whole ? version : BROKEN;

    sscanf(line, " file %*s %*s %*s %127s", pieces);
    char first = first_byte_of(text("u/%s/0000", pieces));
    if (first == '\0' || first != first_byte_of(text("u/%s/0001", pieces)))
        is_whole = false;
    if (!is_whole)
        return BROKEN;
    return strstr(list, "estoraje tree") == list ? version : first;
}

static bool is_tree(char version) {
    return version == 'A' || version == 'B';
}

static bool has_succeeded(const struct actor *a) {
    return a->ended_at != NEVER && a->code == 0 && a->version != READER;
}

static bool has_begun(char version) {
    for (int i = 1; i < actor_count; i++)
        if (actors[i].version == version && actors[i].began_at != NEVER)
            return true;
    return false;
}

/* Return true if an actor has begun, and no later success has replaced it. */
static bool may_be_current(const struct actor *a) {
    for (int i = 0; i < actor_count; i++)
        if (has_succeeded(&actors[i]) && actors[i].began_at > a->ended_at)
            return false;
    return a->began_at != NEVER;
}

/* Return the invariant that the store breaks, or null. */
static const char *store_check(void) {
    char version = stored_version();
    bool is_allowed = false;

    for (int i = 0; i < actor_count; i++) {
        const struct actor *a = &actors[i];

        if (a->version == version && may_be_current(a))
            is_allowed = true;
        if (version == BROKEN && is_tree(a->version) && has_begun(NOTHING))
            is_allowed = true;
        if (is_tree(a->version) && has_succeeded(a) && !has_begun(NOTHING) &&
            version != a->version)
            return "a tree that has succeeded is gone";
    }
    if (version == NOTHING && !is_allowed)
        return "the file is gone";
    for (struct actor *a = actors; a < actors + actor_count; a++) {
        bool is_running = a->began_at != NEVER && a->ended_at == NEVER;

        if (is_running && strchr(a->seen, version) == nullptr)
            a->seen[strlen(a->seen)] = version;
    }
    return is_allowed ? nullptr : text("the store has %c", version);
}

static const char *reader_check(const struct actor *reader) {
    for (const char *version = reader->seen; *version != '\0'; version++)
        if (shell("diff -r got ./%c >/dev/null 2>&1", *version) == 0)
            return nullptr;

    /* A plain key may hide the list of a put that is still running. */
    for (int i = 1; i < actor_count; i++)
        if (actors[i].ended_at > reader->began_at &&
            shell("diff -r got ./%c >/dev/null 2>&1", actors[i].version) == 0)
            return nullptr;
    return "get has given a version that was never current";
}

/* ---- Taking turns. */

/* Wait until an actor has sent a request, or has ended. */
static void actor_await(struct actor *a) {
    struct pollfd listener = {.fd = a->listener, .events = POLLIN};

    while (poll(&listener, 1, 1) != 1) {
        if (process_is_running(a->pid))
            continue;
        a->code = process_wait(a->pid);
        a->ended_at = step;
        story = text("%s%c exits with %d\n", story, a->version, a->code);
        return;
    }
    a->connection =
        fdopen(accept4(a->listener, nullptr, nullptr, SOCK_CLOEXEC), "r");
}

/* Pass an actor's request on, and its response back. Return true for a
 * write. */
static bool actor_relay(struct actor *a, bool casts_doubt) {
    struct response head = http_receive(a->connection, true);
    size_t len = strtoul(response_header(head, "Content-Length"), nullptr, 10);
    char *body = repeated(' ', len);
    FILE *to_node = http_connect(node);
    bool is_write = head.head[0] == 'P' || head.head[0] == 'D';

    if (strcasestr(head.head, "100-continue") != nullptr)
        http_print(a->connection, "HTTP/1.1 100 Continue\r\n\r\n");
    assert_int_equal(fread(body, 1, len, a->connection), len);
    http_print(to_node, text("%.*sConnection: close\r\n\r\n%s",
                             (int)strlen(head.head) - 2, head.head, body));
    story =
        text("%s%c: %.*s%s\n", story, a->version, (int)strcspn(head.head, "\r"),
             head.head, is_write && casts_doubt ? " gets 504" : "");

    if (strstr(head.head, "PUT /u//lock-") == head.head)
        sscanf(head.head, "PUT %127s", a->lock);

    char response[8192];
    len = fread(response, 1, sizeof response, to_node);
    if (is_write && casts_doubt)
        http_print(a->connection, "HTTP/1.0 504 No\r\n\r\n");
    else
        http_write(a->connection, response, len);
    fclose(to_node);
    fclose(a->connection);
    return is_write;
}

static void actor_kill(struct actor *a) {
    kill(a->pid, SIGKILL);
    a->code = process_wait(a->pid);
    a->ended_at = step;
    story = text("%s%c is killed\n", story, a->version);

    /* Once its TMPDIR is empty, the janitor has ended its curl. */
    WAIT_UNTIL(shell("rmdir %d 2>/dev/null", a->port) == 0);
    fclose(a->connection);
    while (poll(&(struct pollfd){a->listener, POLLIN, 0}, 1, 0) == 1)
        close(accept4(a->listener, nullptr, nullptr, SOCK_CLOEXEC));
}

static void actor_begin(struct actor *a) {
    a->began_at = step;
    a->pid = command_start(a->version, a->port,
                           text("PATH=\"$PWD/bin:$PATH\" ORDER=%ld PAUSES=none "
                                "LD_PRELOAD=./command-faults.so",
                                random()));
    actor_await(a);
}

/* Let an actor take one step. Return what has gone wrong, or null. */
static const char *actor_step(struct actor *a, int kill_step, int doubt_step) {
    bool may_have_changed = true;

    step++;
    if (a->began_at == NEVER) {
        actor_begin(a);
    } else if (step == kill_step) {
        actor_kill(a);
    } else {
        may_have_changed = actor_relay(a, step == doubt_step);
        actor_await(a);
    }
    if (a->ended_at == NEVER)
        return may_have_changed ? store_check() : nullptr;
    if (a->code > 1 && step != kill_step)
        return "a command has crashed";
    return a->version == READER && a->code == 0 ? reader_check(a)
                                                : store_check();
}

/* Let the actors take turns, in bursts of any length, until all have ended. The
 * lock of one that has ended expires a little later. */
static const char *actors_run(bool has_faults) {
    int kill_step = has_faults ? (int)(random() % 90) : NEVER;
    int doubt_step = has_faults ? (int)(random() % 60) : NEVER;
    int others = actor_count - 1; /* The first actor has ended already. */

    for (int ended = 0; ended < others;) {
        struct actor *a = &actors[1 + random() % others];

        if (a->ended_at != NEVER && a->lock[0] != '\0')
            put(node, a->lock, nullptr);
        for (long n = 1 + random() % 6; n > 0 && a->ended_at == NEVER; n--) {
            const char *problem = actor_step(a, kill_step, doubt_step);

            if (problem != nullptr)
                return problem;
        }
        ended = 0;
        for (int i = 1; i < actor_count; i++)
            ended += actors[i].ended_at != NEVER ? 1 : 0;
    }
    return nullptr;
}

/* ---- A run. */

static const char *aftermath_check(void) {
    char version = stored_version();
    bool has_tree = keys_with("u//tree-")[0] != '\0';

    keys_delete("u//lock-");
    if (version != BROKEN) {
        char next = has_tree ? 'B' : 'N';

        next = is_tree(version) ? version : next;
        if (command_run(next) != 0 || stored_version() != next)
            return "another put has failed";
        if (occurrences(keys_with("u//"), "\n") > 5)
            return "another put has left too much";
    }
    if (command_run(NOTHING) != 0 || strcmp(keys_with(""), FOREIGN_KEYS) != 0)
        return text("rm has left these keys:\n%s", keys_with(""));
    return nullptr;
}

/* Return what goes wrong in a scenario with a seed, or null. */
static const char *run(const char *scenario, unsigned seed, bool has_faults) {
    char *foreign = text("%s", FOREIGN_KEYS);

    test_extend();
    srandom(seed);
    story = "";
    step = 0;
    actor_count = (int)strlen(scenario);
    for (int i = 0; i < actor_count; i++)
        actors[i] = (struct actor){scenario[i],    0,     actors[i].listener,
                                   actors[i].port, NEVER, .ended_at = NEVER};
    MUST("rm -rf got commands.log");
    keys_delete("");
    for (char *key; (key = strsep(&foreign, "\n"))[0] != '\0';)
        put(node, text("/%s", key), "foreign");
    if (scenario[0] != NOTHING)
        assert_int_equal(command_run(scenario[0]), 0);
    actors[0].began_at = actors[0].ended_at = 0;

    const char *problem = actors_run(has_faults);
    for (struct actor *a = actors; a < actors + actor_count; a++)
        if (a->began_at != NEVER && a->ended_at == NEVER)
            actor_kill(a);
    return problem != nullptr ? problem : aftermath_check();
}

static unsigned setting(const char *name, unsigned fallback) {
    const char *value = getenv(name);

    return value != nullptr ? (unsigned)strtoul(value, nullptr, 10) : fallback;
}

TEST_CASE(commands_keep_the_invariants_in_any_order) {
    unsigned first = setting("SEED", 1);
    unsigned count = getenv("SEED") ? 1 : setting("RUNS", COUNT(scenarios));

    prepare("");
    for (unsigned seed = first; seed < first + count; seed++) {
        const char *scenario = scenarios[seed % COUNT(scenarios)];
        bool has_faults = (seed + seed / COUNT(scenarios)) % 2 == 1;
        const char *problem = run(scenario, seed, has_faults);

        if (problem != nullptr)
            fputs(story, stderr);
        EXPECT(problem == nullptr, "SEED=%u, %s: %s", seed, scenario, problem);
    }
}

/* Without the lock, a small and a large put can delete each other's file. Few
 * seeds find that, so we begin shortly before one that has. */
TEST_CASE(seeds_find_the_loss_that_the_lock_prevents) {
    prepare("s/^    acquire();/lock.is_held = true;/");
    for (unsigned seed = 35; seed <= 235; seed++) {
        const char *problem = run("LsM", seed, false);

        print_message("Seed %u: %s.\n", seed,
                      problem != nullptr ? problem : "all is well");
        if (problem != nullptr && strcmp(problem, "the file is gone") == 0)
            return;
    }
    fail_msg("no seed has lost the file");
}
