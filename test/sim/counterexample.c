/*
 * counterexample.c - Find a short story that goes wrong.
 *
 * episodes.c invents random stories, and we run each in a child process. To
 * form a cluster takes longer than most stories do. So a batch of stories has
 * one opening, which its own process runs only once, before it forks.
 *
 * story.sh starts this, and tells the story whose commands we print. The lab's
 * grader does the same, and also has us try and shrink stories of its own.
 */
#include "sim.h"

#include <err.h>

#define AUDIT "audit on"

/* The batches take these in turn. The stages up to 3 leave the last two out. */
static const char *const openings[] = {"start a b c", "start a b c d",
                                       "start a b c", "spread a b c d"};
constexpr int BATCH_SIZE = 25;

/* If a counterexample has more commands, we look for a shorter one. A story is
 * harder to follow if its clients see nothing wrong, or if it has a node that
 * is no replica. Each of those counts as some more commands. */
constexpr int SHORT_COUNT = 8;
constexpr int AUDIT_COUNT = 7;
constexpr int FOURTH_NODE_COUNT = 5;
constexpr int FURTHER_BATCHES = 16;

static struct search search;

/* The batches share this with us. */
static struct findings {
    bool has_found;
    struct story best;
    time_t deadline; /* For making it shorter. */
} *findings;

/* ---- Trying. */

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

/* Run the commands of a story whose opening we have run. */
static enum outcome story_try(const struct story *story) {
    if (child_begin()) {
        crashes_watch();
        for_each_command(story, story_run_command);
        child_pass();
    }
    return child_await();
}

/* ---- Shrinking. */

enum change {
    LEAVE_OUT,
    AWAIT_RESPONSE,
    HEAL_ALL,
    MAKE_SMALL,
    MAKE_PUT,
    SEND_TO_A,
    SEND_TO_B,
    CHANGES
};

/* Put a text in the place of a part of a command, if it has that part. */
static bool replace(char *command, const char *part, const char *text) {
    const char *at = strstr(command, part);
    char result[COMMAND_BYTES];

    if (at == nullptr)
        return false;
    snprintf(result, sizeof result, "%.*s%s%s", (int)(at - command), command,
             text, at + strlen(part));
    strcpy(command, result);
    return true;
}

/* Make a command simpler. Return false if the change does not apply to it. */
static bool simplify(struct story *story, int index, enum change change) {
    char *command = story->commands[index];
    char *at = strstr(command, " at ");
    char name = change == SEND_TO_A ? 'a' : 'b';

    switch (change) {
    case LEAVE_OUT:
        story->count--;
        memmove(command, story->commands + index + 1,
                (size_t)(story->count - index) * COMMAND_BYTES);
        return true;
    case AWAIT_RESPONSE: return replace(command, " &", "");
    case HEAL_ALL:
        return strstr(command, "heal ") && replace(command, command, "heal");
    case MAKE_SMALL: return replace(command, "large", "#");
    case MAKE_PUT: return replace(command, "delete x", "put x=#");
    default:
        if (at == nullptr || at[strlen(" at ")] <= name)
            return false;
        at[strlen(" at ")] = name;
        return true;
    }
}

static bool has_time(void) {
    return time(nullptr) < findings->deadline;
}

/* Make a story simpler for as long as it still goes wrong. */
static void shrink(struct story *story) {
    for (bool has_changed = true; has_changed;) {
        has_changed = false;
        for (enum change change = 0; change < CHANGES; change++) {
            for (int i = story->count - 1; i >= 0 && has_time(); i--) {
                struct story simpler = *story;

                if (simplify(&simpler, i, change) &&
                    story_try(&simpler) == WENT_WRONG) {
                    *story = simpler;
                    has_changed = true;
                }
            }
        }
    }
}

/* Return true if a place in a command has the name of a node. */
static bool is_name(const char *command, const char *at) {
    return at > command && at[-1] == ' ' && *at >= 'a' && *at <= 'g' &&
           (at[1] == ' ' || at[1] == '\0');
}

/* Let the first node that a story names trade its name with a. Stories that
 * differ only by their names then mostly shrink to the same one. */
static struct story with_a_first(struct story story) {
    char first = '\0';

    for (int i = 0; i < story.count; i++) {
        for (char *at = story.commands[i]; *at != '\0'; at++) {
            if (!is_name(story.commands[i], at))
                continue;
            if (first == '\0')
                first = *at;
            if (*at == first)
                *at = 'a';
            else if (*at == 'a')
                *at = first;
        }
    }
    return story;
}

static int length_of(const struct story *story) {
    bool has_audit = story->count > 0 && is(story->commands[0], AUDIT);
    bool has_fourth_node = !is(story->opening, openings[0]);

    return story->count + (has_audit ? AUDIT_COUNT : 0) +
           (has_fourth_node ? FOURTH_NODE_COUNT : 0);
}

