/*
 * history.h - Record client operations and check them for linearizability.
 *
 * A client calls history_begin() before it sends a request, and history_end()
 * when it knows the outcome. Afterwards, history_check() decides whether every
 * key behaved like a single register: whether the operations can be put in one
 * order that explains every response, with each operation taking effect at some
 * instant between its beginning and its end.
 *
 * The checker makes these assumptions:
 *
 *   1. Values are numbers, and 0 means that the key is absent. Every key starts
 *      out absent.
 *   2. No value is written to the same key twice, so a read identifies the
 *      write that it observed.
 *   3. An operation precedes another only if it ended strictly before the other
 *      began.
 *   4. An operation with an unknown outcome takes effect at most once, at any
 *      time after its beginning.
 *   5. A precondition only names a value that some client has read, or has
 *      written with a successful response.
 *
 * The checker reports a violation only when no valid order exists.
 *
 * All names begin with history_, so that a file can include both this header
 * and the server's source.
 */

#ifndef HISTORY_H
#define HISTORY_H

#include <inttypes.h>
#include <pthread.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

/* The search of one key gives up after visiting this many configurations, each
 * of which takes 16 to 64 bytes of memory. */
#ifndef HISTORY_MAX_CONFIGURATIONS
#define HISTORY_MAX_CONFIGURATIONS ((size_t)1 << 21)
#endif

#define HISTORY_FIRST_BLOCK_SIZE 64u /* In operations. */
#define HISTORY_MAX_BLOCKS       40u
#define HISTORY_LINE_SIZE        200u /* For the text of one operation. */
#define HISTORY_ERROR_SIZE       500u

/* ---- Recording ---------------------------------------------------------- */

enum history_kind { HISTORY_READ, HISTORY_WRITE, HISTORY_DELETE };

/* A read whose outcome is not HISTORY_OK tells the checker nothing. */
enum history_outcome {
    HISTORY_PENDING, /* It has not ended. This is treated like UNKNOWN. */
    HISTORY_OK,      /* It got a definite response, including 404 and 412. */
    HISTORY_FAILED,  /* It certainly had no effect. */
    HISTORY_UNKNOWN  /* It may have taken effect, or may still do so. */
};

/* One operation. Times are in microseconds on a monotonic clock. */
struct history_op {
    enum history_kind kind;
    unsigned client, key;
    uint64_t value; /* The value that is written or was read. */

    /* A conditional write or delete applies only if the key holds `expected`,
     * or is absent if `expected` is 0. */
    bool conditional;
    uint64_t expected;

    uint64_t begin, end;
    enum history_outcome outcome;
    bool precondition_failed; /* The response was 412. */

    /* The response to a write or delete said that the key existed before. The
     * client sets this field through history_at(). */
    bool existed;
};

/* Operations are stored in blocks, each twice as large as the previous one.
 * They never move, so pointers to them stay valid while the history grows. */
struct history {
    pthread_mutex_t lock; /* Protects `count` and `blocks`. */
    size_t count;
    struct history_op *blocks[HISTORY_MAX_BLOCKS];

    /* If history_check() failed: its message and the operation it blames. */
    char error[HISTORY_ERROR_SIZE];
    size_t error_index;
};

/* Allocate a zeroed array, which the caller frees. Abort on failure. */
static inline void *history_alloc(size_t count, size_t size) {
    void *memory = calloc(count > 0 ? count : 1, size);

    if (memory == NULL) {
        fprintf(stderr, "history: out of memory\n");
        abort();
    }
    return memory;
}

/* Return an empty history. Release it with history_free(). */
static inline struct history *history_new(void) {
    struct history *h = history_alloc(1, sizeof *h);

    pthread_mutex_init(&h->lock, NULL);
    return h;
}

/* Free a history and its operations. Do nothing if `h` is NULL. */
static inline void history_free(struct history *h) {
    if (h == NULL)
        return;
    for (size_t i = 0; i < HISTORY_MAX_BLOCKS; i++)
        free(h->blocks[i]);
    pthread_mutex_destroy(&h->lock);
    free(h);
}

/* Return the storage for an operation, allocating its block if necessary. The
 * caller must hold the lock. */
