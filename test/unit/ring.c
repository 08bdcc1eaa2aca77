/* ring_test.c - the promises of ring.h, on clusters of many sizes and shapes */
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <stdio.h>
#include <string.h>

#include <cmocka.h>

#include "../../ring.h"

/* A cluster and the answer for it. */
struct crew {
    unsigned count, partitions, copies;
    struct ring_member members[RING_MEMBERS_MAX];
    char names[RING_MEMBERS_MAX][16];
    uint8_t replicas[RING_PARTITIONS_MAX * RING_REPLICAS_MAX];
};

/* Whether the member is among the first n replicas of the partition. */
static int crew_keeps(const struct crew *crew, unsigned partition, unsigned n,
                      unsigned member) {
    return memchr(crew->replicas + partition * crew->copies, (int)member, n) !=
           NULL;
}

/* How many partitions the member keeps, and in *leads how many it leads. */
static unsigned crew_load(const struct crew *crew, unsigned member,
                          unsigned *leads) {
    unsigned load = 0;

    *leads = 0;
    for (unsigned p = 0; p < crew->partitions; p++) {
        load += (unsigned)crew_keeps(crew, p, crew->copies, member);
        *leads += (unsigned)crew_keeps(crew, p, 1, member);
    }
    return load;
}

/*
 * Makes a cluster of count members with the names of a set, and assigns. zones
 * has a letter for the zone of each member; NULL: each has its own. Checks that
 * no partition has a member twice.
 */
static void crew_init(struct crew *crew, unsigned count, const char *zones,
                      unsigned set, unsigned partitions, unsigned wanted) {
    static const char letters[][2] = {"a", "b", "c", "d", "e"};

    crew->count = count;
    crew->partitions = partitions;
    for (unsigned m = 0; m < count; m++) {
        snprintf(crew->names[m], sizeof crew->names[m],
                 set % 2 ? "node%u" : "db-%u.example", set * 100 + m + 1);
        crew->members[m].name = crew->names[m];
        crew->members[m].zone =
            zones ? letters[zones[m] - 'a'] : crew->names[m];
    }
    memset(crew->replicas, 0xff, sizeof crew->replicas);
    crew->copies =
        ring_assign(crew->members, count, partitions, wanted, crew->replicas);
    assert_int_equal(crew->copies, wanted < count ? wanted : count);
    for (unsigned i = 0; i < partitions * crew->copies; i++) {
        assert_true(crew->replicas[i] < count);
        assert_false(crew_keeps(crew, i / crew->copies, i % crew->copies,
                                crew->replicas[i]));
    }
}

/*
 * A key's hash is what others compute, wherever the key stands in memory, and
 * its top bits are the partition. (The first
 * vector is in several libraries' tests; all are what `openssl mac` says with
 * c-rounds:1, d-rounds:3 and size:16 of the bytes 0, 1, 2...)
 */
static void test_keys(void **state) {
    static const uint64_t vectors[][3] = {
        {0, 0xbea58827b2bc7ee7, 0x013030dd6adb62fd},
        {1, 0xa8edd36004376ffc, 0x63f02f2bcc73055e},
        {7, 0xc3e0aaf223b98410, 0x77ab4808c82e2fa6},
        {8, 0xb4dae3d5e1fe12aa, 0x99c7f935ab164f72},
        {15, 0x6c52bdb205557ec1, 0x09017e1eeccd2129},
        {63, 0x6f42fe4ee300584c, 0xad6052a70a6b9f07},
    };
    const uint64_t secret[2] = {0x0706050403020100, 0x0f0e0d0c0b0a0908};

    (void)state;
    for (size_t i = 0; i < sizeof vectors / sizeof *vectors; i++) {
        for (size_t at = 0; at < 8; at++) {
            unsigned char key[80];
            uint64_t hash[2];

            for (size_t b = 0; b < sizeof key; b++)
                key[b] = (unsigned char)(b - at);
            ring_hash(key + at, (size_t)vectors[i][0], secret, hash);
            assert_memory_equal(hash, vectors[i] + 1, sizeof hash);
        }
    }
    assert_int_equal(ring_partition(0xfedcba9876543210, 1), 0);
    assert_int_equal(ring_partition(0xfedcba9876543210, 256), 0xfe);
    assert_int_equal(ring_partition(0xfedcba9876543210, 4096), 0xfed);
}

