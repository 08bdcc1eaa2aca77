/*
 * messages.c - Show the messages about keys that the nodes send each other.
 *
 * A story draws them, with a column for each node. A message is drawn when it
 * arrives. If it does not arrive in time, it is also drawn then, as held back:
 *
 *     a                 b                 c
 *     |--- STORE x=2 -->|                 |
 *     |- - STORE x=2 - - - - - - - - - - -| held back
 *     |                 |=== STORE x=2 ==>| repair
 *
 * In detail, it also draws the versions, the messages of a node to itself, and
 * the holders that an operation has after each reply:
 *
 *     o STORE v2 x=2    |                 |
 *     |<--- HAVE v2 ----|                 | (holders of v2: b)
 *
 * The trace of a random run lists the messages about the key that has failed.
 */
#include "sim.h"

#include <math.h>

enum drawing drawing;
bool needs_heading;

static struct letter *letters; /* All that have been sent, the newest first. */

/* Return a message's record. A HAVE gets that of the last message before it
 * which had a record with its version. */
static const char *record_text(const struct letter *letter) {
    for (const struct letter *l = letter; l != nullptr; l = l->next)
        if (l->record[0] != '\0' && is_same_stamp(l->version, letter->version))
            return l->record;
    return "none";
}

/* Return a name like "v2" for a version of a key. The numbers are in the order
 * of the times, so a version that is made later, but has an earlier time, gets
 * one like v0.5. Another nonce with the same time gets v2'. */
const char *version_name(int key, struct stamp version) {
    static struct named_version {
        struct named_version *next;
        struct stamp version;
        double number;
        char name[24];
    } *known[KEYS];
    double below = 0, above = INFINITY;
    int tie_count = 0;

    if (version.time == 0)
        return "v0";
    for (struct named_version *n = known[key]; n != nullptr; n = n->next) {
        if (is_same_stamp(n->version, version))
            return n->name;
        if (n->version.time <= version.time && n->number > below)
            below = n->number;
        if (n->version.time >= version.time && n->number < above)
            above = n->number;
        if (n->version.time == version.time)
            tie_count++;
    }

    struct named_version *n = malloc(sizeof *n);
    double number = isinf(above) ? below + 1 : (below + above) / 2;
    *n = (struct named_version){known[key], version, number, ""};
    snprintf(n->name, sizeof n->name, "v%g%.*s", number, tie_count, "''''''");
    known[key] = n;
    return n->name;
}

static bool is_reply(const struct letter *l) {
    return is(l->verb, "HAVE") || is(l->verb, "RECORD");
}

/* Print a message like "STORE x=1", and return the text. */
static char *letter_print(char *text, const struct letter *l) {
    const char *subject = key_names[l->key];

    if (is_reply(l) || is(l->verb, "STORE"))
        subject = tuning.is_story ? record_text(l) : version_text(l->version);
    sprintf(text, "%s %s", l->verb, subject);
    return text;
}

/* Print a message like "STORE v1 x=1" or "HAVE v1", and return the text. */
static char *letter_print_in_detail(char *text, const struct letter *l) {
    const char *version = version_name(l->key, l->version);

    if (is(l->verb, "HAVE"))
        sprintf(text, "%s %s", l->verb, version);
    else if (l->record[0] != '\0')
        sprintf(text, "%s %s %s", l->verb, version, l->record);
    else
        letter_print(text, l);
    return text;
}

/* ---- Drawing. Stories use the machines in order, and so do the columns. */

/* Draw the columns into a line, with the nodes' names or with bars. Return the
 * distance between them. Five nodes fit into 80 columns, with a timer. */
static int draw_columns(char *line, bool has_names) {
    int count = 0;

    while (machines[count].state != UNUSED)
        count++;
    int pitch = count < 5 ? 18 : 14;
    sprintf(line, "%*s", (count - 1) * pitch + 1, "");
    for (int i = 0; i < count; i++)
        line[i * pitch] = has_names ? machines[i].name : '|';
    return pitch;
}

/* Write a label into a gap between two columns, but not over an arrow's head.
 * Leave a blank on each side, if there is room. */
static void draw_label(char *gap, int width, char *label) {
    if ((int)strlen(label) > width)
        strcpy(label + width - strlen(".."), "..");

    int len = (int)strlen(label), start = (width - len + 1) / 2;
    for (int i = MAX(start - 1, 0); i <= MIN(start + len, width - 1); i++)
        gap[i] = ' ';
    memcpy(gap + start, label, (size_t)len);
}

/* Draw a message between two nodes into a line. Until the message has arrived,
 * its arrow is broken and has no head. */
