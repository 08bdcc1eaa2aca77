/*
 * list.c - The grammar of keys and lists, which files.h shows.
 */
#include "files.h"

#define VERSION_SHAPE "/file-" HEX16

static const char *const KINDS[] = {[DIRECTORY] = "directory",
                                    [REGULAR] = "file",
                                    [PROGRAM] = "program",
                                    [LINK] = "link",
                                    [COPY] = "copy"};

/* ---- Keys. A place ends at the last // of its keys. */

size_t key_place_len(const char *key) {
    size_t len = 0;

    for (const char *at = key; (at = strstr(at, "//")) != nullptr; at++)
        len = (size_t)(at - key);
    return len;
}

static bool is_piece_number(const char *text) {
    return text != nullptr && strlen(text) >= 4 && consists_of(text, DIGITS);
}

enum role key_role(const char *key) {
    const char *end = key + key_place_len(key);
    const char *lock_name = after(end, "//lock-");

    if (end == key)
        return ORDINARY;
    if (lock_name && strchr(lock_name, '-') && !strchr(lock_name, '/'))
        return LOCK;

    /* The claims of 6.3 end with a random number. */
    if (has_shape(end, "//tree-" HEX32) ||
        has_shape(end, "//tree-" HEX32 "-" HEX16))
        return CLAIM;
    if (has_shape(end, "/" VERSION_SHAPE))
        return VERSION;
    if (is_piece_number(after(end, "//sum-" HEX64 "/")))
        return TREE_PIECE;
    if (is_piece_number(after(end, "/" VERSION_SHAPE "/")))
        return FILE_PIECE;
    return ORDINARY;
}

bool key_is_our_lock(const char *key) {
    const char *name = after(key + key_place_len(key), "//lock-");

    return name != nullptr &&
           (has_shape(name, "rm-" HEX16) || has_shape(name, "small-" HEX16) ||
            has_shape(name, HEX16 "-" HEX16) ||
            has_shape(name, HEX32 "-" HEX16));
}

/* ---- The keys that a list needs. */

const char *claim_key(const struct list *tree) {
    return format("%s//tree-%s", tree->place, tree->id);
}

bool entry_is_file(const struct entry *entry) {
    return entry->kind == REGULAR || entry->kind == PROGRAM;
}

uint64_t count_pieces(uint64_t bytes) {
    return bytes <= PIECE_BYTES ? 0 : (bytes + PIECE_BYTES - 1) / PIECE_BYTES;
}

struct table entry_parts(const struct entry *file) {
    struct table parts = {};

    if (entry_is_file(file) && file->piece_count == 0)
        table_add(&parts, NEW(struct part, file->key, file->bytes, 0, file));
    for (uint64_t number = 0; number < file->piece_count; number++) {
        const char *key = format("%s/%04" PRIu64, file->key, number);
        uint64_t rest = file->bytes - number * PIECE_BYTES;
        uint64_t bytes = rest < PIECE_BYTES ? rest : PIECE_BYTES;

        table_add(&parts, NEW(struct part, key, bytes, number, file));
    }
    return parts;
}

struct table list_parts(const struct list *list) {
    struct table all = {};

    FOR_EACH(struct entry, entry, list->entries) {
        struct table parts = entry_parts(entry);

        FOR_EACH(struct part, part, parts)
            table_add(&all, part);
    }
    FOR_EACH(struct entry, copy, list->copies) {
        const struct entry *file = table_find(list->entries, copy->target);
        const char *key = path_join(list->place, copy->name);

        table_add(&all, NEW(struct part, key, file->bytes, 0, file));
    }
    return table_sorted(all);
}

const struct entry *list_find_version(const struct list *list,
                                      const char *key) {
    const struct entry *file = table_at(list->entries, 0);

    if (list->type != LARGE_FILE || file == nullptr)
        return nullptr;
    if (equals(file->key, key))
        return file;
    if (list->previous.key != nullptr && equals(list->previous.key, key))
        return &list->previous;
    return nullptr;
}

/* ---- Parsing. Each of these returns false if its words are malformed. */

static bool parse_bytes_and_sum(struct entry *file, const char *bytes,
                                const char *sum) {
    if (sum == nullptr || !consists_of(bytes, DIGITS) || !has_shape(sum, HEX64))
        return false;
    file->bytes = strtoull(bytes, nullptr, 10);
    file->piece_count = count_pieces(file->bytes);
    file->sum = sum;
    return file->bytes <= PIECES_MAX * PIECE_BYTES;
}

/* Parse the rest of "file NAME BYTES SUM [PIECES]". */
static bool parse_file(struct entry *file, const struct list *list,
                       struct table words) {
    const char *pieces = table_at(words, 4);

    if (!parse_bytes_and_sum(file, table_at(words, 2), table_at(words, 3)))
        return false;
    file->key = path_join(list->place, pieces != nullptr ? pieces : file->name);
    if (file->piece_count == 0)
        return words.count == 4 && list->type == TREE;
    if (words.count != 5)
        return false;
    if (list->type == TREE)
        return equals(pieces, format("/sum-%s", file->sum));
    return has_shape(pieces, VERSION_SHAPE) && equals(file->name, ".") &&
           list->entries.count == 0;
}

static bool parse_previous(struct list *list, const char *word) {
    struct table fields = split(word, ',');

    list->previous.name = ".";
    list->previous.kind = REGULAR;
    if (fields.count == 2)
        return parse_bytes_and_sum(&list->previous, fields.items[0],
                                   fields.items[1]);
    list->previous.key = path_join(list->place, word);
    return has_shape(word, VERSION_SHAPE);
}