static inline struct history_op *history_at_locked(struct history *h,
                                                   size_t index) {
    size_t block = 0, block_size = HISTORY_FIRST_BLOCK_SIZE;

    while (index >= block_size) {
        index -= block_size;
        block_size *= 2;
        block++;
    }
    if (h->blocks[block] == NULL)
        h->blocks[block] = history_alloc(block_size, sizeof **h->blocks);
    return &h->blocks[block][index];
}

/* Return an operation by index. Only the client that began the operation may
 * modify it. Thread-safe. */
static inline struct history_op *history_at(struct history *h, size_t index) {
    pthread_mutex_lock(&h->lock);
    struct history_op *op = history_at_locked(h, index);
    pthread_mutex_unlock(&h->lock);
    return op;
}

/* Record a copy of `op` as pending, and return its index. Thread-safe. */
static inline size_t history_begin(struct history *h,
                                   const struct history_op *op) {
    pthread_mutex_lock(&h->lock);
    size_t index = h->count++;
    struct history_op *copy = history_at_locked(h, index);
    *copy = *op;
    copy->outcome = HISTORY_PENDING;
    pthread_mutex_unlock(&h->lock);
    return index;
}

/* Record the outcome of an operation. `value_read` is ignored unless the
 * operation is a read. Thread-safe. */
static inline void history_end(struct history *h, size_t index,
                               enum history_outcome outcome,
                               uint64_t value_read, bool precondition_failed,
                               uint64_t end) {
    pthread_mutex_lock(&h->lock);
    struct history_op *op = history_at_locked(h, index);
    op->outcome = outcome;
    if (op->kind == HISTORY_READ)
        op->value = value_read;
    op->precondition_failed = precondition_failed;
    op->end = end;
    pthread_mutex_unlock(&h->lock);
}

/* Return the number of operations. No other thread may be recording. */
static inline size_t history_count(const struct history *h) {
    return h->count;
}

/* ---- Printing ----------------------------------------------------------- */

/* An operation together with its index, so that operations can be sorted. */
struct history_ref {
    const struct history_op *op;
    size_t index;
};

static inline int history_compare_numbers(uint64_t a, uint64_t b) {
    if (a == b)
        return 0;
    return a < b ? -1 : 1;
}

static inline int history_compare_by_key_and_time(const void *left,
                                                  const void *right) {
    const struct history_ref *a = left, *b = right;

    if (a->op->key != b->op->key)
        return history_compare_numbers(a->op->key, b->op->key);
    if (a->op->begin != b->op->begin)
        return history_compare_numbers(a->op->begin, b->op->begin);
    return history_compare_numbers(a->index, b->index);
}

/* Return all operations, sorted by key and then by the time at which they
 * began. The caller frees the array. */
static inline struct history_ref *history_sorted(struct history *h) {
    struct history_ref *refs = history_alloc(h->count, sizeof *refs);

    for (size_t i = 0; i < h->count; i++)
        refs[i] = (struct history_ref){history_at(h, i), i};
    qsort(refs, h->count, sizeof *refs, history_compare_by_key_and_time);
    return refs;
}

/* Describe the request, as in "write 7 if the value is 5". */
static inline void history_format_request(const struct history_op *op,
                                          char *text, size_t size) {
    char condition[48] = "";

    if (op->conditional && op->expected == 0)
        snprintf(condition, sizeof condition, " if the key is absent");
    else if (op->conditional)
        snprintf(condition, sizeof condition, " if the value is %" PRIu64,
                 op->expected);

    if (op->kind == HISTORY_READ)
        snprintf(text, size, "read");
    else if (op->kind == HISTORY_WRITE)
        snprintf(text, size, "write %" PRIu64 "%s", op->value, condition);
    else
        snprintf(text, size, "delete%s", condition);
}

