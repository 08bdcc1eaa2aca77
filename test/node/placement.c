/*
 * placement.c - What ring.h promises, checked for random series of changes.
 */
#include "../support/harness.h"

#include <sys/param.h>

#include "../../ring.h"

static const char *names[NODES_MAX];
static node_set nodes, replicas[PARTITIONS];

#define size_of(set) __builtin_popcount(set)

/* Begin a series, which is the same in each run of the tests. */
static void series_begin(unsigned seed) {
    srandom(seed);
    nodes = 0;
    memset(names, 0, sizeof names);
    memset(replicas, 0, sizeof replicas);
}

/* Return `count` random nodes of a set, or all if it has fewer. */
static node_set choose(node_set set, long count) {
    while (size_of(set) > count)
        set &= ~NODE(random() % NODES_MAX);
    return set;
}

/* Let some nodes join and others leave. Each partition must have its replicas
 * again, and each replica that has moved must be due to one of those nodes. */
static void change(node_set joining, node_set leaving) {
    node_set before[PARTITIONS];

    for (int node = 0; node < NODES_MAX; node++) {
        if (joining & NODE(node))
            names[node] = text("db%ld", random());
        if (leaving & NODE(node))
            names[node] = nullptr;
    }
    nodes = (nodes | joining) & ~leaving;
    memcpy(before, replicas, sizeof before);
    ring_place(names, replicas);

    for (int p = 0; p < PARTITIONS; p++) {
        node_set old_takers = replicas[p] & ~before[p] & ~joining;

        assert_int_equal(size_of(replicas[p]), MIN(size_of(nodes), REPLICAS));
        assert_int_equal(replicas[p] & ~nodes, 0);
        assert_in_range(size_of(old_takers), 0, size_of(before[p] & leaving));
    }
}

/* Each node must have its share, rounded up or down, give or take `slack`. */
static void expect_shares(int slack) {
    int count = size_of(nodes), total = PARTITIONS * MIN(count, REPLICAS);

    for (int node = 0; node < NODES_MAX; node++) {
        int load = 0;

        for (int p = 0; p < PARTITIONS; p++)
            load += size_of(replicas[p] & NODE(node));
        if (nodes & NODE(node))
            assert_in_range(load, total / count - slack,
                            (total + count - 1) / count + slack);
    }
}

TEST_CASE(joins_move_replicas_only_to_new_nodes_and_give_even_shares) {
    for (unsigned seed = 1; seed <= 100; seed++) {
        series_begin(seed);
        while (size_of(nodes) < NODES_MAX) {
            change(choose(~nodes, random() % 3 != 0 ? 1 : 1 + random() % 9), 0);
            expect_shares(0);
        }
    }
}

/* The cluster grows or shrinks to one random size after the other. Now and
 * then, an exchange of two nodes coincides with a step. We take "about even" to
 * mean within one replica and a tenth of the share. */
TEST_CASE(any_series_of_changes_moves_the_least_and_stays_about_even) {
    series_begin(1);
    for (int round = 0; round < 400; round++) {
        long goal = 1 + random() % (round % 2 == 0 ? NODES_MAX : 8);

        while (size_of(nodes) != goal) {
            long exchanged = random() % 8 == 0 ? 1 : 0;

            if (size_of(nodes) < goal)
                change(choose(~nodes, exchanged + 1), choose(nodes, exchanged));
            else
                change(choose(~nodes, exchanged), choose(nodes, exchanged + 1));
            expect_shares(1 + PARTITIONS * REPLICAS / size_of(nodes) / 10);
        }
    }
}

/* The logs depend on the hash, so it must never change. OpenSSL computed these
 * values of SipHash-1-3 for the bytes 0, 1, 2 and so on. */
TEST_CASE(hash_matches_the_reference) {
    const struct {
        size_t len;
        uint64_t hash;
    } vectors[] = {{0, 0xf46d3bfe2ea281dc},
                   {7, 0x3dd20bc6123b60e0},
                   {8, 0x5124317f8cfc24cb},
                   {63, 0x9c56dbe0649233f3}};
    unsigned char bytes[64];

    for (size_t i = 0; i < sizeof bytes; i++)
        bytes[i] = (unsigned char)i;
    for (size_t i = 0; i < COUNT(vectors); i++)
        assert_int_equal(ring_hash(0x0706050403020100, bytes, vectors[i].len),
                         vectors[i].hash);
}
