/*
 * export.c - The file that /_export sends, and /_import takes.
 *
 *     estoraje export 1
 *     e3059c2a 00000050 0006640955290221-cd06959ee4f39b20 00000000 x text/plain
 *     hello
 *     end of the export: 1 keys, sum e3059c2a
 *
 * A record has its checksum, its size, its version, its expiry, its key and its
 * type, and then its value. Chapter 16 of estoraje.c describes the import.
 */
#include "client.h"

#include <ctype.h>
#include <strings.h>

#define FIRST_LINE "estoraje export 1\n"
#define LAST_WORDS "end of the export: "
#define LAST_LINE  LAST_WORDS "%" PRIu64 " keys, sum %08" PRIx32 "\n"
#define NUMBERS    HEX8 " " HEX8 " " HEX16 "-" HEX16 " " HEX8 " "

constexpr size_t LINE_BYTES_MAX = 2048;
constexpr size_t TYPE_MAX = 255;

/* ---- One record. */

static uint32_t checksum_of(struct bytes record) {
    size_t skipped = strlen(HEX8 " ");

    return (uint32_t)ring_hash(0, record.data + skipped, record.len - skipped);
}

/* Return true if a PUT could have stored a record. An import takes no other. */
static bool is_importable(const char *key, const char *type) {
    char stored[3 * LINE_BYTES_MAX];
    size_t len = strlen(type);
    bool has_blank_end = len > 0 && (isblank((unsigned char)type[0]) ||
                                     isblank((unsigned char)type[len - 1]));

    for (size_t i = 0; i < len; i++)
        if (iscntrl((unsigned char)type[i]) && type[i] != '\t')
            return false;
    if (!equals(name_as_stored(stored, key), key) || is_reserved(key))
        return false;
    return strlen(key) <= KEY_MAX && len <= TYPE_MAX && !has_blank_end &&
           strcasecmp(type, "application/x-www-form-urlencoded") != 0 &&
           strncasecmp(type, "multipart/form-data", 19) != 0;
}

/* Parse the line of `len` bytes with which the text of a record begins. Return
 * false if it begins none. The result is valid until the next call. */
static bool parse_line(struct record *r, char *text, size_t len,
                       enum scope scope) {
    static char key[3 * LINE_BYTES_MAX], words[LINE_BYTES_MAX];
    const char *rest = after(text, NUMBERS);

    if (rest == nullptr || strlen(text) != len || text[len - 1] != '\n')
        return false;
    snprintf(words, sizeof words, "%.*s", (int)strlen(rest) - 1, rest);

    char *type = strchr(words, ' ');
    size_t bytes = strtoul(text + strlen(HEX8), nullptr, 16);
    uint64_t time = strtoull(text + strlen(HEX8 " " HEX8), nullptr, 16);
    if (type == nullptr || time == 0)
        return false;
    if (bytes <= len || bytes - len - strlen("\n") > VALUE_MAX)
        return false;
    *type++ = '\0';
    *r = (struct record){
        .key = name_canonical(key, words),
        .type = type,
        .text = {text, bytes},
        .value = {text + len, bytes - len - strlen("\n")},
        .checksum = (uint32_t)strtoul(text, nullptr, 16),
        .expiry = (uint32_t)strtoul(rest - strlen(HEX8 " "), nullptr, 16)};
    return scope == ALL_RECORDS || is_importable(words, type);
}

/* ---- Reading a file. */

/* Read a line as a string, and return its size. A long line comes in parts. */
static size_t read_line(FILE *file, char *text) {
    size_t len = 0;
    int byte = 0;

    while (byte != '\n' && len < LINE_BYTES_MAX) {
        byte = getc_unlocked(file);
        if (byte == EOF)
            break;
        text[len++] = (char)byte;
    }
    text[len] = '\0';
    return len;
}

/* Find the place to go on, after we have read a damaged record.
 *
 * If it is the size that is wrong, we may have read intact records as a part of
 * the value, so we go back and search that. But a value may itself be an
 * export, whose records would pass for real ones. So we do not go back if a
 * record or the last line comes next, or if the file is just cut off. */
static void resume(FILE *file, const char *path, off_t value_offset) {
    char line[LINE_BYTES_MAX + 1];
    off_t end_offset = ftello(file);
    bool is_at_end = read_line(file, line) == 0;
    bool is_in_step = after(line, NUMBERS) || starts_with(line, LAST_WORDS);
    bool is_cut_off = is_at_end && export_count_keys(path) < 0;

    off_t offset = is_in_step || is_cut_off ? end_offset : value_offset;
    require(fseeko(file, offset, SEEK_SET) == 0, "read", path);
}

struct export export_scan(const char *path, enum scope scope,
                          void (*visit)(const struct record *, void *),
                          void *argument) {
    static char text[LINE_BYTES_MAX + VALUE_MAX + 1];
    char last_line[LINE_BYTES_MAX];
    FILE *file = file_open(path, "r");
    uint64_t offset = read_line(file, text), skipped_bytes = 0;
    struct export export = {equals(text, FIRST_LINE) ? DAMAGED : NO_EXPORT, 0,
                            0};
    bool has_ended = false;

    for (size_t len;
         export.state != NO_EXPORT && (len = read_line(file, text));) {
        struct record r;

        process_check_signal();
        if (!parse_line(&r, text, len, scope)) {
            sprintf(last_line, LAST_LINE, export.count, export.sum);
            has_ended = equals(text, last_line);
            skipped_bytes += len;
            offset += len;
            continue;
        }

        size_t rest = r.text.len - len;
        has_ended = false;
        if (fread(text + len, 1, rest, file) < rest ||
            checksum_of(r.text) != r.checksum) {
            resume(file, path, (off_t)(offset + len));
            skipped_bytes += len;
            offset = (uint64_t)ftello(file);
            continue;
        }
        r.offset = offset;
        offset += r.text.len;
        export.count++;
        export.sum += r.checksum;
        if (visit != nullptr)
            visit(&r, argument);
    }
    require(!ferror(file), "read", path);
    fclose(file);
    if (has_ended && skipped_bytes == strlen(last_line))
        export.state = INTACT;
    return export;
}

int64_t export_count_keys(const char *path) {
    char tail[100] = "", digits[20];
    FILE *file = fopen(path, "r");
    int end = 0;

    if (file == nullptr)
        return -1;
    fseeko(file, 1 - (off_t)sizeof tail, SEEK_END); /* It may be shorter. */
    size_t len = fread(tail, 1, sizeof tail - 1, file);
    fclose(file);

    size_t start = len > 0 ? len - 1 : 0;
    while (start > 0 && tail[start - 1] != '\n')
        start--;
    sscanf(tail + start, LAST_WORDS "%18[0-9] keys, sum %n", digits, &end);
    bool is_last_line = end > 0 && has_shape(tail + start + end, HEX8 "\n");
    return is_last_line ? strtoll(digits, nullptr, 10) : -1;
}

/* ---- Writing a file. */

struct export export_begin(FILE *out) {
    fputs(FIRST_LINE, out);
    return (struct export){.state = INTACT};
}

bool export_add(struct export *export, FILE *out, struct bytes record,
                uint32_t checksum) {
    if (record.len <= strlen(NUMBERS) || checksum_of(record) != checksum)
        return false;
    fwrite(record.data, 1, record.len, out);
    export->count++;
    export->sum += checksum;
    return true;
}

void export_end(const struct export *export, FILE *out) {
    fprintf(out, LAST_LINE, export->count, export->sum);
}
