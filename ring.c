/*
 * ring.c - Key hashing and replica placement. ring.h documents the interface.
 */
#include "ring.h"

#include <stdbool.h>
#include <stdlib.h>
#include <string.h>

/* --------------------------------------------------------------- Key hashing
 *
 * SipHash has four words of state, v[0] to v[3]. The names, constants and
 * rotation counts below are those of its specification.
 */

#define SIP_WORD_BYTES   8
#define SIP_FINAL_ROUNDS 3

/* The 128-bit variant mixes these constants into the state, so that its two
 * output words are unrelated to each other and to the 64-bit variant. */
#define SIP_FIRST_WORD_TAG  0xee
#define SIP_SECOND_WORD_TAG 0xdd

/* Read a little-endian word. Compilers reduce this to a single load. */
static inline uint64_t sip_read_word(const unsigned char *p) {
    return (uint64_t)p[0] | (uint64_t)p[1] << 8 | (uint64_t)p[2] << 16 |
           (uint64_t)p[3] << 24 | (uint64_t)p[4] << 32 | (uint64_t)p[5] << 40 |
           (uint64_t)p[6] << 48 | (uint64_t)p[7] << 56;
}

static inline uint64_t sip_rotate_left(uint64_t word, unsigned bits) {
    return (word << bits) | (word >> (64 - bits));
}

static inline void sip_round(uint64_t v[4]) {
    v[0] += v[1];
    v[2] += v[3];
    v[1] = sip_rotate_left(v[1], 13) ^ v[0];
    v[3] = sip_rotate_left(v[3], 16) ^ v[2];
    v[0] = sip_rotate_left(v[0], 32);

    v[0] += v[3];
    v[2] += v[1];
    v[3] = sip_rotate_left(v[3], 21) ^ v[0];
    v[1] = sip_rotate_left(v[1], 17) ^ v[2];
    v[2] = sip_rotate_left(v[2], 32);
}

/* Mix one word of input into the state. */
static inline void sip_compress(uint64_t v[4], uint64_t word) {
    v[3] ^= word;
    sip_round(v);
    v[0] ^= word;
}

/* Run the finalization rounds and return one word of output. */
static inline uint64_t sip_finalize(uint64_t v[4]) {
    for (int i = 0; i < SIP_FINAL_ROUNDS; i++)
        sip_round(v);
    return v[0] ^ v[1] ^ v[2] ^ v[3];
}

void ring_hash(const void *key, size_t key_bytes, const uint64_t secret[2],
               uint64_t hash[2]) {
    const unsigned char *input = key;
    size_t remaining = key_bytes;
    uint64_t v[4] = {
        secret[0] ^ UINT64_C(0x736f6d6570736575),
        secret[1] ^ UINT64_C(0x646f72616e646f6d) ^ SIP_FIRST_WORD_TAG,
        secret[0] ^ UINT64_C(0x6c7967656e657261),
        secret[1] ^ UINT64_C(0x7465646279746573),
    };

    while (remaining >= SIP_WORD_BYTES) {
        sip_compress(v, sip_read_word(input));
        input += SIP_WORD_BYTES;
        remaining -= SIP_WORD_BYTES;
    }

    /* The last word has the key's length in its top byte, and the remaining
     * input below it. */
    uint64_t last_word = (uint64_t)key_bytes << 56;
    for (size_t i = 0; i < remaining; i++)
        last_word |= (uint64_t)input[i] << (8 * i);
    sip_compress(v, last_word);

    v[2] ^= SIP_FIRST_WORD_TAG;
    hash[0] = sip_finalize(v);
    v[1] ^= SIP_SECOND_WORD_TAG;
    hash[1] = sip_finalize(v);
}

unsigned ring_partition(uint64_t hash, unsigned partition_count) {
    /* Treat the top 32 bits as a fraction between 0 and 1, and scale it. */
    uint64_t fraction = hash >> 32;

    return (unsigned)((fraction * partition_count) >> 32);
}

