/*
 * episodes.c - Invent a random story, by a grammar.
 *
 * A story is made of episodes, which are commands that belong together, such as
 * a write and the fault that interrupts it. The rules use this notation:
 *
 *     {one|other}   a choice
 *     <name>        any rule with that name
 *     <name inner>  likewise, and each @ in that rule stands for <inner>
 *     A, B, C       three different nodes. <episode> and <gentle> choose anew
 *     O, E, N       all nodes but A, all nodes, and the newest node
 *     +             a new node
 *     .             ends a request, and waits for its result if one is due
 *     X, Y, #       the story's key, one of another partition, and a new value
 */
#include "sim.h"

#include <err.h>

constexpr int NODES_MAX = 5; /* A story with so many takes no rule with +. */

/* A longer story takes only the first rule of each name, and so soon ends. */
constexpr int LONG_STORY_BYTES = 700;

static const struct rule {
    int stage; /* The first stage of the lab whose stories may use it. */
    const char *name, *text;
} rules[] = {
    {1, "story", "<episodes><episodes><episodes>"},
    {1, "story", "<episode><during episodes><during episodes>"},
    {1, "story", "<gentle><gentle><gentle><gentle>wait 2s;<last>"},
    {1, "story", "{|<write> at A.|<gentle>wait 2s;}<last>"},
    {4, "story", "<episode><during move><episodes>"},
    {4, "story", "<during episode><move><move>"},
    {4, "story", "<episode><change>{|<blow>}{|<change>}wait 40s;"},
    {5, "story", "put X=# at A.put y=# at A.<during burial><ages>get X at A."},
    {5, "story",
     "put X=# at A.put y=# at A.compact B for {8min|999d};<burial>"},
    {5, "story",
     "put X=# at B.{kill A|cut A from O etcd};start +;wait 3s;"
     "<delete><ages><ages>"},
    {5, "story", "<episode><during burial><episode><during burial>"},

    {1, "write", "{put X=#|put X=#|put X=large|delete X}"},
    {1, "request", "{<write>|get X}"},

    /* A phase ends when a message arrives, so these reach each phase. */
    {1, "moment", "{|await {1|2|3|4|4|5|6|7|8} messages;}"},

    {1, "episodes", "<episode><episode>"},
    {1, "episode", "<request> at A."},
    {1, "episode", "<write> at A.get X at {A|B|C}."},
    {1, "episode", "wait {20ms|1s|6s|9s};"},
    {1, "episode", "<during episode>"},
    {1, "episode", "<during episodes>"},

    /* A replica misses a write. */
    {1, "episode", "cut C from {A|A B};<write> at A.<episode>heal E;"},

    /* A fault hits a request in one of its phases. */
    {1, "episode", "<interrupted>heal E;"},
    {1, "interrupted", "<request> at A &;<moment><blow>{|<blow>}<sequel>"},
    {1, "sequel",
     "{await results;|await results;|wait 20ms;<episode>|wait 6s;}"},

    /* A write stops halfway, and other requests meet its record. */
    {1, "episode", "<halfway><episode>{|<episode>}heal E;"},
    {1, "episode", "<halfway>get X at {B|C} &;<moment><blow><sequel>heal E;"},
    {2, "episode", "<halfway>skip <long>;wait 1500ms;get X at {A|B|C}.heal E;"},
    {2, "episode",
     "<halfway>fill-disk {B C|O} for 8s;wait 200ms;get X at {A|B}.heal E;"},
    {1, "halfway", "<write> at A &;delay A to {O|B C|C} by 3s;wait 10ms;"},
    {1, "halfway", "<write> at A &;<moment>cut A from {O|B C|C};wait 10ms;"},

    /* Requests overlap, also in each phase of a slow one. */
    {1, "episode", "<overlap>{|<overlap>}<request> at {A|B}."},
    {1, "overlap", "<request> at {A|A|B|C} &;<moment>"},
    {1, "episode",
     "delay A to O by {10ms|90ms|300ms};{get X|<request>} at A &;<moment>"
     "<write> at B{| &};{|<halfway>|<moment><blow>}await results;heal E;"},

    /* A read is so slow that it asks two holders, whose records differ. */
    {2, "episode",
     "put X=# at B.delay A to O by 300ms;get X at A &;wait {350ms|550ms};"
     "<write> at B &;wait {100ms|250ms};<late>await results;heal E;"},
    {2, "late", "<write> at C &;<moment>delay C to {B|E} by 3s;wait 600ms;"},

    /* A request on another log comes between the steps of a write. */
    {3, "episode",
     "put Y=# at B.{|hang-disk O for 300ms;}{|delay A to O by 50ms;}"
     "put X=# at A &;<moment>{get Y|put Y=#} at B.heal E;"},

    /* After a version from the future, writes choose the same time. Those that
     * have waited for a pause also begin at the same time. */
    {1, "episode", "advance A by {1ms|10s|10s|40s};<write> at A.<rivals>"},
    {1, "episode",
     "pause E for 5ms;<write> at A &;<write> at B &;<write> at C.get X at A."},
    {1, "rivals", "<write> at B."},
    {1, "rivals",
     "{|pause B C for 5ms;}<write> at B &;<write> at {B|C}.get X at {B|C}."},
    {3, "rivals",
     "restart B;<write> at B &;<moment>power-off B;restart B;<write> at B."},

    /* The times of two versions differ by more than 32 bits can hold. */
    {1, "episode", "<write> at A.skip <long>;wait 1s;<write> at B."},
    {1, "long", "{6min|40min|80min|30h|40d|400d}"},

    /* Most of the episodes above excuse a request that fails. These do not, as
     * their faults are brief, or hit only one node. */
    {1, "gentle",
     "<request> at A &;<moment><blink>{|<moment><blink>}await results;"},
    {1, "gentle", "<write> at A &;<moment><blink><request> at B.heal E;"},
    {1, "gentle",
     "delay A to {B|O} by {10ms|90ms};<overlap><write> at B.heal E;"},
    {1, "blink", "disconnect {A|A|B|C};"},
    {1, "blink", "{restart {B|C}|pause {A|B} for 300ms};"},
    {1, "blink", "cut A from {B|O};wait {20ms|300ms};{|disconnect A;}heal E;"},
    {3, "blink", "overload {A|B C|E} for {20ms|300ms};"},
    {4, "blink", "delay A to O by 90ms;<change>heal E;"},
    {1, "last", "<request> at B &;<moment>{|<blink><moment>}<loss>"},
    {1, "last",
     "<write> at A &;delay A to {O|B C} by 9s;wait 10ms;"
     "get X at {B|C} &;<moment><loss>"},
    {1, "loss", "{kill A|pause A for 9s|cut A from O|kill C|cut C from A B};"},

    /* These faults come at once. */
    {1, "blow", "cut A from {B|C|B C|O};"},
    {1, "blow", "cut B from {C|A C};"},
    {1, "blow", "delay A to {B|C|O} by {10ms|90ms|1s|3s};"},
    {1, "blow", "pause {A|B|C} for {300ms|3s|6s};"},
    {1, "blow", "{disconnect|restart} {A|B|C};"},
    {2, "blow", "{fill|overfill}-disk {B|B C|A B} for {300ms|6s};"},
    {3, "blow", "hang-disk {A|B|B C|O} for {300ms|3s|8s};"},
    {3, "blow", "power-off {A;restart A|B C;restart B C|E;restart E};"},
    {4, "blow", "<change>"},
    {4, "blow", "cut A from {O|B C};<change>{wait 1s|await view};heal E;"},

    /* These faults last while something else happens. Some last far longer than
     * any timeout. */
    {1, "during", "@"},
    {1, "during", "cut A from {B|B C|O};@heal E;"},
    {1, "during", "delay B to {A|C|A C} by {3ms|10ms|90ms|300ms|1s};@heal E;"},
    {1, "during", "kill A;@restart A;"},
    {1, "during", "pause A for {20ms|300ms|6s};@"},
    {2, "during", "clog B to A for {3s|20s};@"},
    {2, "during", "{fill|overfill}-disk {A|A C} for 6s;{|wait 200ms;}@"},
    {3, "during", "hang-disk {A|A B|B C|E} for {20ms|400ms|3s|8s};@"},
    {3, "during",
     "hang-disk A C for 999d;@{wait 6s;|skip <long>;wait 1s;@}restart A C;"},
    {3, "during", "power-off A;@restart A;"},
    {4, "during", "cut A from {etcd|O etcd};@heal;"},
    {5, "during", "compact {A|B} for {8min|999d};@"},

    /* The nodes change, and something holds the move up. */
    {4, "episode", "<move>"},
    {4, "episode", "kill C;start +;wait 100ms;<request> at N.restart C;"},
    {4, "move", "<change><hold episodes>"},
    {4, "move", "cut etcd from {A|B C|A C};<change>{<episode>|wait 1s;}heal;"},
    {4, "change", "wipe B;restart B;await view;"},
    {4, "change", "start +;await view;"},
    {4, "change", "start +;{|start +;await view;}await view;"},
    {4, "change", "{|kill C;wait 1100ms;}remove C at B;"},
    {4, "change", "lose-journal {C;restart C|B C;restart B C};await view;"},
    {4, "hold", "pause etcd for {3s|8s};@"},
    {4, "hold", "cut etcd from {A|A B|B C|O};@heal;await view;"},
    {4, "hold", "{|await handover;}cut {N|C} from {A|A B};@heal E;await view;"},
    {4, "hold", "await handover;{|await handover;}<move>"},

    /* A key is deleted, and the nodes get the time to forget that. */
    {5, "burial", "{|put X=# at A.}<delete>{|<ages>}<ages>"},
    {5, "burial", "put X=# at B.<change>await view;<delete><ages>"},
    {5, "burial", "<delete>wait 6s;<change><ages>"},
    {5, "delete", "{|advance B by {10s|40s};}delete X at B."},
    {5, "delete", "delete X at B &;<moment>cut B from A C;<ages>heal E;"},
    {5, "ages",
     "wait 6s;skip {1min|2min|170s|<long>|<long>|<long>};wait {1s|2s|6s};"},
};

