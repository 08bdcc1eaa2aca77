/* Clocks, random numbers, files and text. Nothing here depends on cmocka, so
 * any thread may call these functions. */

#ifndef TEST_UTIL_H
#define TEST_UTIL_H

#include <ctype.h>
#include <errno.h>
#include <fcntl.h>
#include <stdarg.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <strings.h>
#include <sys/stat.h>
#include <time.h>
#include <unistd.h>

enum {
    TIMEOUT_MS = 30000,   /* The default deadline for any single wait. */
    POLL_INTERVAL_MS = 2, /* The time between two checks of a condition. */
    MAX_PATH = 512,       /* The longest path inside the sandbox. */
    READ_BYTES = 65536    /* How much to read from a file or socket at once. */
};

/* Return the time in milliseconds on the monotonic clock. */
static inline long now_ms(void) {
    struct timespec now;

    clock_gettime(CLOCK_MONOTONIC, &now);
    return (long)now.tv_sec * 1000 + now.tv_nsec / 1000000;
}

static inline void sleep_ms(long ms) {
    struct timespec duration = {.tv_sec = ms / 1000,
                                .tv_nsec = ms % 1000 * 1000000};

    nanosleep(&duration, NULL);
}

/* Advance a xorshift64 generator and return its new state. The state must not
 * be 0. */
static inline uint64_t random_next(uint64_t *state) {
    *state ^= *state << 13;
    *state ^= *state >> 7;
    *state ^= *state << 17;
    return *state;
}

static inline void *realloc_or_abort(void *memory, size_t size) {
    memory = realloc(memory, size);
    if (memory == NULL)
        abort();
    return memory;
}

/* Replace `*string`, which is NULL or on the heap, with a NUL-terminated copy
 * of `len` bytes. */
static inline void string_assign(char **string, const char *bytes, size_t len) {
    *string = realloc_or_abort(*string, len + 1);
    if (len > 0)
        memcpy(*string, bytes, len);
    (*string)[len] = '\0';
}

/* Return the contents of a file followed by a NUL, or NULL if the file cannot
 * be opened. The caller frees the result. */
static inline char *file_read(const char *path, size_t *len) {
    FILE *file = fopen(path, "rb");
    char *contents = NULL;
    size_t bytes_read;

    *len = 0;
    if (file == NULL)
        return NULL;
    do {
        contents = realloc_or_abort(contents, *len + READ_BYTES + 1);
        bytes_read = fread(contents + *len, 1, READ_BYTES, file);
        *len += bytes_read;
    } while (bytes_read > 0);
    fclose(file);
    contents[*len] = '\0';
    return contents;
}

/* Create or replace a file. Return false on any error. */
static inline bool file_write(const char *path, const void *bytes, size_t len) {
    FILE *file = fopen(path, "wb");

    if (file == NULL)
        return false;
    size_t written = fwrite(bytes, 1, len, file);
    bool is_closed = fclose(file) == 0;
    return written == len && is_closed;
}

/* Return the size of a file in bytes, or -1 if it does not exist. */
static inline long file_size(const char *path) {
    struct stat info;

    if (stat(path, &info) < 0)
        return -1;
    return (long)info.st_size;
}

/* Return how often `word` occurs in `text`. */
static inline size_t text_count(const char *text, const char *word) {
    size_t count = 0;

    for (const char *p = strstr(text, word); p != NULL; p = strstr(p + 1, word))
        count++;
    return count;
}

/* Return how many lines of `text` are equal to `line`, which has no newline. */
static inline size_t text_count_lines(const char *text, const char *line) {
    size_t len = strlen(line);
    size_t count = 0;

    for (const char *end = strchr(text, '\n'); end != NULL;
         end = strchr(text, '\n')) {
        if ((size_t)(end - text) == len && memcmp(text, line, len) == 0)
            count++;
        text = end + 1;
    }
    return count;
}

/* Return true if `text` is exactly one non-empty line and its newline. */
static inline bool text_is_one_line(const char *text) {
    const char *newline = strchr(text, '\n');

    return newline != NULL && newline != text && newline[1] == '\0';
}

/* Return the number that follows `label` in `text`, or -1 if `text` is NULL or
 * lacks the label. Quotes, colons and spaces before the number are skipped, so
 * this works for both JSON fields and metrics. */
static inline double number_after(const char *text, const char *label) {
    if (text == NULL)
        return -1;
    const char *p = strstr(text, label);
    if (p == NULL)
        return -1;
    p += strlen(label);
    p += strspn(p, "\": ");
    return strtod(p, NULL);
}

/* Return where a sanitizer's report begins in `text`, or NULL if it has
 * none. */
static inline const char *sanitizer_report(const char *text) {
    const char *report = strstr(text, "Sanitizer");

    return report != NULL ? report : strstr(text, "runtime error:");
}

#endif
