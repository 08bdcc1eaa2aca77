/*
 * counterexample.c - Find a short story that ends with a wrong response.
 *
 * We invent random stories, and run each in a child process. All begin with the
 * same command, so we run that one only once, before we fork. story.sh starts
 * this, and tells the story whose commands we print.
 */
#include "sim.h"

#include <sys/wait.h>

#define OPENING "start a b c"
constexpr int EPISODES = 14; /* In one story. */
constexpr int COMMANDS_MAX = 8 * EPISODES;
constexpr int COMMAND_BYTES = 48;

/* If a counterexample has more commands, we look for a shorter one. */
constexpr int SHORT_COUNT = 8;
constexpr int FURTHER_TRIES = 3000;

struct story {
    char commands[COMMANDS_MAX][COMMAND_BYTES];
    int count;
};

/* ---- Inventing.
 *
 * A story is made of episodes, which are commands that belong together, such as
 * a write and the fault that interrupts it. In an episode, {one|other} is a
 * choice. A, B and C are different nodes, O is all nodes but A, and N is a new
 * node. # is a new value. */

/* Every story has these episodes: requests that are plain or interrupted,
 * writes that a replica misses, and reads that hear from a chosen quorum. */
static const char *const requests[] = {
    "{get x at B;|}{put x=#|put x=#|put x=#|delete x} at {A|B|B};",
    ("{put x=#|put x=#|put x=#|get x} at A &;{||wait {1|2|3|5|8}ms;}"
     "{cut A from {B|O}|delay A to {B|O|O} by {10ms|1s|3s|3s}};wait 20ms;"),
    "cut C from {A|A B};put x=# at A;",
    "{|heal;|heal;wait 1s;}{|cut B from {A|C};}get x at {A|B|B};",
    "get x at {A|B|C};{|get x at {A|B|C};}",
};

/* Each story has only a few of these, for the reason given in faults.c. */
static const char *const faults[] = {
    "{put x=#|put x=#|delete x|get x} at {A|B} &;{|wait {1|2|3|5|8}ms;}",
    "cut A from {B|O|etcd|O etcd};",
    "delay A to {B|O} by {3ms|10ms|300ms|1s};",
    "{heal|disconnect A};",
    "{|heal;}wait {20ms|1s|2s|6s};",
    "advance A by 10s;",
    "hang-disk {A|O|A O} for {10ms|1s};",
    "{kill A|restart A|restart O};",
    "{power-off A;restart A|power-off O;restart O|power-off A O;restart A O};",
    "wipe B;{|heal;}{|cut A from O;}restart B;wait {1s|2s};",
    "start N;{|cut N from {B|O};}wait {20ms|2s|2s};",
    "remove A at B;wait {20ms|2s};",
};

static uint64_t dice;
static char nodes[MACHINES]; /* Their names. The first three are A, B and C. */

/* Return a number below `limit`. The cluster has its own source of chance. */
static int roll(int limit) {
    return (int)(random_next(&dice) % (uint32_t)limit);
}

/* Print the text that begins at `at`, with its choices made. It ends before a
 * "|" or a "}". */
static void expand(FILE *out, const char *at) {
    for (; strchr("|}", *at) == nullptr; at++) {
        const char *choices[8];
        long start = ftell(out);
        int count = 0;

        switch (*at) {
        case 'A': fputc(nodes[0], out); break;
        case 'B': fputc(nodes[1], out); break;
        case 'C': fputc(nodes[2], out); break;
        case 'N': fputc('a' + (int)strlen(nodes), out); break;
        case 'O':
            for (char name = 'a'; strchr(nodes, name) != nullptr; name++)
                if (name != nodes[0])
                    fprintf(out, ftell(out) > start ? " %c" : "%c", name);
            break;
        case '{':
            for (int depth = 0; depth > 0 || count == 0; at++) {
                if (*at == '{')
                    depth++;
                if (*at == '}')
                    depth--;
                if (depth == 1 && (*at == '{' || *at == '|'))
                    choices[count++] = at + 1;
            }
            expand(out, choices[roll(count)]);
            at--;
            break;
        default: fputc(*at, out);
        }
    }
}