/* Describe the result, as in "replaced" or, for a read, "7". */
static inline void history_format_result(const struct history_op *op,
                                         char *text, size_t size) {
    if (op->outcome == HISTORY_PENDING)
        snprintf(text, size, "no response yet");
    else if (op->outcome == HISTORY_FAILED)
        snprintf(text, size, "failed without effect");
    else if (op->outcome == HISTORY_UNKNOWN)
        snprintf(text, size, "outcome unknown");
    else if (op->precondition_failed)
        snprintf(text, size, "precondition failed");
    else if (op->kind == HISTORY_WRITE)
        snprintf(text, size, "%s", op->existed ? "replaced" : "created");
    else if (op->kind == HISTORY_DELETE)
        snprintf(text, size, "%s", op->existed ? "deleted" : "not found");
    else if (op->value == 0)
        snprintf(text, size, "not found");
    else
        snprintf(text, size, "%" PRIu64, op->value);
}

/* Describe an operation in `line`, and return `line`. Times are in seconds:
 *
 *     #12 write 7 -> replaced (client 2, 1.500000 to 1.500300)
 */
static inline const char *history_format(struct history *h, size_t index,
                                         char line[HISTORY_LINE_SIZE]) {
    const struct history_op *op = history_at(h, index);
    char request[80], result[24], end[24] = "...";

    history_format_request(op, request, sizeof request);
    history_format_result(op, result, sizeof result);
    if (op->outcome != HISTORY_PENDING)
        snprintf(end, sizeof end, "%.6f", (double)op->end / 1e6);
    snprintf(line, HISTORY_LINE_SIZE, "#%zu %s -> %s (client %u, %.6f to %s)",
             index, request, result, op->client, (double)op->begin / 1e6, end);
    return line;
}

/* After history_check() has failed, print the operation that it blames to
 * stderr, marked with ">", among the neighbouring operations on its key. */
static inline void history_print_error(struct history *h) {
    enum { LINES_BEFORE = 60, LINES_AFTER = 20 };
    struct history_ref *refs = history_sorted(h);
    char line[HISTORY_LINE_SIZE];
    size_t blamed = 0;

    while (blamed < h->count && refs[blamed].index != h->error_index)
        blamed++;
    size_t first = blamed > LINES_BEFORE ? blamed - LINES_BEFORE : 0;
    for (size_t i = first; i < h->count && i < blamed + LINES_AFTER; i++) {
        if (refs[i].op->key == refs[blamed].op->key)
            fprintf(stderr, "%c %s\n", i == blamed ? '>' : ' ',
                    history_format(h, refs[i].index, line));
    }
    free(refs);
}

/* ---- The search ------------------------------------------------------------
 *
 * Keys are independent, so each one is checked separately. The algorithm is
 * Wing and Gong's depth-first search. It builds an order one operation at a
 * time and backtracks at a dead end. An operation is a candidate for the next
 * position unless some unordered operation ended before it began. As in Lowe's
 * refinement, the search never explores the same configuration twice, where a
 * configuration is the set of ordered operations and the register's state.
 *
 * The problem is NP-complete in general, but unique values allow five pruning
 * rules. If a valid order exists, then one exists that obeys all of them:
 *
 *   1. An operation that is valid in the current state and does not change it
 *      is ordered immediately, since postponing it gains nothing.
 *   2. A write that was observed has taken effect even if it got no response,
 *      and it did so before the observer ended.
 *   3. An overwritten value never returns, so a value is not overwritten while
 *      an unordered operation still has to observe it.
 *   4. Values on which no unordered operation depends are interchangeable. Of
 *      the candidates that leave such a value, only the one that ends first is
 *      tried. The same goes for those that leave the key absent.
 *   5. An operation that has an unknown outcome and was never observed is
 *      optional. It is ordered only when a candidate is invalid without it.
 */

/* The states of the register. The nth written value, in ascending order, is
 * HISTORY_FIRST_VALUE + n. The state after those stands for every value that
 * was never written. */
#define HISTORY_ABSENT      0u
#define HISTORY_IRRELEVANT  1u /* Some value on which nothing depends. */
#define HISTORY_FIRST_VALUE 2u
#define HISTORY_NO_STATE    UINT32_MAX

/* An operation, expressed as a transition between states. Each of the three
 * state fields is HISTORY_NO_STATE if it does not apply. */