/* Limits are served, and what is beyond them is refused. */
static void test_limits(void **state) {
    static struct crew crew;
    struct ring_member *members = crew.members;
    uint8_t *replicas = crew.replicas;

    (void)state;
    crew_init(&crew, 1, NULL, 0, 1, 3);
    for (unsigned set = 0; set < 100; set++) /* too few for even loads */
        crew_init(&crew, 5, "aaaaa", set, 8, 4);
    crew_init(&crew, RING_MEMBERS_MAX, NULL, 0, RING_PARTITIONS_MAX,
              RING_REPLICAS_MAX);
    assert_int_equal(ring_assign(members, 0, 256, 3, replicas), 0);
    assert_int_equal(ring_assign(members, 3, 0, 3, replicas), 0);
    assert_int_equal(ring_assign(members, 3, 256, 0, replicas), 0);
    assert_int_equal(
        ring_assign(members, RING_MEMBERS_MAX + 1, 256, 3, replicas), 0);
    assert_int_equal(
        ring_assign(members, 3, RING_PARTITIONS_MAX + 1, 3, replicas), 0);
    assert_int_equal(
        ring_assign(members, 3, 256, RING_REPLICAS_MAX + 1, replicas), 0);
}

/*
 * Nodes of different versions must agree, so the answer for given members never
 * changes; nor does it with the order in which they are given.
 */
static void test_same_answer(void **state) {
    static struct crew crew, other;
    uint64_t hash[2];

    (void)state;
    crew_init(&crew, 7, "aabbccd", 1, 256, 3);
    ring_hash(crew.replicas, 256 * 3, (uint64_t[2]){0, 0}, hash);
    assert_int_equal(hash[0], 0xf47148bba0ac34f4);
    for (unsigned step = 1; step < 7; step++) {
        for (unsigned m = 0; m < 7; m++)
            other.members[m] = crew.members[(m * step + step) % 7];
        ring_assign(other.members, 7, 256, 3, other.replicas);
        for (unsigned i = 0; i < 256 * 3; i++)
            assert_int_equal((other.replicas[i] * step + step) % 7,
                             crew.replicas[i]);
    }
}

/* Who joins takes its share, and little else moves; loads are even. */
static void test_joins(void **state) {
    static struct crew before, after;
    const unsigned sets = 16;

    (void)state;
    for (unsigned n = 3; n <= 12; n++) {
        unsigned least = sets * 256 * 3 / (n + 1);
        unsigned moved = 0, leads, most = 0, most_leads = 0;

        for (unsigned set = 0; set < sets; set++) {
            crew_init(&before, n, NULL, set, 256, 3);
            crew_init(&after, n + 1, NULL, set, 256, 3);
            for (unsigned i = 0; i < 256 * 3; i++)
                moved += !crew_keeps(&before, i / 3, 3, after.replicas[i]);
            for (unsigned m = 0; m < n; m++) {
                unsigned load = crew_load(&before, m, &leads);

                most = load > most ? load : most;
                most_leads = leads > most_leads ? leads : most_leads;
            }
        }
        print_message("%2u members: most kept %.3f and led %.3f of the mean, "
                      "a join moves %.3f of the least\n",
                      n, most * n / 768.0, most_leads * n / 256.0,
                      (double)moved / least);
        assert_in_range(most * n * 100, 768 * 100, 768 * 107);
        assert_in_range(most_leads * n * 100, 256 * 100, 256 * 109);
        assert_in_range(moved * 100 / least, 97, 110);
    }
}

/* Replicas are in distinct zones; in zones of one size loads are even too. */
static void test_zones(void **state) {
    static const char *const layouts[] = {"aaaaa", "aabb",  "aabbccdd", "aab",
                                          "aabc",  "aabbc", "aaaabcde"};
    static struct crew crew;

    (void)state;
    for (unsigned i = 0; i < 7 * 3; i++) {
        const char *zones = layouts[i / 3];
        unsigned count = (unsigned)strlen(zones), wanted = 2 + i % 3, leads;
        unsigned distinct = (unsigned)(zones[count - 1] - 'a') + 1;

        crew_init(&crew, count, zones, i, 256, wanted);
        for (unsigned p = 0; p < 256; p++) {
            unsigned seen = 0, different = 0;

            for (unsigned r = 0; r < crew.copies; r++)
                seen |= 1U << (zones[crew.replicas[p * crew.copies + r]] - 'a');
            for (; seen != 0; seen &= seen - 1)
                different++;
            assert_int_equal(different,
                             distinct < crew.copies ? distinct : crew.copies);
        }
        for (unsigned m = 0; m < count; m++)
            if (i / 3 < 3)
                assert_in_range(crew_load(&crew, m, &leads) * count * 100, 1,
                                256 * crew.copies * 107);
    }
}

int main(void) {
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(test_keys),        cmocka_unit_test(test_limits),
        cmocka_unit_test(test_same_answer), cmocka_unit_test(test_joins),
        cmocka_unit_test(test_zones),
    };

    return cmocka_run_group_tests(tests, NULL, NULL);
}
