/* Unit tests for the guarantees that ring.h documents. */
#include <setjmp.h>
#include <stdarg.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>
#include <stdio.h>
#include <string.h>

#include <cmocka.h>

#include "../../ring.h"

#define ARRAY_LENGTH(array) (sizeof(array) / sizeof((array)[0]))

/* The server's defaults, which most tests use. */
#define PARTITIONS 256
#define REPLICAS   3

/* ring.h allows 105% of the average, rounded up to a whole partition. These
 * limits include that rounding for the cluster sizes that we test. */
#define STORED_PERCENT_MAX 107
#define LED_PERCENT_MAX    109

/* Statistical properties are checked over this many sets of member names. */
#define NAME_SETS 16

/* ------------------------------------------------------------------ Helpers */

/* The input and the output of one call to ring_assign(). */
struct cluster {
    unsigned member_count;
    struct ring_member members[RING_MEMBERS_MAX];
    char names[RING_MEMBERS_MAX][32];

    unsigned partition_count;
    unsigned replica_count;
    uint8_t replicas[RING_PARTITIONS_MAX * RING_REPLICAS_MAX];
};

/* Create members that each have their own zone. Every value of `name_set` gives
 * different names, and therefore a different placement. */
static void cluster_init(struct cluster *cluster, unsigned member_count,
                         unsigned name_set) {
    cluster->member_count = member_count;
    for (unsigned member = 0; member < member_count; member++) {
        char *name = cluster->names[member];
        unsigned number = name_set * 100 + member + 1;

        if (name_set % 2 == 0)
            snprintf(name, sizeof cluster->names[0], "db-%u.example", number);
        else
            snprintf(name, sizeof cluster->names[0], "node%u", number);
        cluster->members[member] = (struct ring_member){name, name};
    }
}

/* Create one member for each letter of `layout`, which names its zone. For
 * example, "aab" puts two members in zone a and one in zone b. */
static void cluster_init_zones(struct cluster *cluster, const char *layout,
                               unsigned name_set) {
    static const char *const zones[] = {"a", "b", "c", "d", "e"};

    cluster_init(cluster, (unsigned)strlen(layout), name_set);
    for (unsigned member = 0; member < cluster->member_count; member++)
        cluster->members[member].zone = zones[layout[member] - 'a'];
}

static unsigned replica_at(const struct cluster *cluster, unsigned partition,
                           unsigned rank) {
    return cluster->replicas[partition * cluster->replica_count + rank];
}

static bool is_replica(const struct cluster *cluster, unsigned partition,
                       unsigned member) {
    for (unsigned rank = 0; rank < cluster->replica_count; rank++) {
        if (replica_at(cluster, partition, rank) == member)
            return true;
    }
    return false;
}

static unsigned min_unsigned(unsigned a, unsigned b) {
    return a < b ? a : b;
}

/* Call ring_assign() and check that every replica set is complete and consists
 * of distinct members. */
static void cluster_assign(struct cluster *cluster, unsigned partition_count,
                           unsigned replication_factor) {
    memset(cluster->replicas, 0xff, sizeof cluster->replicas);
    cluster->partition_count = partition_count;
    cluster->replica_count =
        ring_assign(cluster->members, cluster->member_count, partition_count,
                    replication_factor, cluster->replicas);
    assert_int_equal(cluster->replica_count,
                     min_unsigned(replication_factor, cluster->member_count));

    for (unsigned partition = 0; partition < partition_count; partition++) {
        bool is_used[RING_MEMBERS_MAX] = {false};

        for (unsigned rank = 0; rank < cluster->replica_count; rank++) {
            unsigned member = replica_at(cluster, partition, rank);

            assert_true(member < cluster->member_count);
            assert_false(is_used[member]);
            is_used[member] = true;
        }
    }
}

/* Check that every member appears in the first `rank_count` ranks of at least
 * one partition, and of at most `percent_max` percent of the average. */
static void assert_balanced(const struct cluster *cluster, unsigned rank_count,
                            unsigned percent_max) {
    unsigned load[RING_MEMBERS_MAX] = {0};
    unsigned total = cluster->partition_count * rank_count;
    unsigned limit = total * percent_max / (cluster->member_count * 100);

    for (unsigned p = 0; p < cluster->partition_count; p++) {
        for (unsigned rank = 0; rank < rank_count; rank++)
            load[replica_at(cluster, p, rank)]++;
    }
    for (unsigned member = 0; member < cluster->member_count; member++)
        assert_in_range(load[member], 1, limit);
}

/* Return the number of replicas in `after` that did not exist in `before`. */
static unsigned count_moved_replicas(const struct cluster *before,
                                     const struct cluster *after) {
    unsigned moved = 0;

    for (unsigned p = 0; p < after->partition_count; p++) {
        for (unsigned rank = 0; rank < after->replica_count; rank++) {
            if (!is_replica(before, p, replica_at(after, p, rank)))
                moved++;
        }
    }
    return moved;
}