/* Keep a story that does not pass, unless we have a shorter one. */
static void findings_add(const struct story *story) {
    if (!findings->has_found || length_of(story) < length_of(&findings->best))
        findings->best = *story;
    findings->has_found = true;
}

/* Try a story. If it does not pass, shrink it, keep it, and return true. */
static bool examine(struct story story) {
    if (story_try(&story) == PASSED)
        return false;
    if (!findings->has_found)
        findings->deadline = time(nullptr) + search.seconds;
    shrink(&story);

    /* The hint of a trial may name its nodes. */
    struct story renamed = with_a_first(story);
    if (search.trial_path == nullptr && has_time() &&
        story_try(&renamed) == WENT_WRONG) {
        story = renamed;
        shrink(&story);
    }
    findings_add(&story);
    return true;
}

/* ---- Batches. */

/* Start the process of a batch, and run its opening. Return true in that
 * process, and false in ours once it has ended. */
static bool batch_begin(const struct story *first) {
    struct story opening = {};

    if (child_begin()) {
        close(STDOUT_FILENO);
        close(STDERR_FILENO);
        unsetenv("OWN_CODE");
        crashes_watch();
        story_run_command(first->opening);
        signal(SIGVTALRM, SIG_IGN); /* Time now passes only in children. */
        return true;
    }
    strcpy(opening.opening, first->opening);
    if (child_await() != PASSED)
        findings_add(&opening);
    return false;
}

/* Try one story, in a batch of its own. */
static void try_alone(struct story story) {
    if (!batch_begin(&story))
        return;
    examine(story);
    child_pass();
}

/* Try a batch of random stories, up to the first that does not pass. */
static void try_batch(long number, bool has_audit) {
    int opening_count = COUNT(openings) - (search.stage < 4 ? 2 : 0);
    uint64_t dice =
        (uint64_t)(search.stage << 48 ^ number) * 0x2545f4914f6cdd1d;
    struct story start = {.commands = {AUDIT}, .count = has_audit ? 1 : 0};

    strcpy(start.opening, openings[number % opening_count]);
    if (!batch_begin(&start))
        return;
    for (int i = 0; i < BATCH_SIZE; i++) {
        struct story story = start;

        episodes_invent(&story, search.stage, &dice);
        if (examine(story))
            break;
    }
    child_pass();
}

/* Try random stories, and return how many have passed. A given number of them
 * is tried however long that takes, so that all machines agree. */
static long try_at_random(void) {
    time_t deadline = time(nullptr) + search.seconds;
    long count = 0, number = search.first_batch;

    /* The simplest story of all is the best one, if it goes wrong. */
    try_alone((struct story){"start a b c", {"put x=# at a", "get x at b"}, 2});
    while (!findings->has_found) {
        if (search.tries > 0 ? count >= search.tries
                             : time(nullptr) >= deadline)
            return count;
        try_batch(number++, true);
        count += BATCH_SIZE;
    }

    /* A story may have come to its fault by a detour that shrinking cannot
     * remove. We count the further batches, so that all machines agree. */
    for (int i = 0; i < FURTHER_BATCHES && has_time(); i++)
        if (length_of(&findings->best) > SHORT_COUNT)
            try_batch(number++, false);
    return count;
}

/* Return the story whose commands are in a file. */
static struct story trial_read(const char *path) {
    FILE *file = fopen(path, "r");
    struct story story = {};

    if (file == nullptr || fscanf(file, "> %47[^\n] ", story.opening) != 1)
        errx(1, "%s does not begin with a command", path);
    while (story.count < COMMANDS_MAX &&
           fscanf(file, "> %47[^\n] ", story.commands[story.count]) == 1)
        story.count++;
    if (!feof(file))
        errx(1, "%s has more than a story's commands", path);
    fclose(file);
    return story;
}

static void print_command(const char *command) {
    print_line("> %s", command);
}

/* This fiber does a search. It prints the commands of a counterexample and
 * exits with CHECK_FAILED, or else says that it has none, and exits with 0. */
void *counterexample_search(void *argument) {
    long count = 1;

    search = *(struct search *)argument;
    findings = shared_memory(sizeof *findings);
    tuning.watched_key = NO_KEY; /* Nobody looks at the messages. */
    signal(SIGVTALRM, SIG_IGN);  /* No node runs in this process. */
    if (search.trial_path != nullptr)
        try_alone(trial_read(search.trial_path));
    else
        count = try_at_random();
    if (!findings->has_found) {
        print_line("None of %ld stories went wrong.", count);
        exit(0);
    }
    print_command(findings->best.opening);
    for_each_command(&findings->best, print_command);
    exit(CHECK_FAILED);
}