/* What we know of the story so far. */
static struct {
    FILE *text;
    uint64_t *dice;
    int node_count;
    char key;
    bool is_usable[COUNT(rules)];
} draft;

/* A rule's own names. */
struct cast {
    char nodes[3];     /* A, B and C. */
    const char *inner; /* The name that @ stands for. */
};

/* Return a number below `limit`. The cluster has its own source of chance. */
static int roll(int limit) {
    return (int)(random_next(draft.dice) % (uint32_t)limit);
}

/* Choose the nodes of an episode. A fault that lasts has hit A, so the next
 * requests mostly go to B. */
static void cast_change(struct cast *cast) {
    char *nodes = cast->nodes;

    if (roll(2) == 0) {
        *cast = (struct cast){{nodes[1], nodes[2], nodes[0]}, cast->inner};
        return;
    }
    for (int i = 0; i < COUNT(cast->nodes); i++)
        do
            nodes[i] = (char)('a' + roll(draft.node_count));
        while (memchr(nodes, nodes[i], (size_t)i) != nullptr);
}

/* Return true if a name in a rule, which ends with " " or ">", is this one. */
static bool is_named(const char *text, const char *name) {
    size_t len = strcspn(text, " >");

    return strlen(name) == len && strncmp(text, name, len) == 0;
}