static bool parse_entry(struct list *list, struct table words) {
    const char *name = table_at(words, 1), *target = table_at(words, 2);
    size_t kind = 0;

    if (name == nullptr)
        return false;
    if (list->type == LARGE_FILE && equals(words.items[0], "previous"))
        return words.count == 2 && parse_previous(list, name);
    while (kind < COUNT(KINDS) && !equals(words.items[0], KINDS[kind]))
        kind++;

    struct entry *e =
        NEW(struct entry, name, (enum kind)kind, .target = target);
    bool is_valid = false;
    if (entry_is_file(e))
        is_valid = parse_file(e, list, words);
    else if (list->type == TREE && kind < COUNT(KINDS))
        is_valid = words.count == (kind == DIRECTORY ? 2 : 3);
    table_add(kind == COPY ? &list->copies : &list->entries, e);
    return is_valid;
}

/* Parse the rest of "estoraje TYPE 1 BYTES TIME". No time has 12 digits. */
static bool parse_heading(struct list *list, struct table words) {
    const char *bytes = table_at(words, 3), *time = table_at(words, 4);

    if (words.count != 5 || !consists_of(bytes, DIGITS) ||
        !consists_of(time, DIGITS ".") || strcspn(time, ".") > 11)
        return false;
    list->bytes = strtoull(bytes, nullptr, 10);
    list->time = strtod(time, nullptr);
    return true;
}

/* Return why the entries and the copies do not fit together, or null. */
static const char *entries_problem(const struct list *list) {
    uint64_t piece_count = 0;

    FOR_EACH(struct entry, entry, list->entries)
        piece_count += entry->piece_count;
    if (list->entries.count == 0 || piece_count > PIECES_MAX)
        return "has no entry, or too many pieces";
    if (list->type == LARGE_FILE)
        return nullptr;

    const char *problem = tree_problem(list->entries);
    FOR_EACH(struct entry, copy, list->copies) {
        const struct entry *file = table_find(list->entries, copy->target);

        if (!is_inner_name(copy->name) || file == nullptr ||
            !entry_is_file(file) || file->piece_count > 0)
            return format("has the malformed copy %s", copy->name);
    }
    return problem;
}

/* Parse all lines. Return what is wrong with them, or null. */
static const char *parse_lines(struct list *list, struct bytes text) {
    struct table lines = split(text.data, '\n');

    if (!parse_heading(list, split(lines.items[0], ' ')))
        return "is malformed in line 1";
    if (strlen(text.data) != text.len || !ends_with(text.data, "\nend\n"))
        return "is cut off";
    for (size_t i = 1; i < lines.count - 2; i++)
        if (!parse_entry(list, split(lines.items[i], ' ')))
            return format("is malformed in line %zu", i + 1);
    return entries_problem(list);
}

/* Return the number of a list's format, or 0 if a text begins no list. */
static unsigned long format_number(const char *text) {
    char *end;

    if (!after(text, "estoraje tree #") && !after(text, "estoraje file #"))
        return 0;

    unsigned long number = strtoul(text + strlen("estoraje tree "), &end, 10);
    return *end == ' ' || *end == '\n' || *end == '\0' ? number : 0;
}

bool list_may_begin(const char *text) {
    return format_number(text) != 0;
}

bool list_is_ours(const struct list *list) {
    return list->type == TREE || list->type == LARGE_FILE;
}

struct list list_parse(const char *place, struct bytes text) {
    struct list list = {.type = FOREIGN, .place = place};

    if (!list_may_begin(text.data))
        return list;
    list.type = starts_with(text.data, "estoraje tree") ? TREE : LARGE_FILE;
    list.is_later = format_number(text.data) > 1;
    list.problem = list.is_later ? LATER : parse_lines(&list, text);
    if (list.problem != nullptr) {
        list.entries = list.copies = (struct table){};
        return list;
    }

    const char *rest = strchr(text.data, '\n') + 1;
    list.id = format("%.32s", sum_of(rest, strlen(rest)));
    return list;
}

/* ---- Printing. */

static void print_entry(FILE *out, const struct list *list,
                        const struct entry *e) {
    fprintf(out, "%s %s", KINDS[e->kind], e->name);
    if (entry_is_file(e))
        fprintf(out, " %" PRIu64 " %s", e->bytes, e->sum);
    if (e->kind == LINK || e->kind == COPY)
        fprintf(out, " %s", e->target);
    if (e->piece_count > 0)
        fprintf(out, " %s", e->key + strlen(list->place) + strlen("/"));
    fputc('\n', out);
}

struct bytes list_print(const struct list *list) {
    const struct entry *previous = &list->previous;
    struct timespec now = moment_now().real;
    struct bytes text = {};
    FILE *out = check_memory(open_memstream(&text.data, &text.len));

    fprintf(out, "estoraje %s 1 %" PRIu64 " %jd.%06ld\n",
            list->type == TREE ? "tree" : "file", list->bytes,
            (intmax_t)now.tv_sec, now.tv_nsec / 1000);
    FOR_EACH(struct entry, entry, list->entries)
        print_entry(out, list, entry);
    FOR_EACH(struct entry, copy, list->copies)
        print_entry(out, list, copy);
    if (previous->key != nullptr && previous->sum != nullptr)
        fprintf(out, "previous %s\nprevious %" PRIu64 ",%s\n",
                previous->key + strlen(list->place) + strlen("/"),
                previous->bytes, previous->sum);
    fputs("end\n", out);
    file_close(out, "a list");
    return text;
}