struct history_step {
    size_t op_index;
    uint32_t needs;   /* The step is valid only in this state. */
    uint32_t forbids; /* The step is invalid in this state. */
    uint32_t result;  /* The step changes the register to this state. */
    uint64_t begin, end;
    bool is_required; /* It must be in the order. See rule 5. */
    bool is_ordered;
    uint64_t hash; /* Its contribution to the hash of a configuration. */
};

/* A choice point to which the search can backtrack. */
struct history_frame {
    size_t order_length, first_unordered;
    uint32_t state;

    /* The choices that were already tried. The arrays are indexed by the
     * resulting state: HISTORY_ABSENT or HISTORY_IRRELEVANT. */
    const struct history_step *last_required;
    bool tried_required[HISTORY_FIRST_VALUE];
    bool tried_optional[HISTORY_FIRST_VALUE];
};

/* A set of nonzero hashes, stored in a table with linear probing. */
struct history_set {
    uint64_t *table;
    size_t count, capacity;
};

struct history_search {
    struct history_step *steps; /* Sorted by `begin`. */
    size_t step_count;
    struct history_step **optional; /* The optional steps, in the same order. */
    size_t optional_count;

    /* The current configuration. */
    struct history_step **order;
    size_t order_length;
    uint64_t order_hash; /* The XOR of the ordered steps' hashes. */
    uint32_t state;

    /* The steps that are still unordered. The arrays are indexed by state. */
    size_t required_left;
    size_t first_unordered; /* All required steps before it are ordered. */
    int *observers;         /* Required steps that need the value. */
    int *dependents;        /* Steps that need or forbid the value. */

    /* history_scan_candidates() computes these. */
    uint64_t deadline; /* The earliest end of an unordered required step. */
    bool wants_absent; /* A candidate needs the key to be deleted first. */
    bool wants_change; /* A candidate forbids the current state. */

    struct history_frame *frames;
    size_t frame_count;
    struct history_set visited;

    /* The longest order so far, and the step that could not be added to it. */
    size_t longest_order;
    const struct history_step *blamed;
};

enum history_verdict {
    HISTORY_LINEARIZABLE,
    HISTORY_NOT_LINEARIZABLE,
    HISTORY_UNDECIDED
};

/* Hash a number with Sebastiano Vigna's SplitMix64. */
static inline uint64_t history_hash(uint64_t x) {
    x += UINT64_C(0x9E3779B97F4A7C15);
    x = (x ^ x >> 30) * UINT64_C(0xBF58476D1CE4E5B9);
    x = (x ^ x >> 27) * UINT64_C(0x94D049BB133111EB);
    return x ^ x >> 31;
}

/* Return the entry that holds `hash`, or the empty entry where it belongs. */
static inline uint64_t *history_set_find(struct history_set *set,
                                         uint64_t hash) {
    size_t i = (size_t)(hash >> 1) % set->capacity;

    while (set->table[i] != 0 && set->table[i] != hash)
        i = (i + 1) % set->capacity;
    return &set->table[i];
}

static inline void history_set_grow(struct history_set *set) {
    enum { INITIAL_CAPACITY = 64, GROWTH = 4 };
    struct history_set old = *set;

    set->capacity = old.capacity > 0 ? GROWTH * old.capacity : INITIAL_CAPACITY;
    set->table = history_alloc(set->capacity, sizeof *set->table);
    for (size_t i = 0; i < old.capacity; i++) {
        if (old.table[i] != 0)
            *history_set_find(set, old.table[i]) = old.table[i];
    }
    free(old.table);
}

/* Mark the current configuration as visited, and return true if it is new.
 * Configurations are identified by a 63-bit hash; collisions are negligible. */
static inline bool history_visit(struct history_search *s) {
    uint64_t hash = (s->order_hash ^ history_hash(~(uint64_t)s->state)) | 1;

    if (2 * s->visited.count >= s->visited.capacity)
        history_set_grow(&s->visited);
    uint64_t *entry = history_set_find(&s->visited, hash);
    if (*entry == hash)
        return false;
    *entry = hash;
    s->visited.count++;
    return true;
}

static inline bool history_is_value(uint32_t state) {
    return state >= HISTORY_FIRST_VALUE && state != HISTORY_NO_STATE;
}