static const struct rule *rule_choose(const char *name) {
    const struct rule *choices[COUNT(rules)] = {};
    int count = 0;

    for (int i = 0; i < COUNT(rules); i++) {
        bool lacks_room = strchr(rules[i].text, '+') != nullptr &&
                          draft.node_count >= NODES_MAX;

        if (is_named(name, rules[i].name) &&
            (count == 0 || (draft.is_usable[i] && !lacks_room)))
            choices[count++] = &rules[i];
    }
    assert(count > 0);
    return choices[ftell(draft.text) > LONG_STORY_BYTES ? 0 : roll(count)];
}

static void expand(const char *at, struct cast cast);

/* Expand a rule whose name, and perhaps an inner one, begins a text. */
static void expand_name(const char *name, struct cast cast) {
    const char *end = name + strcspn(name, " >");

    if (*end == ' ')
        cast.inner = end + 1;
    if (is_named(name, "episode") || is_named(name, "gentle"))
        cast_change(&cast);
    expand(rule_choose(name)->text, cast);
}

/* Expand one of the choices that begin at a "{", and return their "}". */
static const char *expand_choice(const char *at, struct cast cast) {
    const char *choices[16];
    int count = 0;

    for (int depth = 0;; at++) {
        if (*at == '{')
            depth++;
        if (*at == '}')
            depth--;
        if (depth == 0)
            break;
        if (depth == 1 && (*at == '{' || *at == '|'))
            choices[count++] = at + 1;
    }
    assert(count > 0);
    expand(choices[roll(count)], cast);
    return at;
}

