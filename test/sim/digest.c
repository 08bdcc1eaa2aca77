/*
 * digest.c - Sum up all that a run sends, writes and logs, for compare.sh.
 */
#include "sim.h"

static uint64_t *digest; /* The run shares it with us. It is null if unused. */

/* Begin the digest of the next run. */
void digest_begin(void) {
    if (digest == nullptr)
        digest = shared_memory(sizeof *digest);
    *digest = 0;
}

/* Add some bytes, with their time and their machine. This is FNV-1a. */
void digest_add(const void *data, size_t len) {
    constexpr uint64_t PRIME = 0x100000001b3;

    if (digest == nullptr)
        return;
    *digest = (*digest ^ (uint64_t)now) * PRIME;
    *digest = (*digest ^ (uint64_t)this_machine->name) * PRIME;
    for (size_t i = 0; i < len; i++)
        *digest = (*digest ^ ((const unsigned char *)data)[i]) * PRIME;
}

void digest_print(void) {
    print_line("DIGEST %ld %016llx", seed, (unsigned long long)*digest);
}