/* Return true if the step is valid in the current state. */
static inline bool history_is_valid(const struct history_search *s,
                                    const struct history_step *step) {
    if (step->needs != HISTORY_NO_STATE && step->needs != s->state)
        return false;
    return step->forbids != s->state;
}

static inline bool history_is_outstanding(const struct history_step *step) {
    return step->is_required && !step->is_ordered;
}

/* Map a value on which nothing depends to HISTORY_IRRELEVANT (rule 4). */
static inline uint32_t history_simplify(const struct history_search *s,
                                        uint32_t state) {
    if (history_is_value(state) && s->dependents[state] == 0)
        return HISTORY_IRRELEVANT;
    return state;
}

/* Add a step to the counts of unordered steps (delta 1), or remove it (-1). */
static inline void history_count_step(struct history_search *s,
                                      const struct history_step *step,
                                      int delta) {
    if (history_is_value(step->needs))
        s->dependents[step->needs] += delta;
    if (history_is_value(step->forbids))
        s->dependents[step->forbids] += delta;
    if (!step->is_required)
        return;
    if (history_is_value(step->needs))
        s->observers[step->needs] += delta;
    s->required_left += (size_t)delta;
}

/* Append a step to the order. The caller updates the state. */
static inline void history_push(struct history_search *s,
                                struct history_step *step) {
    step->is_ordered = true;
    s->order_hash ^= step->hash;
    history_count_step(s, step, -1);
    s->order[s->order_length++] = step;
}

/* Go back to the configuration that a frame saved. */
static inline void history_restore(struct history_search *s,
                                   const struct history_frame *frame) {
    while (s->order_length > frame->order_length) {
        struct history_step *step = s->order[--s->order_length];

        step->is_ordered = false;
        s->order_hash ^= step->hash;
        history_count_step(s, step, 1);
    }
    s->first_unordered = frame->first_unordered;
    s->state = frame->state;
}

/* Visit the required candidates. Order those that rule 1 covers, and record
 * the deadline and the needs of the others. */
static inline void history_scan_candidates(struct history_search *s) {
    const struct history_step *most_urgent = s->steps;

    s->deadline = UINT64_MAX;
    s->wants_absent = s->wants_change = false;
    while (s->first_unordered < s->step_count &&
           !history_is_outstanding(&s->steps[s->first_unordered]))
        s->first_unordered++;

    for (size_t i = s->first_unordered; i < s->step_count; i++) {
        struct history_step *step = &s->steps[i];
        bool keeps_state =
            step->result == HISTORY_NO_STATE || step->result == s->state;

        if (step->begin > s->deadline)
            break;
        if (!history_is_outstanding(step))
            continue;
        if (keeps_state && history_is_valid(s, step)) {
            history_push(s, step);
            continue;
        }
        if (step->needs == HISTORY_ABSENT && s->state != HISTORY_ABSENT)
            s->wants_absent = true;
        if (step->forbids == s->state)
            s->wants_change = true;
        if (step->end < s->deadline) {
            s->deadline = step->end;
            most_urgent = step;
        }
    }
    s->state = history_simplify(s, s->state);
    if (s->order_length >= s->longest_order && s->required_left > 0) {
        s->longest_order = s->order_length;
        s->blamed = most_urgent;
    }
}

/* Return true if the search should try this required candidate at `frame`. */
static inline bool history_is_worth_trying(const struct history_search *s,
                                           const struct history_frame *frame,
                                           const struct history_step *step) {
    const struct history_step *last = frame->last_required;

    if (!history_is_outstanding(step) || !history_is_valid(s, step))
        return false;

    /* Rule 3: no other step may still need the current value. */
    int own_observations = step->needs == s->state ? 1 : 0;
    if (s->observers[s->state] > own_observations)
        return false;

    /* Candidates are tried by end time, with ties broken by position. */
    if (last != NULL && step->end < last->end)
        return false;
    if (last != NULL && step->end == last->end && step <= last)
        return false;

    /* Rule 4: skip it if an equivalent candidate was tried. */
    uint32_t result = history_simplify(s, step->result);
    return result >= HISTORY_FIRST_VALUE || !frame->tried_required[result];
}

