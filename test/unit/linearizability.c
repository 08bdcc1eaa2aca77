/* Tests of the linearizability checker. The cluster tests and the simulation
 * prove nothing unless it tells valid histories from invalid ones. */

/* cmocka.h needs these four headers to be included first. */
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>

#include <cmocka.h>

#include "../lib/history.h"

enum { ABSENT = 0 };

/* The time during which an operation was in progress. */
struct interval {
    uint64_t begin, end;
};

static struct interval during(uint64_t begin, uint64_t end) {
    return (struct interval){begin, end};
}

/* All operations of a test are on the same key of this history. */
static struct history *history;

static void record(struct history_op op, enum history_outcome outcome,
                   struct interval interval) {
    op.begin = interval.begin;
    size_t index = history_begin(history, &op);
    history_end(history, index, outcome, op.value, false, interval.end);
}

static void record_read(uint64_t value, struct interval interval) {
    struct history_op op = {.kind = HISTORY_READ, .value = value};

    record(op, HISTORY_OK, interval);
}

/* Record a write whose response said that it created the key. */
static void record_create(uint64_t value, struct interval interval) {
    struct history_op op = {.kind = HISTORY_WRITE, .value = value};

    record(op, HISTORY_OK, interval);
}

/* Record a successful compare-and-swap. */
static void record_swap(uint64_t expected, uint64_t value,
                        struct interval interval) {
    struct history_op op = {.kind = HISTORY_WRITE,
                            .value = value,
                            .conditional = true,
                            .expected = expected,
                            .existed = true};

    record(op, HISTORY_OK, interval);
}

/* Record a write or delete whose outcome the client never learned. */
static void record_unknown(enum history_kind kind, uint64_t value,
                           uint64_t begin) {
    struct history_op op = {.kind = kind, .value = value};

    record(op, HISTORY_UNKNOWN, during(begin, begin));
}

static void assert_accepted(void) {
    const char *error = history_check(history);

    if (error != NULL)
        fail_msg("a valid history was rejected: %s", error);
}

static void assert_rejected(void) {
    if (history_check(history) == NULL)
        fail_msg("%s", "an invalid history was accepted");
}

static void test_lost_write_is_rejected(void **state) {
    (void)state;
    record_create(1, during(1, 2));
    record_read(ABSENT, during(3, 4));
    assert_rejected();
}

static void test_read_may_miss_a_concurrent_write(void **state) {
    (void)state;
    record_create(1, during(1, 3));
    record_read(ABSENT, during(2, 4));
    assert_accepted();
}

static void test_stale_read_after_a_fresh_one_is_rejected(void **state) {
    (void)state;
    record_create(1, during(1, 9));
    record_read(1, during(2, 3));
    record_read(ABSENT, during(4, 5));
    assert_rejected();
}

static void test_two_swaps_of_the_same_value_are_rejected(void **state) {
    (void)state;
    record_create(1, during(1, 2));
    record_swap(1, 2, during(3, 9));
    record_swap(1, 3, during(3, 9));
    assert_rejected();
}

static void test_unknown_write_may_take_effect_late(void **state) {
    (void)state;
    record_unknown(HISTORY_WRITE, 1, 1);
    record_read(ABSENT, during(2, 3));
    record_read(1, during(4, 5));
    assert_accepted();
}

static void test_unknown_delete_cannot_take_effect_twice(void **state) {
    (void)state;
    record_create(1, during(1, 2));
    record_unknown(HISTORY_DELETE, ABSENT, 3);
    record_read(ABSENT, during(4, 5));
    record_create(2, during(6, 7));
    record_read(ABSENT, during(8, 9));
    assert_rejected();
}

static int setup(void **state) {
    (void)state;
    history = history_new();
    return 0;
}

static int teardown(void **state) {
    (void)state;
    history_free(history);
    return 0;
}

#define history_test(function) \
    cmocka_unit_test_setup_teardown(function, setup, teardown)

int main(void) {
    const struct CMUnitTest tests[] = {
        history_test(test_lost_write_is_rejected),
        history_test(test_read_may_miss_a_concurrent_write),
        history_test(test_stale_read_after_a_fresh_one_is_rejected),
        history_test(test_two_swaps_of_the_same_value_are_rejected),
        history_test(test_unknown_write_may_take_effect_late),
        history_test(test_unknown_delete_cannot_take_effect_twice),
    };

    return cmocka_run_group_tests(tests, NULL, NULL);
}