static void invent(struct story *story) {
    char text[sizeof story->commands];
    FILE *out = fmemopen(text, sizeof text, "w");
    const char *chosen[5];
    int fault_count = 1 + roll(COUNT(chosen));
    bool has_wiped = false;

    for (int i = 0; i < fault_count; i++)
        chosen[i] = faults[roll(COUNT(faults))];
    strncpy(nodes, "abc", sizeof nodes);
    for (int i = 0; i < EPISODES; i++) {
        const char *episode = roll(3) == 0 ? chosen[roll(fault_count)]
                                           : requests[roll(COUNT(requests))];
        int count = (int)strlen(nodes);
        bool adds_node = strchr(episode, 'N') != nullptr;
        bool wipes = strstr(episode, "wipe") != nullptr;

        /* An episode usually has the same A, B and C as the last one. */
        if (roll(3) == 0) {
            int one = roll(2), other = roll(count);
            char name = nodes[one];

            nodes[one] = nodes[other];
            nodes[other] = name;
        }

        /* With two lost disks, a correct store may serve nothing any more. */
        if ((adds_node && count == 5) || (wipes && has_wiped))
            continue;
        has_wiped = has_wiped || wipes;
        expand(out, episode);
        if (adds_node)
            nodes[count] = (char)('a' + count);
    }
    fclose(out);

    story->count = 0;
    for (char *c = strtok(text, ";"); c != nullptr; c = strtok(nullptr, ";"))
        strcpy(story->commands[story->count++], c);
}

/* ---- Trying and shrinking. */

/* Call a function for each command, with the values numbered from 1 on. */
static void for_each_command(const struct story *story,
                             void (*visit)(const char *command)) {
    for (int i = 0, value = 0; i < story->count; i++) {
        const char *command = story->commands[i], *mark = strchr(command, '#');
        char text[COMMAND_BYTES + 8];

        if (mark != nullptr)
            sprintf(text, "put x=%d%s", ++value, mark + 1);
        visit(mark != nullptr ? text : command);
    }
}

static bool goes_wrong(const struct story *story) {
    int status;

    if (fork() == 0) {
        close(STDOUT_FILENO);
        close(STDERR_FILENO);
        story_watch_for_crashes();
        for_each_command(story, story_run_command);
        _exit(0);
    }
    wait(&status);
    return WIFEXITED(status) && WEXITSTATUS(status) == CHECK_FAILED;
}

enum change { LEAVE_OUT, AWAIT_RESPONSE, SEND_TO_A, SEND_TO_B, CHANGES };

/* Make a command simpler. Return false if the change does not apply to it. */
static bool simplify(struct story *story, int index, enum change change) {
    char *command = story->commands[index];
    char *ampersand = strstr(command, " &"), *at = strstr(command, " at ");
    char name = change == SEND_TO_A ? 'a' : 'b';

    switch (change) {
    case LEAVE_OUT:
        story->count--;
        memmove(command, story->commands[index + 1],
                (size_t)(story->count - index) * COMMAND_BYTES);
        return true;
    case AWAIT_RESPONSE:
        if (ampersand != nullptr)
            *ampersand = '\0';
        return ampersand != nullptr;
    default:
        if (at == nullptr || at[strlen(" at ")] <= name)
            return false;
        at[strlen(" at ")] = name;
        return true;
    }
}

/* Make a story simpler for as long as it still goes wrong. */
static void shrink(struct story *story) {
    for (bool has_changed = true; has_changed;) {
        has_changed = false;
        for (enum change change = 0; change < CHANGES; change++) {
            for (int i = story->count - 1; i >= 0; i--) {
                struct story simpler = *story;

                if (simplify(&simpler, i, change) && goes_wrong(&simpler)) {
                    *story = simpler;
                    has_changed = true;
                }
            }
        }
    }
}

/* Invent a story. If it goes wrong, shrink it and return true. */
static bool find(struct story *story) {
    invent(story);
    if (!goes_wrong(story))
        return false;
    shrink(story);
    return true;
}

static void print_command(const char *command) {
    print_line("> %s", command);
}

/* This fiber searches until the time `*deadline`. It prints the commands of a
 * counterexample and exits with CHECK_FAILED, or else exits with 0. */
void *counterexample_search(void *deadline) {
    struct story best = {{"put x=# at a", "get x at b"}, 2}, other;

    tuning.watched_key = NO_KEY; /* Nobody looks at the messages. */
    print_command(OPENING);
    story_run_command(OPENING);
    signal(SIGVTALRM, SIG_IGN); /* From now on, time passes only in children. */

    /* Faults excuse any error, so a server that does nothing right would pass
     * the random stories. We first try a plain write and a read. */
    bool has_found = goes_wrong(&best);
    for (long count = 1; !has_found; count++) {
        has_found = find(&best);
        if (!has_found && time(nullptr) >= *(time_t *)deadline) {
            fprintf(stderr, "None of %ld stories went wrong.\n", count);
            exit(0);
        }
    }

    /* A story may have come to its fault by a detour that shrinking cannot
     * remove. We count the further tries, so that all machines choose alike. */
    for (int i = 0; i < FURTHER_TRIES && best.count > SHORT_COUNT; i++)
        if (find(&other) && other.count < best.count)
            best = other;
    for_each_command(&best, print_command);
    exit(CHECK_FAILED);
}