static unsigned count_distinct_letters(const char *text) {
    unsigned count = 0;

    for (const char *letter = text; *letter != '\0'; letter++) {
        bool is_last_occurrence = strchr(letter + 1, *letter) == NULL;

        if (is_last_occurrence)
            count++;
    }
    return count;
}

/* Check that each partition spans as many of the layout's zones as it can. */
static void assert_zones_distinct(const struct cluster *cluster,
                                  const char *layout) {
    unsigned expected =
        min_unsigned(count_distinct_letters(layout), cluster->replica_count);

    for (unsigned p = 0; p < cluster->partition_count; p++) {
        char zones[RING_REPLICAS_MAX + 1] = "";

        for (unsigned rank = 0; rank < cluster->replica_count; rank++)
            zones[rank] = layout[replica_at(cluster, p, rank)];
        assert_int_equal(count_distinct_letters(zones), expected);
    }
}

/* -------------------------------------------------------------- Key hashing */

/* Each key consists of the bytes 0, 1, 2 and so on, and is tested at every
 * alignment. The expected hashes come from `openssl mac` with SipHash and the
 * options c-rounds:1, d-rounds:3 and size:16. */
static void test_hash_matches_reference_vectors(void **state) {
    static const struct {
        size_t key_bytes;
        uint64_t hash[2];
    } vectors[] = {
        {0, {0xbea58827b2bc7ee7, 0x013030dd6adb62fd}},
        {1, {0xa8edd36004376ffc, 0x63f02f2bcc73055e}},
        {7, {0xc3e0aaf223b98410, 0x77ab4808c82e2fa6}},
        {8, {0xb4dae3d5e1fe12aa, 0x99c7f935ab164f72}},
        {15, {0x6c52bdb205557ec1, 0x09017e1eeccd2129}},
        {63, {0x6f42fe4ee300584c, 0xad6052a70a6b9f07}},
    };
    const uint64_t secret[2] = {0x0706050403020100, 0x0f0e0d0c0b0a0908};

    (void)state;
    for (size_t offset = 0; offset < sizeof(uint64_t); offset++) {
        unsigned char buffer[80];

        for (size_t i = 0; i < sizeof buffer; i++)
            buffer[i] = (unsigned char)(i - offset);
        for (size_t i = 0; i < ARRAY_LENGTH(vectors); i++) {
            uint64_t hash[2];

            ring_hash(buffer + offset, vectors[i].key_bytes, secret, hash);
            assert_memory_equal(hash, vectors[i].hash, sizeof hash);
        }
    }
}

static void test_partition_is_top_bits_of_hash(void **state) {
    const uint64_t hash = 0xfedcba9876543210;

    (void)state;
    assert_int_equal(ring_partition(hash, 1), 0);
    assert_int_equal(ring_partition(hash, 256), 0xfe);
    assert_int_equal(ring_partition(hash, 4096), 0xfed);
}

/* -------------------------------------------------------- Replica placement */

static void test_smallest_and_largest_clusters_work(void **state) {
    static struct cluster cluster;

    (void)state;
    cluster_init(&cluster, 1, 0);
    cluster_assign(&cluster, 1, REPLICAS);
    cluster_init(&cluster, RING_MEMBERS_MAX, 0);
    cluster_assign(&cluster, RING_PARTITIONS_MAX, RING_REPLICAS_MAX);
}

/* With one zone and very few partitions, some of these placements can be
 * completed only by relaxing both constraints. */
static void test_replica_sets_are_complete_even_if_unbalanced(void **state) {
    static struct cluster cluster;

    (void)state;
    for (unsigned name_set = 0; name_set < 100; name_set++) {
        cluster_init_zones(&cluster, "aaaaa", name_set);
        cluster_assign(&cluster, 8, 4);
    }
}

static void test_out_of_range_arguments_are_rejected(void **state) {
    static const struct {
        unsigned members, partitions, replicas;
    } cases[] = {
        {0, PARTITIONS, REPLICAS}, {RING_MEMBERS_MAX + 1, PARTITIONS, REPLICAS},
        {3, 0, REPLICAS},          {3, RING_PARTITIONS_MAX + 1, REPLICAS},
        {3, PARTITIONS, 0},        {3, PARTITIONS, RING_REPLICAS_MAX + 1},
    };
    static struct cluster cluster;

    (void)state;
    cluster_init(&cluster, RING_MEMBERS_MAX, 0);
    for (size_t i = 0; i < ARRAY_LENGTH(cases); i++) {
        unsigned result =
            ring_assign(cluster.members, cases[i].members, cases[i].partitions,
                        cases[i].replicas, cluster.replicas);

        assert_int_equal(result, 0);
    }
}

/* Nodes that run different releases must agree on the placement, so the result
 * for a given cluster must never change. */
static void test_placement_is_stable_across_releases(void **state) {
    static struct cluster cluster;
    const uint64_t no_secret[2] = {0, 0};
    uint64_t digest[2];

    (void)state;
    cluster_init_zones(&cluster, "aabbccd", 1);
    cluster_assign(&cluster, PARTITIONS, REPLICAS);
    ring_hash(cluster.replicas, PARTITIONS * REPLICAS, no_secret, digest);
    assert_int_equal(digest[0], 0xf47148bba0ac34f4);
}

