/*
 * counterexample.c - Find a short story that ends with a wrong response.
 *
 * We invent random stories, and run each in a child process. All begin with the
 * same command, so we run that one only once, before we fork. story.sh starts
 * this, and tells the story whose commands we print. The lab's grader does the
 * same, and also has us try and shrink stories of its own.
 */
#include "sim.h"

#include <err.h>
#include <sys/wait.h>

#define OPENING "start a b c"
constexpr int EPISODES = 14; /* In one story. */
constexpr int COMMANDS_MAX = 8 * EPISODES;
constexpr int COMMAND_BYTES = 48;

/* If a counterexample has more commands, we look for a shorter one. */
constexpr int SHORT_COUNT = 8;
constexpr int FURTHER_TRIES = 3000;

static struct search search;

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

/* Each story has only a few of these, for the reason given in faults.c. The
 * last ones are left out in the first stages of the lab. */
static const char *const faults[] = {
    "{put x=#|put x=#|delete x|get x} at {A|B} &;{|wait {1|2|3|5|8}ms;}",
    "cut A from {B|O|etcd|O etcd};",
    "delay A to {B|O} by {3ms|10ms|300ms|1s};",
    "{heal|disconnect A};",
    "{|heal;}wait {20ms|1s|2s|6s};",
    "advance A by 10s;",

    /* After a version from the future, two writes choose the same time. */
    ("advance A by 10s;put x=# at A;{|cut B from C;}put x=# at B &;"
     "put x=# at C;wait 20ms;get x at B;get x at C;"),

    /* These leave a quorum, or give it time to come back. */
    "{kill C|power-off C};{put x=#|get x} at A;get x at B;",
    "heal;wait {10s|10s|40s};{put x=#|get x} at A;",

    "{kill A|restart A|restart O};",
    "hang-disk {A|O|A O} for {10ms|1s};",
    "{power-off A;restart A|power-off O;restart O|power-off A O;restart A O};",
    "wipe B;{|heal;}{|cut A from O;}restart B;wait {1s|2s};",
    "start N;{|cut N from {B|O};}wait {20ms|2s|2s};",
    "remove A at B;wait {20ms|2s};",
};

/* Return how many of the faults a story may have. Stage 3 adds the two of disks
 * and power, and stage 4 the three that change the nodes. */
static int fault_kinds(void) {
    if (search.stage >= 4)
        return COUNT(faults);
    return COUNT(faults) - (search.stage == 3 ? 3 : 5);
}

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
        chosen[i] = faults[roll(fault_kinds())];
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
            sprintf(text, "%.*s%d%s", (int)(mark - command), command, ++value,
                    mark + 1);
        visit(mark != nullptr ? text : command);
    }
}

static bool goes_wrong(const struct story *story) {
    int status;

    if (fork() == 0) {
        close(STDOUT_FILENO);
        close(STDERR_FILENO);
        unsetenv("OWN_CODE");
        crashes_watch();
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
        memmove(command, story->commands + index + 1,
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

static bool has_time(void) {
    return time(nullptr) < search.deadline;
}

/* Make a story simpler for as long as it still goes wrong. */
static void shrink(struct story *story) {
    for (bool has_changed = true; has_changed;) {
        has_changed = false;
        for (enum change change = 0; change < CHANGES; change++) {
            for (int i = story->count - 1; i >= 0 && has_time(); i--) {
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

/* Print the first command of all our stories, and run it. */
static void open_with(const char *command) {
    print_command(command);
    story_run_command(command);
    signal(SIGVTALRM, SIG_IGN); /* From now on, time passes only in children. */
}

/* Try the commands in a file. Return true if they go wrong, and shrink them. */
static bool try_trial(struct story *story) {
    FILE *file = fopen(search.trial_path, "r");
    char opening[COMMAND_BYTES];

    if (file == nullptr || fscanf(file, "> %47[^\n] ", opening) != 1)
        errx(1, "%s does not begin with a command", search.trial_path);
    while (story->count < COMMANDS_MAX - 1 &&
           fscanf(file, "> %47[^\n] ", story->commands[story->count]) == 1)
        story->count++;
    fclose(file);
    open_with(opening);
    if (!goes_wrong(story))
        return false;
    shrink(story);
    return true;
}

/* Try random stories. Return true if one goes wrong, and give `best` a short
 * one that does. */
static bool try_at_random(struct story *best) {
    struct story other;

    /* The simplest story of all is the best one, if it goes wrong. */
    open_with(OPENING);
    *best = (struct story){{"put x=# at a", "get x at b"}, 2};
    bool has_found = goes_wrong(best);
    for (long count = 1; !has_found; count++) {
        has_found = find(best);
        if (!has_found && (count >= search.tries || !has_time())) {
            fprintf(stderr, "None of %ld stories went wrong.\n", count);
            return false;
        }
    }

    /* A story may have come to its fault by a detour that shrinking cannot
     * remove. We count the further tries, so that all machines choose alike. */
    long tries = MIN(search.tries, FURTHER_TRIES);
    for (long i = 0; i < tries && best->count > SHORT_COUNT && has_time(); i++)
        if (find(&other) && other.count < best->count)
            *best = other;
    return true;
}

/* This fiber does a search. It prints the commands of a counterexample and
 * exits with CHECK_FAILED, or else exits with 0. */
void *counterexample_search(void *argument) {
    struct story story = {};

    search = *(struct search *)argument;
    tuning.watched_key = NO_KEY; /* Nobody looks at the messages. */
    bool has_found = search.trial_path != nullptr ? try_trial(&story)
                                                  : try_at_random(&story);
    if (!has_found)
        exit(0);
    for_each_command(&story, print_command);
    exit(CHECK_FAILED);
}
