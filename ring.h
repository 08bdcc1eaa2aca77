/*
 * ring.h - Data placement: the partition that a key belongs to, and the nodes
 * that should store each partition.
 *
 * These functions keep no state and return the same results on every machine,
 * so nodes agree on the placement without communicating.
 */
#ifndef RING_H
#define RING_H

#include <stddef.h>
#include <stdint.h>

#define RING_MEMBERS_MAX    64   /* Nodes in a cluster. */
#define RING_PARTITIONS_MAX 4096 /* Partitions in a cluster. */
#define RING_REPLICAS_MAX   7    /* Replicas of one partition. */

/* A node of the cluster. The caller owns both strings. */
struct ring_member {
    const char *name; /* Unique in the cluster, or NULL in an unused entry. */
    const char *zone; /* Its failure domain, such as a machine or a rack. */
};

/*
 * Compute the 128-bit hash of the `key_bytes` bytes at `key` and store it in
 * `hash`. The key needs no particular alignment. The hash also depends on the
 * 128-bit `secret`, so a client that does not know the secret cannot construct
 * keys that collide.
 *
 * The algorithm is SipHash-1-3 with 128-bit output (Aumasson and Bernstein,
 * "SipHash: a fast short-input PRF", 2012). Every request computes a hash, so
 * we use the variant that is common in hash tables instead of the slower
 * SipHash-2-4.
 */
void ring_hash(const void *key, size_t key_bytes, const uint64_t secret[2],
               uint64_t hash[2]);

/*
 * Return a key's partition, from 0 to partition_count - 1. `hash` is the first
 * word of the key's ring_hash(), and `partition_count` must be a power of two.
 * The partition is given by the most significant bits of the hash.
 */
unsigned ring_partition(uint64_t hash, unsigned partition_count);

/*
 * Assign a replica set to each of `partition_count` partitions, choosing among
 * the nodes in `members`, an array of `entry_count` entries. Unused entries are
 * skipped.
 *
 * Return the number of replicas per partition, R, which is the smaller of
 * `replication_factor` and the number of nodes. Return 0 and leave `replicas`
 * unchanged if there is no node, if memory runs out, or if one of the three
 * numbers is 0 or exceeds its limit above.
 *
 * The caller provides `replicas`, an array of partition_count * R elements. On
 * return, replicas[partition * R + rank] is an index into `members`. Rank 0 is
 * the partition's preferred leader. No pointer is kept after the call.
 *
 * The assignment has these properties:
 *
 * - It does not depend on the order of `members`.
 * - Two replicas of a partition are in the same zone only if every zone
 *   already has a replica of that partition.
 * - No node leads more partitions than the average plus 5%, rounded up.
 * - No node stores more replicas than the average plus 5% either, unless the
 *   zones differ in size or there are very few partitions.
 * - When a node is added, it takes over partitions from the other nodes, and
 *   few partitions move between the other nodes.
 *
 * The load bound follows Mirrokni, Thorup and Zadimoghaddam, "Consistent
 * Hashing with Bounded Loads", 2016. ring.c describes the algorithm.
 */
unsigned ring_assign(const struct ring_member *members, unsigned entry_count,
                     unsigned partition_count, unsigned replication_factor,
                     uint8_t *replicas);

#endif