static void draw_arrow(char *line, const struct letter *l, char *label) {
    int pitch = draw_columns(line, false);
    int from = (int)(l->from - machines) * pitch;
    int to = (int)(l->to - machines) * pitch;
    for (int i = MIN(from, to) + 1; i < MAX(from, to); i++) {
        line[i] = l->is_repair ? '=' : '-';
        if (!l->has_arrived && i % 2 == 0)
            line[i] = ' ';
    }
    if (l->has_arrived && from < to)
        line[to - 1] = '>';
    if (l->has_arrived && from > to)
        line[to + 1] = '<';
    char *gap = from < to ? &line[from + 1] : &line[from - pitch + 2];
    draw_label(gap, pitch - 2, label);
}

/* Draw a node's message to itself into a line, as a circle in its column. */
static void draw_circle(char *line, const struct letter *l, const char *label) {
    int pitch = draw_columns(line, false);
    char *column = &line[(l->from - machines) * pitch];

    if (column[1] == '\0') {
        sprintf(column, "o %s", label);
        return;
    }
    column[0] = 'o';
    memcpy(column + strlen("o "), label, MIN(strlen(label), (size_t)pitch - 2));
}

/* Details would drown in the queries of repairs, so they have only those
 * messages of a repair that change a replica. */
static bool is_drawn(const struct letter *l) {
    switch (drawing) {
    case PLAIN: return l->from != l->to;
    case IN_DETAIL: return !l->is_repair || is(l->verb, "STORE");
    default: return false;
    }
}

/* Draw a message, and a note beside it. */
static void draw(const struct letter *l, const char *note) {
    char line[256], label[96];

    if (!is_drawn(l))
        return;
    draw_columns(line, true);
    if (needs_heading)
        story_print(line, false);
    needs_heading = false;

    if (drawing == IN_DETAIL)
        letter_print_in_detail(label, l);
    else
        letter_print(label, l);
    if (l->from == l->to)
        draw_circle(line, l, label);
    else
        draw_arrow(line, l, label);
    story_print(strcat(line, note), true);
}

/* In detail, a reply is drawn only when its effect is known. */
static struct letter undrawn_reply;

static const char *arrival_note(const struct letter *l) {
    if (now > l->sent_at + settings.network_delay)
        return " late";
    return l->is_repair ? " repair" : "";
}

static void draw_arrival(const struct letter *l) {
    if (drawing == IN_DETAIL && is_reply(l))
        undrawn_reply = *l;
    else
        draw(l, arrival_note(l));
}

/* This fiber draws a message that has not arrived when it was due. */
static void *watch(void *letter) {
    const struct letter *l = letter;

    sleep_for(settings.network_delay + 1);
    if (!l->has_arrived)
        draw(l, l->to->state == RUNNING ? " held back" : " lost");
    return nullptr;
}

static void letter_trace(const struct letter *l) {
    char label[64];

    trace("  %c -> %c %s, sent at %.4f for the %s %02x", l->from->name,
          l->to->name, letter_print(label, l), seconds(l->sent_at),
          l->is_repair ? "repair" : "operation", (uint8_t)l->op_id);
}

/* ---- The server reports to these functions. */

void letter_on_own_message(struct letter l) {
    l.from = l.to = this_machine;
    l.sent_at = now;
    letter_trace(&l);

    /* Versions are numbered as they are made, even if they are not drawn. */
    version_name(l.key, l.version);
    draw_arrival(&l);
}

/* Draw the reply that has just arrived, with what it has done. */
void letter_on_effect(const char *effect) {
    char note[96];

    if (undrawn_reply.verb == nullptr)
        return;
    sprintf(note, "%s (%s)", arrival_note(&undrawn_reply), effect);
    draw(&undrawn_reply, note);
    undrawn_reply = (struct letter){};
}

void letter_on_send(int fd, struct letter letter) {
    struct letter *l = memcpy(malloc(sizeof *l), &letter, sizeof *l);
    char label[64], text[128];

    l->socket = descriptor_get(fd)->socket;
    l->from = this_machine;
    l->to = socket_peer(l->socket);
    l->sent_at = now;

    /* A replica does not know what its reply is for, but we saw the request. */
    for (const struct letter *old = letters; old != nullptr; old = old->next)
        if (old->op_id == l->op_id && old->is_repair)
            l->is_repair = true;
    l->next = letters;
    letters = l;

    if (!tuning.is_story)
        return;
    version_name(l->key, l->version);
    sprintf(text, "%c -> %c %s is sent", l->from->name, l->to->name,
            letter_print(label, l));
    if (story_awaits(text))
        story_event(text);
    fiber_spawn(OUTSIDE, watch, l);
}

/* A stream keeps its order, so the oldest message in it has arrived. */
void letter_on_arrival(int fd) {
    const struct socket *sender = socket_other_end(descriptor_get(fd)->socket);
    struct letter *l = nullptr;

    for (struct letter *old = letters; old != nullptr; old = old->next)
        if (old->socket == sender && !old->has_arrived)
            l = old;

    /* A mutant may accept a message whose key has been changed on its way. */
    if (l == nullptr)
        return;
    l->has_arrived = true;
    letter_trace(l);
    draw_arrival(l);
}