/* Choose the next required step to try at `frame`, or return NULL. */
static inline struct history_step *
history_next_required(struct history_search *s, struct history_frame *frame) {
    struct history_step *best = NULL;

    for (size_t i = s->first_unordered; i < s->step_count; i++) {
        struct history_step *step = &s->steps[i];

        if (step->begin > s->deadline)
            break;
        if (!history_is_worth_trying(s, frame, step))
            continue;
        if (best == NULL || step->end < best->end)
            best = step;
    }
    if (best == NULL)
        return NULL;
    uint32_t result = history_simplify(s, best->result);
    if (result < HISTORY_FIRST_VALUE)
        frame->tried_required[result] = true;
    frame->last_required = best;
    return best;
}

/* Return an optional candidate that leads to `result`, or NULL. Prefer one that
 * is valid only in the current state, since the others remain usable later. */
static inline struct history_step *
history_find_optional(struct history_search *s, uint32_t result) {
    struct history_step *oldest = NULL;

    for (size_t i = 0; i < s->optional_count; i++) {
        struct history_step *step = s->optional[i];

        if (step->begin > s->deadline)
            break;
        if (step->is_ordered || step->result != result ||
            !history_is_valid(s, step))
            continue;
        if (step->needs != HISTORY_NO_STATE)
            return step;
        if (oldest == NULL)
            oldest = step;
    }
    return oldest;
}

/* Choose the next optional step to try at `frame` (rule 5), or return NULL. */
static inline struct history_step *
history_next_optional(struct history_search *s, struct history_frame *frame) {
    if (s->observers[s->state] > 0) /* Rule 3. */
        return NULL;
    for (uint32_t result = 0; result < HISTORY_FIRST_VALUE; result++) {
        bool is_wanted =
            s->wants_change || (s->wants_absent && result == HISTORY_ABSENT);

        if (frame->tried_optional[result] || result == s->state || !is_wanted)
            continue;
        frame->tried_optional[result] = true;
        struct history_step *step = history_find_optional(s, result);
        if (step != NULL)
            return step;
    }
    return NULL;
}

/* Return to the newest frame that has an untried step, and return that step.
 * Return NULL if every frame is exhausted. */
static inline struct history_step *history_next_step(struct history_search *s) {
    for (; s->frame_count > 0; s->frame_count--) {
        struct history_frame *frame = &s->frames[s->frame_count - 1];

        history_restore(s, frame);
        history_scan_candidates(s);
        struct history_step *step = history_next_required(s, frame);
        if (step == NULL)
            step = history_next_optional(s, frame);
        if (step != NULL)
            return step;
    }
    return NULL;
}

/* Search for an order that contains every required step. */
static inline enum history_verdict
history_search_run(struct history_search *s) {
    for (;;) {
        history_scan_candidates(s);
        if (s->required_left == 0)
            return HISTORY_LINEARIZABLE;

        bool is_new = history_visit(s);
        if (is_new)
            s->frames[s->frame_count++] =
                (struct history_frame){.order_length = s->order_length,
                                       .first_unordered = s->first_unordered,
                                       .state = s->state};
        if (s->visited.count > HISTORY_MAX_CONFIGURATIONS)
            return HISTORY_UNDECIDED;

        struct history_step *step = history_next_step(s);
        if (step == NULL)
            return HISTORY_NOT_LINEARIZABLE;
        history_push(s, step);
        s->state = step->result;
    }
}

/* ---- Checking ----------------------------------------------------------- */

/* The operations on one key. */
struct history_key {
    unsigned id;
    const struct history_ref *ops; /* Sorted by `begin`. */
    size_t op_count;
    struct history_ref *writes; /* Those that may have applied, by value. */
    size_t write_count;
};

/* Return true if the operation changed the key, or may have done so. */
static inline bool history_may_modify(const struct history_op *op) {
    if (op->kind == HISTORY_READ || op->outcome == HISTORY_FAILED)
        return false;
    return op->outcome != HISTORY_OK || !op->precondition_failed;
}

static inline int history_compare_by_value(const void *left,
                                           const void *right) {
    const struct history_ref *a = left, *b = right;

    return history_compare_numbers(a->op->value, b->op->value);
}

