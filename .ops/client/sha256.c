/*
 * sha256.c - SHA-256, with the names and the sections of FIPS 180-4.
 *
 * A sum takes longer than a transfer, so a thread works on one piece while we
 * move the next.
 */
#include "files.h"

/* For fewer bytes, a thread costs more than it saves. */
constexpr size_t THREAD_BYTES_MIN = 256 << 10;

/* 4.2.2 */
static const uint32_t K[64] = {
    0x428a2f98, 0x71374491, 0xb5c0fbcf, 0xe9b5dba5, 0x3956c25b, 0x59f111f1,
    0x923f82a4, 0xab1c5ed5, 0xd807aa98, 0x12835b01, 0x243185be, 0x550c7dc3,
    0x72be5d74, 0x80deb1fe, 0x9bdc06a7, 0xc19bf174, 0xe49b69c1, 0xefbe4786,
    0x0fc19dc6, 0x240ca1cc, 0x2de92c6f, 0x4a7484aa, 0x5cb0a9dc, 0x76f988da,
    0x983e5152, 0xa831c66d, 0xb00327c8, 0xbf597fc7, 0xc6e00bf3, 0xd5a79147,
    0x06ca6351, 0x14292967, 0x27b70a85, 0x2e1b2138, 0x4d2c6dfc, 0x53380d13,
    0x650a7354, 0x766a0abb, 0x81c2c92e, 0x92722c85, 0xa2bfe8a1, 0xa81a664b,
    0xc24b8b70, 0xc76c51a3, 0xd192e819, 0xd6990624, 0xf40e3585, 0x106aa070,
    0x19a4c116, 0x1e376c08, 0x2748774c, 0x34b0bcb5, 0x391c0cb3, 0x4ed8aa4a,
    0x5b9cca4f, 0x682e6ff3, 0x748f82ee, 0x78a5636f, 0x84c87814, 0x8cc70208,
    0x90befffa, 0xa4506ceb, 0xbef9a3f7, 0xc67178f2};

/* 5.3.3 */
static const uint32_t INITIAL_HASH[8] = {0x6a09e667, 0xbb67ae85, 0x3c6ef372,
                                         0xa54ff53a, 0x510e527f, 0x9b05688c,
                                         0x1f83d9ab, 0x5be0cd19};

static inline uint32_t rotr(uint32_t x, int n) {
    return x >> n | x << (32 - n);
}

/* 6.2.2, with the functions of 4.1.2. Unrolled, the rounds move no variables,
 * and each needs only the last 16 words of the schedule. */
static void compress(uint32_t hash[8], const unsigned char *block) {
    uint32_t a = hash[0], b = hash[1], c = hash[2], d = hash[3];
    uint32_t e = hash[4], f = hash[5], g = hash[6], h = hash[7], w[16];

    for (int t = 0; t < 16; t++, block += 4)
        w[t] = (uint32_t)block[0] << 24 | (uint32_t)block[1] << 16 |
               (uint32_t)block[2] << 8 | block[3];
#pragma GCC unroll 64
    for (int t = 0; t < 64; t++) {
        uint32_t x = w[(t + 1) % 16], y = w[(t + 14) % 16];

        if (t >= 16)
            w[t % 16] += (rotr(y, 17) ^ rotr(y, 19) ^ y >> 10) +
                         w[(t + 9) % 16] + (rotr(x, 7) ^ rotr(x, 18) ^ x >> 3);

        uint32_t t1 = h + K[t] + w[t % 16] + (g ^ (e & (f ^ g))) +
                      (rotr(e, 6) ^ rotr(e, 11) ^ rotr(e, 25));
        uint32_t t2 = (rotr(a, 2) ^ rotr(a, 13) ^ rotr(a, 22)) +
                      (b ^ ((a ^ b) & (b ^ c)));
        h = g, g = f, f = e, e = d + t1;
        d = c, c = b, b = a, a = t1 + t2;
    }
    hash[0] += a, hash[1] += b, hash[2] += c, hash[3] += d;
    hash[4] += e, hash[5] += f, hash[6] += g, hash[7] += h;
}

static void absorb(struct sum *s, const void *data, size_t len) {
    if (s->bytes == 0)
        memcpy(s->hash, INITIAL_HASH, sizeof s->hash);
    for (const unsigned char *at = data; len > 0;) {
        size_t used = s->bytes % sizeof s->block, room = sizeof s->block - used;
        size_t step = len < room ? len : room;

        if (step < sizeof s->block)
            memcpy(s->block + used, at, step);
        if (step == room)
            compress(s->hash, used > 0 ? s->block : at);
        s->bytes += step;
        at += step;
        len -= step;
    }
}

static void *absorb_pending(void *sum) {
    struct sum *s = sum;

    absorb(s, s->pending.data, s->pending.len);
    return nullptr;
}

void sum_add(struct sum *s, struct bytes bytes) {
    if (s->has_thread)
        pthread_join(s->thread, nullptr);
    free(s->pending.data);
    s->pending = bytes;
    s->has_thread = bytes.len >= THREAD_BYTES_MIN &&
                    pthread_create(&s->thread, nullptr, absorb_pending, s) == 0;
    if (!s->has_thread)
        absorb_pending(s);
}

/* 5.1.1 */
const char *sum_finish(struct sum *s) {
    static const unsigned char PADDING[sizeof s->block] = {0x80};
    char *text = allocate(sizeof HEX64);
    unsigned char bits[8];

    sum_add(s, (struct bytes){});
    for (size_t i = 0; i < sizeof bits; i++)
        bits[i] = (unsigned char)(s->bytes * 8 >> (56 - 8 * i));
    absorb(s, PADDING,
           sizeof PADDING - (s->bytes + sizeof bits) % sizeof PADDING);
    absorb(s, bits, sizeof bits);
    for (size_t i = 0; i < COUNT(s->hash); i++)
        sprintf(text + 8 * i, "%08" PRIx32, s->hash[i]);
    return text;
}

const char *sum_of(const char *data, size_t len) {
    struct sum sum = {};

    absorb(&sum, data, len);
    return sum_finish(&sum);
}
