/*
 * old.c - The layouts of 6.1 and 6.2, which we read and remove, but never
 * write.
 *
 *     A file   URL/SUM/0000   its pieces
 *              URL/checksum   that SUM, a space, and the last piece's number
 *     A tree   URL/NAME       each file, where a large one is stored as above
 *              URL.sha256     the output of `sha256sum -z ./NAME...`
 *
 * Other programs store keys with such names too. So a layout counts only if its
 * list is valid, and at least one file or piece that it names exists. Neither
 * list has sizes, so we take those from a listing.
 */
#include "files.h"

#define TREE_SUFFIX ".sha256"
#define FILE_SUFFIX "/checksum"

/* ---- Finding the lists. */

const char *old_place_of(const char *key) {
    const char *suffix =
        ends_with(key, TREE_SUFFIX) ? TREE_SUFFIX : FILE_SUFFIX;
    int len = (int)strlen(key) - (int)strlen(suffix);

    return len > 0 && ends_with(key, suffix) ? format("%.*s", len, key)
                                             : nullptr;
}

const char *old_list_key(const char *place, bool is_tree) {
    return format("%s%s", place, is_tree ? TREE_SUFFIX : FILE_SUFFIX);
}

/* Return true if a text has whole lines, which end with NUL, and all are
 * sums. */
static bool begins_with_sums(struct bytes text) {
    const char *line = text.data, *end = text.data + text.len;

    for (; line + strlen(line) < end; line += strlen(line) + 1)
        if (after(line, HEX64 "  ./") == nullptr)
            return false;
    return line > text.data;
}

bool old_may_begin(const char *key, struct bytes start) {
    bool has_nul = strlen(start.data) < start.len;

    if (ends_with(key, TREE_SUFFIX))
        return begins_with_sums(start);
    return !has_nul && after(start.data, HEX64 " ####") != nullptr;
}

struct old_peeks old_peek(const char *place, bool wants_file) {
    return (struct old_peeks){
        http_peek(format("%s" TREE_SUFFIX, place)),
        wants_file ? http_peek(format("%s" FILE_SUFFIX, place)) : nullptr};
}

static bool may_be_list(struct request *peek) {
    return peek != nullptr && old_may_begin(peek->target, http_text(peek));
}

bool old_may_exist(struct old_peeks peeks) {
    return may_be_list(peeks.tree) || may_be_list(peeks.file);
}

void old_request_more(struct old_peeks peeks) {
    if (may_be_list(peeks.tree))
        http_whole(peeks.tree);
}

/* ---- Reading them. */

/* Return how many pieces a checksum names, or 0 if it is malformed. */
static uint64_t parse_checksum(const char *text) {
    const char *number = after(text, HEX64 " ");
    size_t digits = number != nullptr ? strspn(number, DIGITS) : 0;

    if (digits < 4 || digits > 6)
        return 0;
    if (!equals(number + digits, "") && !equals(number + digits, "\n"))
        return 0;
    return strtoull(number, nullptr, 10) + 1;
}

/* Let a file have so many pieces below its key and its sum. */
static void add_pieces(struct entry *file, uint64_t count, struct table keys) {
    file->key = path_join(file->key, file->sum);
    file->piece_count = count;

    const char *last_key = format("%s/%04" PRIu64, file->key, count - 1);
    const struct key *last = table_find(keys, last_key);
    file->bytes = (count - 1) * PIECE_BYTES + (last ? last->bytes : 0);
}

/* Return how many pieces a file of a tree has by its own checksum, or 0. */
static uint64_t count_by_checksum(const char *key, const char *sum) {
    const char *text = http_text(http_peek(format("%s" FILE_SUFFIX, key))).data;

    return starts_with(text, sum) ? parse_checksum(text) : 0;
}

/* An rm deletes the checksums of a tree's large files first. So without one,
 * the pieces that are left tell us how many there are. */
static struct entry *read_tree_file(const char *place, const char *name,
                                    const char *sum, struct table keys) {
    const char *key = path_join(place, name);
    const struct key *plain = table_find(keys, key);
    struct entry *file =
        NEW(struct entry, name, REGULAR, .sum = sum, .key = key);

    if (plain != nullptr) {
        file->bytes = plain->bytes;
        return file;
    }

    struct table pieces = table_with_prefix(keys, format("%s/%s/", key, sum));
    uint64_t count = 0;
    if (table_find(keys, format("%s" FILE_SUFFIX, key)) != nullptr)
        count = count_by_checksum(key, sum);
    for (size_t i = pieces.count; i > 0 && count == 0; i--) {
        const struct key *piece = pieces.items[i - 1];

        count = parse_checksum(format("%s %s", sum, path_last(piece->name)));
    }
    if (count > 0)
        add_pieces(file, count, keys);
    return file;
}

static struct list read_tree(const char *place, struct bytes sums,
                             struct table keys) {
    struct list tree = {TREE, place, .id = sum_of(sums.data, sums.len)};
    const char *end = sums.data + sums.len;

    for (const char *line = sums.data; line < end; line += strlen(line) + 1) {
        const char *path = after(line, HEX64 "  ./");

        if (path == nullptr || line + strlen(line) == end)
            return (struct list){};

        const char *name = name_encode(path);
        table_add(&tree.entries,
                  read_tree_file(place, name, format("%.64s", line), keys));
        while ((name = path_parent(name))[0] != '\0')
            table_add(&tree.entries,
                      NEW(struct entry, name, .kind = DIRECTORY));
    }
    tree.entries = table_sorted(tree.entries);
    return tree_problem(tree.entries) == nullptr ? tree : (struct list){};
}

static struct list read_file(const char *place, const char *checksum,
                             struct table keys) {
    struct list list = {LARGE_FILE, place, .id = checksum};
    struct entry *file = NEW(struct entry, ".", REGULAR,
                             .sum = format("%.64s", checksum), .key = place);
    uint64_t count = parse_checksum(checksum);

    if (count == 0)
        return (struct list){};
    add_pieces(file, count, keys);
    table_add(&list.entries, file);
    return list;
}

/* Add up the bytes of a list's keys. Return false if none of those exists. */
static bool measure(struct list *list, struct table keys) {
    struct table parts = list_parts(list);
    bool has_part = false;

    FOR_EACH(struct part, part, parts) {
        const struct key *key = table_find(keys, part->name);

        has_part = has_part || key != nullptr;
        list->bytes += key != nullptr ? key->bytes : 0;
    }
    return has_part;
}

/* A tree comes first, since it may have a file that is named "checksum". */
struct list old_receive(const char *place, struct old_peeks peeks,
                        struct request *listing) {
    struct table keys = http_keys(listing);
    struct list tree = {}, file = {};

    if (may_be_list(peeks.tree))
        tree = read_tree(place, http_text(http_whole(peeks.tree)), keys);
    if (measure(&tree, keys))
        return tree;
    if (may_be_list(peeks.file))
        file = read_file(place, http_text(peeks.file).data, keys);
    return measure(&file, keys) ? file : (struct list){};
}

/* ---- Removing them. The list goes last, so that an rm can be repeated. */

void old_delete(const struct list *old) {
    if (old->type == ABSENT)
        return;
    FOR_EACH(struct entry, file, old->entries) {
        bool is_in_pieces = old->type == TREE && file->piece_count > 0;
        const char *key = path_join(old->place, file->name);

        if (is_in_pieces && count_by_checksum(key, file->sum) > 0)
            delete_key(format("%s" FILE_SUFFIX, key));
    }
    delete_keys(list_parts(old));
    delete_key(old_list_key(old->place, old->type == TREE));
}