/* --------------------------------------------------------- Replica placement
 *
 * Placement works like a sports draft. Each member has a preference list: all
 * partitions, in a pseudorandom order that depends only on the member's name.
 * In the first round, every member tries to claim its first preference, in the
 * second round its second preference, and so on. A claim succeeds if the
 * partition still needs a replica and no constraint forbids it.
 *
 * Adding a member does not change the other members' lists. The new member gets
 * a partition if its claim comes before that of one of the old replicas, and
 * most other claims have the same outcome as before. This is why little data
 * moves when the cluster changes.
 *
 * There are two constraints: the load must be balanced, and a partition's
 * replicas must be in distinct zones. They cannot always both be met, so
 * placement_fill() runs the draft several times and relaxes them step by step.
 */

/* A balanced member stores at most this percentage of the average load. */
#define PLACEMENT_LOAD_PERCENT 105

/* The constraints that one pass of the draft enforces. */
struct placement_rules {
    bool balanced_load;
    bool distinct_zones;
};

/* The working state of ring_assign(). A member is identified by its index in
 * `members`. */
struct placement {
    const struct ring_member *members;
    unsigned member_count; /* Unused entries do not count. */
    unsigned partition_count;
    unsigned replica_count; /* Replicas per partition in the final result. */
    uint8_t *replicas;      /* The result, in the caller's array. */

    uint8_t draft_order[RING_MEMBERS_MAX]; /* The members, sorted by name. */
    uint16_t preferences[RING_MEMBERS_MAX][RING_PARTITIONS_MAX];

    uint8_t assigned[RING_PARTITIONS_MAX]; /* Replicas so far, by partition. */
    unsigned load[RING_MEMBERS_MAX];       /* Partitions so far, by member. */
};

/* Sort the members by name, so that the caller's order does not matter. */
static void placement_order_members(struct placement *placement,
                                    unsigned entry_count) {
    const struct ring_member *members = placement->members;

    for (unsigned member = 0; member < entry_count; member++) {
        unsigned position = 0;

        if (members[member].name == NULL)
            continue;
        for (unsigned other = 0; other < entry_count; other++) {
            if (members[other].name != NULL &&
                strcmp(members[other].name, members[member].name) < 0)
                position++;
        }
        placement->draft_order[position] = (uint8_t)member;
        placement->member_count++;
    }
}

static int placement_compare_scores(const void *left, const void *right) {
    uint64_t a = *(const uint64_t *)left;
    uint64_t b = *(const uint64_t *)right;

    if (a == b)
        return 0;
    return a < b ? -1 : 1;
}

/* Build a member's preference list by sorting the partitions by a score, which
 * is a hash of the member's name and the partition. */
static void placement_rank_partitions(struct placement *placement,
                                      unsigned member) {
    const char *name = placement->members[member].name;
    unsigned count = placement->partition_count;
    uint64_t scores[RING_PARTITIONS_MAX] = {0};

    for (unsigned partition = 0; partition < count; partition++) {
        const uint64_t seed[2] = {partition, 0};
        uint64_t hash[2];

        ring_hash(name, strlen(name), seed, hash);

        /* Replace the low bits with the partition. This breaks ties, and it
         * lets us recover the partition after sorting. */
        uint64_t high_bits = hash[0] - hash[0] % RING_PARTITIONS_MAX;
        scores[partition] = high_bits + partition;
    }
    qsort(scores, count, sizeof *scores, placement_compare_scores);
    for (unsigned i = 0; i < count; i++)
        placement->preferences[member][i] = scores[i] % RING_PARTITIONS_MAX;
}

/* Return the largest balanced load, in partitions per member, given that each
 * partition has `replica_count` replicas. The result is rounded up. */
static unsigned placement_load_limit(const struct placement *placement,
                                     unsigned replica_count) {
    unsigned total_load = placement->partition_count * replica_count;
    unsigned divisor = placement->member_count * 100;

    return (total_load * PLACEMENT_LOAD_PERCENT + divisor - 1) / divisor;
}

