/*
 * other_ring.c - ring.c as a learner might change it. This placement ignores
 * the old one, and deals the replicas out like cards.
 */
#define ring_place unused_ring_place
#include "../../ring.c"
#undef ring_place

void ring_place(const char *const names[NODES_MAX],
                node_set replicas[PARTITIONS]) {
    int nodes[NODES_MAX], count = 0;

    for (int node = 0; node < NODES_MAX; node++)
        if (names[node] != NULL)
            nodes[count++] = node;
    for (int p = 0; p < PARTITIONS; p++) {
        replicas[p] = 0;
        for (int i = 0; i < REPLICAS; i++)
            replicas[p] |= NODE(nodes[(p + i) % count]);
    }
}