/* Return the state in which the key holds `value`. */
static inline uint32_t history_state_of(const struct history_key *key,
                                        uint64_t value) {
    struct history_op op = {.value = value};
    struct history_ref wanted = {.op = &op};

    if (value == 0)
        return HISTORY_ABSENT;
    const struct history_ref *write =
        bsearch(&wanted, key->writes, key->write_count, sizeof *key->writes,
                history_compare_by_value);
    if (write == NULL)
        return HISTORY_FIRST_VALUE + (uint32_t)key->write_count;
    return HISTORY_FIRST_VALUE + (uint32_t)(write - key->writes);
}

/* Translate an operation that is HISTORY_OK or may have changed the key. */
static inline struct history_step
history_make_step(const struct history_key *key, struct history_ref ref) {
    const struct history_op *op = ref.op;
    bool is_ok = op->outcome == HISTORY_OK;
    struct history_step step = {.op_index = ref.index,
                                .needs = HISTORY_NO_STATE,
                                .forbids = HISTORY_NO_STATE,
                                .result = HISTORY_NO_STATE,
                                .begin = op->begin,
                                .end = is_ok ? op->end : UINT64_MAX,
                                .is_required = is_ok};

    if (op->kind == HISTORY_READ) {
        step.needs = history_state_of(key, op->value);
        return step;
    }
    if (is_ok && op->precondition_failed) {
        step.forbids = history_state_of(key, op->expected);
        return step;
    }
    step.result = op->kind == HISTORY_WRITE ? history_state_of(key, op->value)
                                            : HISTORY_ABSENT;
    if (op->conditional)
        step.needs = history_state_of(key, op->expected);
    if (!is_ok)
        return step;

    /* The response also says whether the key existed. A response that claims
     * both a matching value and an absent key is valid in no state. */
    if (op->existed)
        step.forbids = HISTORY_ABSENT;
    else if (op->conditional && op->expected != 0)
        step.forbids = step.needs;
    else
        step.needs = HISTORY_ABSENT;
    return step;
}

/* Apply rule 2 to the write that `observer` needs. If that write is conditional
 * then it has observed an earlier write in turn, so follow the chain. */
static inline void history_require_writes(struct history_step **writer_of,
                                          const struct history_step *observer) {
    while (observer->is_required && history_is_value(observer->needs)) {
        struct history_step *writer = writer_of[observer->needs];

        if (writer == NULL)
            return;
        if (writer->is_required && writer->end <= observer->end)
            return;
        writer->is_required = true;
        writer->end = observer->end;
        observer = writer;
    }
}

/* Apply rule 2 to all steps, then simplify the steps that remain optional. */
static inline void history_resolve_observations(struct history_search *s,
                                                size_t state_count) {
    struct history_step **writer_of =
        history_alloc(state_count, sizeof *writer_of);

    for (size_t i = 0; i < s->step_count; i++) {
        if (history_is_value(s->steps[i].result))
            writer_of[s->steps[i].result] = &s->steps[i];
    }
    for (size_t i = 0; i < s->step_count; i++)
        history_require_writes(writer_of, &s->steps[i]);

    for (size_t i = 0; i < s->step_count; i++) {
        struct history_step *step = &s->steps[i];

        if (step->is_required)
            continue;
        if (history_is_value(step->result))
            step->result = HISTORY_IRRELEVANT;
        if (!history_is_value(step->needs))
            continue;

        /* A precondition on an unobserved value breaks assumption 5. Dropping
         * the precondition avoids reporting a false violation. */
        const struct history_step *writer = writer_of[step->needs];
        if (writer != NULL && !writer->is_required)
            step->needs = HISTORY_NO_STATE;
    }
    free(writer_of);
}