/* Print the names of all nodes, except for one unless that is 0. */
static void print_nodes(char except) {
    const char *separator = "";

    for (int name = 'a'; name < 'a' + draft.node_count; name++) {
        if (name == except)
            continue;
        fprintf(draft.text, "%s%c", separator, name);
        separator = " ";
    }
}

/* Print the text that begins at `at`, up to a "|", a "}" or its end. */
static void expand(const char *at, struct cast cast) {
    for (; strchr("|}", *at) == nullptr; at++) {
        switch (*at) {
        case 'A':
        case 'B':
        case 'C': fputc(cast.nodes[*at - 'A'], draft.text); break;
        case 'O': print_nodes(cast.nodes[0]); break;
        case 'E': print_nodes('\0'); break;
        case 'N': fputc('a' + draft.node_count - 1, draft.text); break;
        case '+': fputc('a' + draft.node_count++, draft.text); break;
        case 'X': fputc(draft.key, draft.text); break;
        case 'Y': fputc(draft.key == 's' ? 'x' : 's', draft.text); break;
        case '.': fputs(" &;await results;", draft.text); break;
        case '@': expand_name(cast.inner, cast); break;
        case '{': at = expand_choice(at, cast); break;
        case '<':
            expand_name(at + 1, cast);
            at = strchr(at, '>');
            break;
        default: fputc(*at, draft.text);
        }
    }
}

/* Add random commands to a story that has its opening. Each story uses only
 * some of the rules, for the reason given in faults.c. */
void episodes_invent(struct story *story, long stage, uint64_t *dice) {
    const char *opening = story->opening;
    struct cast cast = {{'c', 'a', 'b'}, "episode"};
    char *text;
    size_t len;

    draft.text = open_memstream(&text, &len);
    if (draft.text == nullptr)
        err(1, "cannot invent a story");
    draft.dice = dice;
    draft.node_count = opening[strlen(opening) - 1] - 'a' + 1;
    draft.key = strstr(opening, "spread") ? key_names[roll(KEYS)][0] : 'x';
    for (int i = 0; i < COUNT(rules); i++)
        draft.is_usable[i] = rules[i].stage <= stage && roll(3) != 0;
    cast_change(&cast);
    expand("<story>await results;", cast);
    fclose(draft.text);

    for (char *rest = text; *rest != '\0' && story->count < COMMANDS_MAX;)
        strcpy(story->commands[story->count++], strsep(&rest, ";"));
    free(text);
}