static void test_member_order_does_not_matter(void **state) {
    static struct cluster original, shuffled;

    (void)state;
    cluster_init_zones(&original, "aabbccd", 1);
    cluster_assign(&original, PARTITIONS, REPLICAS);

    /* The member count is prime, so every stride gives a permutation. */
    unsigned count = original.member_count;
    shuffled.member_count = count;
    for (unsigned stride = 1; stride < count; stride++) {
        for (unsigned i = 0; i < count; i++)
            shuffled.members[i] = original.members[(i + 1) * stride % count];
        cluster_assign(&shuffled, PARTITIONS, REPLICAS);
        for (unsigned i = 0; i < PARTITIONS * REPLICAS; i++)
            assert_string_equal(shuffled.members[shuffled.replicas[i]].name,
                                original.members[original.replicas[i]].name);
    }
}

static void test_unused_entries_are_skipped(void **state) {
    static struct cluster dense, sparse;

    (void)state;
    cluster_init_zones(&dense, "aabbc", 1);
    cluster_assign(&dense, PARTITIONS, REPLICAS);
    assert_int_equal(ring_assign(sparse.members, RING_MEMBERS_MAX, PARTITIONS,
                                 REPLICAS, sparse.replicas),
                     0);

    for (unsigned i = 0; i < dense.member_count; i++)
        sparse.members[7 * i + 1] = dense.members[i];
    assert_int_equal(ring_assign(sparse.members, RING_MEMBERS_MAX, PARTITIONS,
                                 REPLICAS, sparse.replicas),
                     REPLICAS);
    for (unsigned i = 0; i < PARTITIONS * REPLICAS; i++)
        assert_int_equal(sparse.replicas[i], 7 * dense.replicas[i] + 1);
}

static void test_replicas_and_leaders_are_balanced(void **state) {
    static struct cluster cluster;

    (void)state;
    for (unsigned member_count = 3; member_count <= 12; member_count++) {
        for (unsigned name_set = 0; name_set < NAME_SETS; name_set++) {
            cluster_init(&cluster, member_count, name_set);
            cluster_assign(&cluster, PARTITIONS, REPLICAS);
            assert_balanced(&cluster, REPLICAS, STORED_PERCENT_MAX);
            assert_balanced(&cluster, 1, LED_PERCENT_MAX);
        }
    }
}

/* Ideally, the new member receives an average load and nothing else moves. */
static void test_adding_a_member_moves_few_replicas(void **state) {
    static struct cluster before, after;

    (void)state;
    for (unsigned member_count = 3; member_count <= 12; member_count++) {
        unsigned ideal = NAME_SETS * PARTITIONS * REPLICAS / (member_count + 1);
        unsigned moved = 0;

        for (unsigned name_set = 0; name_set < NAME_SETS; name_set++) {
            cluster_init(&before, member_count, name_set);
            cluster_assign(&before, PARTITIONS, REPLICAS);
            cluster_init(&after, member_count + 1, name_set);
            cluster_assign(&after, PARTITIONS, REPLICAS);
            moved += count_moved_replicas(&before, &after);
        }
        unsigned percent_of_ideal = moved * 100 / ideal;
        assert_in_range(percent_of_ideal, 97, 110);
    }
}

static void test_replicas_prefer_distinct_zones(void **state) {
    static const struct {
        const char *layout;
        bool has_equal_zones; /* Only then is the load also balanced. */
    } cases[] = {
        {"aaaaa", true}, {"aabb", true},   {"aabbccdd", true},  {"aab", false},
        {"aabc", false}, {"aabbc", false}, {"aaaabcde", false},
    };
    static struct cluster cluster;
    unsigned name_set = 0;

    (void)state;
    for (size_t i = 0; i < ARRAY_LENGTH(cases); i++) {
        for (unsigned factor = 2; factor <= 4; factor++) {
            cluster_init_zones(&cluster, cases[i].layout, name_set);
            name_set++;
            cluster_assign(&cluster, PARTITIONS, factor);
            assert_zones_distinct(&cluster, cases[i].layout);
            if (cases[i].has_equal_zones)
                assert_balanced(&cluster, cluster.replica_count,
                                STORED_PERCENT_MAX);
        }
    }
}

int main(void) {
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(test_hash_matches_reference_vectors),
        cmocka_unit_test(test_partition_is_top_bits_of_hash),
        cmocka_unit_test(test_smallest_and_largest_clusters_work),
        cmocka_unit_test(test_replica_sets_are_complete_even_if_unbalanced),
        cmocka_unit_test(test_out_of_range_arguments_are_rejected),
        cmocka_unit_test(test_placement_is_stable_across_releases),
        cmocka_unit_test(test_member_order_does_not_matter),
        cmocka_unit_test(test_unused_entries_are_skipped),
        cmocka_unit_test(test_replicas_and_leaders_are_balanced),
        cmocka_unit_test(test_adding_a_member_moves_few_replicas),
        cmocka_unit_test(test_replicas_prefer_distinct_zones),
    };

    return cmocka_run_group_tests(tests, NULL, NULL);
}
