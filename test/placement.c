/*
 * placement.c - What ring.h promises, checked for many sets of node names.
 */
#include "harness.h"

#include "../ring.h"

#define NAME_SETS 20

struct cluster {
    struct ring_node nodes[NODES_MAX];
    struct placement placement;
};

/* Each letter of `hosts` is a node on the host of that name. */
static struct cluster cluster_place(const char *hosts, int name_set) {
    struct cluster cluster = {0};

    for (int i = 0; hosts[i] != '\0'; i++)
        cluster.nodes[i] = (struct ring_node){
            .name = text("db%d-%d", name_set, i), .host = text("%c", hosts[i])};
    ring_place(cluster.nodes, &cluster.placement);
    return cluster;
}

static struct cluster cluster_of_size(int count, int name_set) {
    return cluster_place(text("%.*s", count, "abcdefghijklm"), name_set);
}

/* Return whether a node is among the first `ranks` owners of a partition. */
static bool owns(const struct cluster *cluster, int node, int partition,
                 int ranks) {
    for (int rank = 0; rank < ranks; rank++) {
        if (cluster->placement.owners[partition][rank] == node)
            return true;
    }
    return false;
}

static int load_of(const struct cluster *cluster, int node, int ranks) {
    int load = 0;

    for (int partition = 0; partition < PARTITIONS; partition++) {
        if (owns(cluster, node, partition, ranks))
            load++;
    }
    return load;
}

/* Expect a load to be close to an even share. Loads are whole numbers, so the
 * limits are rounded outward. */
static void expect_share(int load, int total, int count, int percent) {
    int least = total * (100 - percent) / (count * 100);
    int most = (total * (100 + percent) + count * 100 - 1) / (count * 100);

    EXPECT(load >= least && load <= most, "one of %d nodes has %d of %d", count,
           load, total);
}

/* A node heads few partitions, so one more or less is a larger fraction. */
TEST_CASE(replicas_and_heads_are_balanced) {
    for (int names = 0; names < NAME_SETS; names++) {
        for (int count = 3; count <= 12; count++) {
            struct cluster cluster = cluster_of_size(count, names);

            for (int node = 0; node < count; node++) {
                expect_share(load_of(&cluster, node, REPLICAS),
                             PARTITIONS * REPLICAS, count, 15);
                expect_share(load_of(&cluster, node, 1), PARTITIONS, count, 30);
            }
        }
    }
}

TEST_CASE(owners_are_on_as_many_hosts_as_possible) {
    const struct {
        const char *hosts;
        int length, different_hosts;
    } cases[] = {{"a", 1, 1},          {"aa", 2, 1},
                 {"ab", 2, 2},         {"aaaa", 3, 1},
                 {"aaab", 3, 2},       {"aabbcc", 3, 3},
                 {"aaaaaaaabc", 3, 3}, {repeated('a', NODES_MAX), 3, 1}};

    for (size_t i = 0; i < COUNT(cases); i++) {
        const char *hosts = cases[i].hosts;
        struct cluster cluster = cluster_place(hosts, 0);

        assert_int_equal(cluster.placement.length, cases[i].length);
        for (int partition = 0; partition < PARTITIONS; partition++) {
            char seen[REPLICAS + 1] = "";

            for (int rank = 0; rank < cases[i].length; rank++) {
                int owner = cluster.placement.owners[partition][rank];
                assert_in_range(owner, 0, strlen(hosts) - 1);
                assert_false(owns(&cluster, owner, partition, rank));
                if (strchr(seen, hosts[owner]) == NULL)
                    seen[strlen(seen)] = hosts[owner];
            }
            assert_int_equal(strlen(seen), cases[i].different_hosts);
        }
    }
}

/* The new node's share has to move. Even loads cost some more movement, but far
 * less than placing the partitions anew would. */
TEST_CASE(new_node_moves_few_replicas) {
    for (int count = 3; count < 12; count++) {
        int needed = 0;
        int moved = 0;

        for (int names = 0; names < NAME_SETS; names++) {
            struct cluster before = cluster_of_size(count, names);
            struct cluster after = cluster_of_size(count + 1, names);

            needed += load_of(&after, count, REPLICAS);
            for (int partition = 0; partition < PARTITIONS; partition++) {
                for (int rank = 0; rank < REPLICAS; rank++) {
                    int owner = after.placement.owners[partition][rank];
                    if (!owns(&before, owner, partition, REPLICAS))
                        moved++;
                }
            }
        }
        EXPECT(moved <= needed * 5 / 2, "node %d moves %d replicas to get %d",
               count + 1, moved, needed);
    }
}

TEST_CASE(placement_depends_on_names_and_not_on_slots) {
    struct cluster dense = cluster_of_size(5, 0);
    struct cluster sparse = {0};

    for (int i = 0; i < 5; i++)
        sparse.nodes[NODES_MAX - 1 - 2 * i] = dense.nodes[i];
    ring_place(sparse.nodes, &sparse.placement);
    for (int partition = 0; partition < PARTITIONS; partition++) {
        for (int rank = 0; rank < REPLICAS; rank++) {
            int owner = dense.placement.owners[partition][rank];
            assert_true(
                owns(&sparse, NODES_MAX - 1 - 2 * owner, partition, REPLICAS));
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
