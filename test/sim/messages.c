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
 * The trace of a random run lists the messages about the key that has failed.
 */
#include "sim.h"

bool draws_messages, needs_heading;

static struct letter *letters; /* All that have been sent, the newest first. */

/* Return a message's record. A HAVE gets that of the last message before it
 * which had a record with its version. */
static const char *record_text(const struct letter *letter) {
    for (const struct letter *l = letter; l != nullptr; l = l->next)
        if (l->record[0] != '\0' && is_same(l->version, letter->version))
            return l->record;
    return "none";
}

/* Print a message like "STORE x=1", and return the text. */
static char *letter_print(char *text, const struct letter *l) {
    const char *subject = key_names[l->key];

    if (!is(l->verb, "QUERY") && !is(l->verb, "FETCH"))
        subject = tuning.is_story ? record_text(l) : version_text(l->version);
    sprintf(text, "%s %s", l->verb, subject);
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

/* Draw a message, and a note beside it. Until the message has arrived, its line
 * is broken and has no head. */
static void draw(const struct letter *l, const char *note) {
    char line[256], label[64];

    if (!draws_messages)
        return;
    draw_columns(line, true);
    if (needs_heading)
        story_print(line, false);
    needs_heading = false;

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
    draw_label(gap, pitch - 2, letter_print(label, l));
    story_print(strcat(line, note), true);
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

/* A diagram leaves out what a node replies to itself, but a trace has it. */
void letter_on_own_reply(struct letter l) {
    l.from = l.to = this_machine;
    l.sent_at = now;
    letter_trace(&l);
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
    if (now > l->sent_at + settings.network_delay)
        draw(l, " late");
    else
        draw(l, l->is_repair ? " repair" : "");
}
