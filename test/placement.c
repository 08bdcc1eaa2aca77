/*
 * placement.c - What ring.h promises, checked for many sets of node names.
 */
#include "harness.h"

#include "../ring.h"

#define NAME_SETS 20

/* Place the partitions on `count` nodes, whose names depend on `name_set`. */
static void place(node_set replicas[PARTITIONS], int count, int name_set) {
    const char *names[NODES_MAX] = {NULL};

    for (int node = 0; node < count; node++)
        names[node] = text("db%d-%d", name_set, node);
    ring_place(names, replicas);
}

static int load_of(const node_set replicas[PARTITIONS], int node) {
    int load = 0;

    for (int partition = 0; partition < PARTITIONS; partition++) {
        if (replicas[partition] & NODE(node))
            load++;
    }
    return load;
}

TEST_CASE(partitions_have_three_replicas_and_nodes_have_even_shares) {
    node_set replicas[PARTITIONS];

    for (int count = 1; count <= NODES_MAX; count++) {
        int copies = count < REPLICAS ? count : REPLICAS;
        int share = PARTITIONS * copies / count;
        int slack = share / 5 + 2;

        for (int name_set = 0; name_set < NAME_SETS; name_set++) {
            place(replicas, count, name_set);
            for (int p = 0; p < PARTITIONS; p++) {
                assert_int_equal(__builtin_popcount(replicas[p]), copies);
                assert_int_equal((uint64_t)replicas[p] >> count, 0);
            }
            for (int node = 0; node < count; node++)
                EXPECT(abs(load_of(replicas, node) - share) <= slack,
                       "one of %d nodes has %d partitions", count,
                       load_of(replicas, node));
        }
    }
}

/* The new node's share has to move. Even loads cost some more movement, but far
 * less than placing the partitions anew would. */
TEST_CASE(new_node_moves_few_replicas) {
    node_set before[PARTITIONS], after[PARTITIONS];

    for (int count = 3; count < 12; count++) {
        int needed = 0;
        int moved = 0;

        for (int name_set = 0; name_set < NAME_SETS; name_set++) {
            place(before, count, name_set);
            place(after, count + 1, name_set);
            needed += load_of(after, count);
            for (int p = 0; p < PARTITIONS; p++)
                moved += __builtin_popcount(after[p] & ~before[p]);
        }
        EXPECT(moved <= needed * 5 / 2, "node %d moves %d replicas to get %d",
               count + 1, moved, needed);
    }
}

TEST_CASE(placement_depends_on_names_and_not_on_their_order) {
    const char *names[NODES_MAX] = {NULL};
    node_set dense[PARTITIONS], sparse[PARTITIONS];

    place(dense, 5, 0);
    for (int node = 0; node < 5; node++)
        names[NODES_MAX - 1 - 2 * node] = text("db0-%d", node);
    ring_place(names, sparse);
    for (int p = 0; p < PARTITIONS; p++) {
        for (int node = 0; node < 5; node++)
            assert_int_equal(dense[p] >> node & 1,
                             sparse[p] >> (NODES_MAX - 1 - 2 * node) & 1);
    }
}

/* These are the results of version 4.0; ring.h says why they must stay. The
 * digest sums up the placements for all numbers of nodes. */
TEST_CASE(placement_matches_the_fixed_examples) {
    const node_set on_five_nodes[] = {
        0x0d, 0x0e, 0x0d, 0x07, 0x1c, 0x13, 0x19, 0x0e, 0x19, 0x07, 0x0b,
        0x0d, 0x1c, 0x15, 0x16, 0x16, 0x1a, 0x1c, 0x07, 0x13, 0x1c, 0x13,
        0x07, 0x0d, 0x1a, 0x19, 0x0b, 0x19, 0x16, 0x16, 0x1a, 0x13};
    node_set replicas[PARTITIONS];
    uint64_t digest = 0;

    place(replicas, 5, 0);
    assert_memory_equal(replicas, on_five_nodes, sizeof on_five_nodes);
    for (int count = 1; count <= NODES_MAX; count++) {
        place(replicas, count, count);
        for (int p = 0; p < PARTITIONS; p++)
            digest = ring_hash(digest + replicas[p], NULL, 0);
    }
    assert_int_equal(digest, 0xee3c4f2ccd0b5cf7);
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