static uint8_t *placement_replica_set(const struct placement *placement,
                                      unsigned partition) {
    return &placement->replicas[partition * placement->replica_count];
}

/* Return true if the member is already a replica of the partition, or if the
 * rules require distinct zones and the member's zone already has a replica. */
static bool placement_has_conflict(const struct placement *placement,
                                   unsigned partition, unsigned member,
                                   struct placement_rules rules) {
    const uint8_t *replica_set = placement_replica_set(placement, partition);
    const char *zone = placement->members[member].zone;

    for (unsigned rank = 0; rank < placement->assigned[partition]; rank++) {
        unsigned replica = replica_set[rank];
        const char *replica_zone = placement->members[replica].zone;

        if (replica == member)
            return true;
        if (rules.distinct_zones && strcmp(replica_zone, zone) == 0)
            return true;
    }
    return false;
}

static void placement_add_replica(struct placement *placement,
                                  unsigned partition, unsigned member) {
    uint8_t *replica_set = placement_replica_set(placement, partition);

    replica_set[placement->assigned[partition]] = (uint8_t)member;
    placement->assigned[partition]++;
    placement->load[member]++;
}

/* Run one pass of the draft, which brings each partition up to `target_count`
 * replicas as far as the rules allow. Earlier assignments are kept. */
static void placement_draft(struct placement *placement, unsigned target_count,
                            struct placement_rules rules) {
    unsigned load_limit = placement_load_limit(placement, target_count);

    for (unsigned round = 0; round < placement->partition_count; round++) {
        for (unsigned i = 0; i < placement->member_count; i++) {
            unsigned member = placement->draft_order[i];
            unsigned partition = placement->preferences[member][round];

            if (placement->assigned[partition] >= target_count)
                continue;
            if (rules.balanced_load && placement->load[member] >= load_limit)
                continue;
            if (placement_has_conflict(placement, partition, member, rules))
                continue;
            placement_add_replica(placement, partition, member);
        }
    }
}

/* Give every partition its full number of replicas. */
static void placement_fill(struct placement *placement) {
    const struct placement_rules both = {.balanced_load = true,
                                         .distinct_zones = true};
    const struct placement_rules zones_only = {.distinct_zones = true};
    const struct placement_rules load_only = {.balanced_load = true};
    const struct placement_rules neither = {0};

    /* Leaders get a pass of their own, so that leadership is balanced too. */
    placement_draft(placement, 1, load_only);

    /* Surviving the loss of a zone matters more than balance, so balance is
     * relaxed first. The last pass always completes the replica sets. */
    placement_draft(placement, placement->replica_count, both);
    placement_draft(placement, placement->replica_count, zones_only);
    placement_draft(placement, placement->replica_count, load_only);
    placement_draft(placement, placement->replica_count, neither);
}

unsigned ring_assign(const struct ring_member *members, unsigned entry_count,
                     unsigned partition_count, unsigned replication_factor,
                     uint8_t *replicas) {
    if (entry_count > RING_MEMBERS_MAX)
        return 0;
    if (partition_count == 0 || partition_count > RING_PARTITIONS_MAX)
        return 0;
    if (replication_factor == 0 || replication_factor > RING_REPLICAS_MAX)
        return 0;

    struct placement *placement = calloc(1, sizeof *placement);
    if (placement == NULL)
        return 0;
    placement->members = members;
    placement->partition_count = partition_count;
    placement->replicas = replicas;
    placement_order_members(placement, entry_count);

    unsigned replica_count = replication_factor;
    if (replica_count > placement->member_count)
        replica_count = placement->member_count;
    placement->replica_count = replica_count;

    for (unsigned i = 0; i < placement->member_count; i++)
        placement_rank_partitions(placement, placement->draft_order[i]);
    if (replica_count > 0)
        placement_fill(placement);
    free(placement);
    return replica_count;
}