/* Prepare a search of one key. Release it with history_search_free(). */
static inline void history_search_init(struct history_search *s,
                                       const struct history_key *key) {
    size_t state_count = HISTORY_FIRST_VALUE + key->write_count + 1;

    memset(s, 0, sizeof *s);
    s->steps = history_alloc(key->op_count, sizeof *s->steps);
    s->optional = history_alloc(key->op_count, sizeof *s->optional);
    s->order = history_alloc(key->op_count, sizeof *s->order);
    s->frames = history_alloc(key->op_count + 1, sizeof *s->frames);
    s->observers = history_alloc(state_count, sizeof *s->observers);
    s->dependents = history_alloc(state_count, sizeof *s->dependents);
    s->blamed = s->steps;

    for (size_t i = 0; i < key->op_count; i++) {
        const struct history_op *op = key->ops[i].op;

        if (op->outcome == HISTORY_OK || history_may_modify(op))
            s->steps[s->step_count++] = history_make_step(key, key->ops[i]);
    }
    history_resolve_observations(s, state_count);

    for (size_t i = 0; i < s->step_count; i++) {
        struct history_step *step = &s->steps[i];

        /* An optional step that needs a particular value is useless once that
         * value is gone, so it does not distinguish configurations. */
        if (step->is_required || !history_is_value(step->needs))
            step->hash = history_hash(i);
        if (!step->is_required)
            s->optional[s->optional_count++] = step;
        history_count_step(s, step, 1);
    }
}

static inline void history_search_free(struct history_search *s) {
    free(s->steps);
    free(s->optional);
    free(s->order);
    free(s->frames);
    free(s->observers);
    free(s->dependents);
    free(s->visited.table);
}

/* Fill in key->writes. If two writes have the same value, which breaks
 * assumption 2, set the history's error and return false. */
static inline bool history_collect_writes(struct history *h,
                                          struct history_key *key) {
    char first[HISTORY_LINE_SIZE], second[HISTORY_LINE_SIZE];
    struct history_ref *writes = key->writes;

    for (size_t i = 0; i < key->op_count; i++) {
        const struct history_op *op = key->ops[i].op;

        if (op->kind == HISTORY_WRITE && history_may_modify(op))
            writes[key->write_count++] = key->ops[i];
    }
    qsort(writes, key->write_count, sizeof *writes, history_compare_by_value);
    for (size_t i = 1; i < key->write_count; i++) {
        if (writes[i].op->value != writes[i - 1].op->value)
            continue;
        h->error_index = writes[i].index;
        snprintf(h->error, sizeof h->error,
                 "key %u: %s writes the same value as %s", key->id,
                 history_format(h, writes[i].index, first),
                 history_format(h, writes[i - 1].index, second));
        return false;
    }
    return true;
}

/* Return true if a key is linearizable. Otherwise set the history's error. */
static inline bool history_check_key(struct history *h,
                                     struct history_key *key) {
    char line[HISTORY_LINE_SIZE];
    struct history_search search;

    bool has_unique_values = history_collect_writes(h, key);
    if (!has_unique_values)
        return false;

    history_search_init(&search, key);
    enum history_verdict verdict = history_search_run(&search);
    h->error_index = search.blamed->op_index;
    if (verdict == HISTORY_UNDECIDED)
        snprintf(h->error, sizeof h->error,
                 "undecided: gave up on key %u after %zu configurations of %zu "
                 "operations",
                 key->id, search.visited.count, search.step_count);
    if (verdict == HISTORY_NOT_LINEARIZABLE)
        snprintf(h->error, sizeof h->error,
                 "key %u is not linearizable: no order of its operations "
                 "explains %s",
                 key->id, history_format(h, h->error_index, line));
    history_search_free(&search);
    return verdict == HISTORY_LINEARIZABLE;
}

/* Return NULL if the history is linearizable. Otherwise return a one-line
 * message, which stays valid until the next check. The message begins with
 * "undecided" if the search gave up. No other thread may be recording. */
static inline const char *history_check(struct history *h) {
    struct history_ref *refs = history_sorted(h);
    struct history_ref *writes = history_alloc(h->count, sizeof *writes);
    bool is_linearizable = true;
    size_t next = 0;

    while (next < h->count && is_linearizable) {
        struct history_key key = {
            .id = refs[next].op->key, .ops = &refs[next], .writes = writes};

        for (; next < h->count && refs[next].op->key == key.id; next++)
            key.op_count++;
        is_linearizable = history_check_key(h, &key);
    }
    free(writes);
    free(refs);
    return is_linearizable ? NULL : h->error;
}

#endif
