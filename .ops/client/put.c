/*
 * put.c - Store a tree or a file. files.h says why these steps are safe.
 */
#include "files.h"

#define ADVICE "choose another URL, or remove it with estoraje-files rm"

/* All that a list names must be stored before it. */
static void store_list(const struct list *list) {
    struct bytes text = list_print(list);

    http_finish();
    http_put(format("%s/", list->place), text, "text/plain");
    http_finish();
    free(text.data);
}

/* Refuse what the store would refuse only halfway. */
static void check_lengths(struct table parts) {
    FOR_EACH(struct part, part, parts)
        if (!key_fits(part->name))
            die("a key has over 1,024 bytes; shorten the URL or the name: %s",
                part->name);
}

static void refuse_foreign_list(const struct place *place) {
    if (place->list.type == FOREIGN)
        die("the key %s/ exists, and is not ours; choose another URL",
            url_show(place->name));
}

/* ---- A tree. */

/* If a folder of builds became a tree, nobody could add or remove a build. But
 * our tree may itself have files such as sub.sha256 and sub/a. If an earlier
 * try has stored those, they look like an old tree, and are no reason to
 * refuse. */
static void refuse_things_below(struct place *place, struct table parts) {
    struct table things = survey(place->name, place_listing(place), false);

    FOR_EACH(struct thing, thing, things) {
        const char *old_key = old_list_key(thing->name, thing->is_tree);

        if (!thing->is_old || table_find(parts, old_key) == nullptr)
            die("%s has a %s already; choose another URL",
                url_show(thing->name), thing->is_tree ? "tree" : "file");
    }
}

/* Return the keys of our small files that exist already. */
static struct table find_taken_keys(struct place *place, struct table parts) {
    struct table taken = {};

    FOR_EACH_KEY(key, place_listing(place)) {
        const struct part *part = table_find(parts, key.name);

        if (part != nullptr && part->file->piece_count == 0)
            table_add(&taken, NEW(struct key, part->name, key.bytes));
    }
    return table_sorted(taken);
}

/* A put of the same tree may be running, and stores its claim before its files.
 * So we list the claims again, now that we have seen those files. */
static void refuse_foreign_keys(const char *name, struct table taken) {
    if (taken.count == 0)
        return;

    struct table keys = http_keys(http_list(format("%s//tree-", name)));
    struct table ours = claims_verify(claims_read(name, keys), taken);
    FOR_EACH(struct key, key, taken)
        if (table_find(ours, key->name) == nullptr)
            die("the key %s exists, and a tree overwrites nothing; choose "
                "another URL",
                url_show(key->name));
}

/* Die unless a tree may be stored. Return the keys that it will overwrite. */
static struct table check_place(struct place *place, const struct list *tree,
                                struct table parts) {
    const struct list *stored = &place->list;
    bool is_same = stored->id != nullptr && equals(stored->id, tree->id);

    if (place->has_plain_key || stored->type == LARGE_FILE ||
        place->old.type == LARGE_FILE)
        die("%s has a file or a key already; " ADVICE, url_show(place->name));
    refuse_foreign_list(place);
    if (stored->problem != nullptr)
        die("the list of %s %s; " ADVICE, url_show(place->name),
            stored->problem);
    if (place->old.type == TREE || (stored->type == TREE && !is_same))
        die("%s has another tree, which is never overwritten; " ADVICE,
            url_show(place->name));
    refuse_things_below(place, parts);

    struct table taken = find_taken_keys(place, parts);
    if (!is_same)
        refuse_foreign_keys(place->name, taken);
    return taken;
}

struct stored_type {
    const char *name;
    struct request *head;
};

/* Ask for the types of the keys that exist, and for which we know no type. This
 * machine may lack the table that an earlier put had. */
static struct table request_types(struct table taken) {
    struct table heads = {};

    FOR_EACH(struct key, key, taken)
        if (equals(type_of(key->name, (struct bytes){"", 0}), ""))
            table_add(&heads,
                      NEW(struct stored_type, key->name, http_head(key->name)));
    http_finish();
    return heads;
}

static void upload_tree(struct table parts, struct table stored_types) {
    FOR_EACH(struct part, part, parts) {
        struct bytes value = local_read_part(part);
        const struct stored_type *stored = table_find(stored_types, part->name);
        const char *type = "";

        if (stored != nullptr)
            type = http_header(stored->head, "Content-Type");
        else if (part->file->piece_count == 0)
            type = type_of(part->name, value);
        progress("storing file", part_index + 1, parts.count);
        http_put(part->name, value, type);
        free(value.data);
    }
}

static void report_tree(const struct list *tree) {
    size_t file_count = 0;

    FOR_EACH(struct entry, entry, tree->entries)
        file_count += entry_is_file(entry) ? 1 : 0;
    progress_clear();
    printf("stored %zu files below %s/\n", file_count, url_show(tree->place));
    if (tree_resolve(tree->entries, "index.html") != nullptr)
        printf("open %s/index.html\n", url_show(tree->place));
}

void put_tree(const char *path, const char *name) {
    proxy_probe();

    struct list tree = local_scan_tree(path, name);
    struct table parts = list_parts(&tree);
    struct bytes text = list_print(&tree);

    if (text.len > VALUE_MAX)
        die("the list of the tree has over 16 MiB; pack the tree with tar");

    struct list parsed = list_parse(name, text);
    if (parsed.problem != nullptr)
        die("the list of %s %s", path, parsed.problem);
    tree.id = parsed.id;
    check_lengths(parts);
    check_slashes();

    lock_for_put(name, tree.id, true);
    struct place *place = place_request(name);
    place_listing(place);
    place_receive_for_writing(place);
    struct table stored_types = request_types(check_place(place, &tree, parts));

    /* No file may be stored without a claim that names it. */
    http_finish();
    http_put(claim_key(&tree), text, "text/plain");
    http_barrier();
    free(text.data);
    upload_tree(parts, stored_types);
    store_list(&tree);
    sweep(place, &tree);
    report_tree(&tree);
}

/* ---- A file. */

static struct place *inspect_for_file(const char *name) {
    struct place *place = place_request(name);

    place_receive_for_writing(place);
    if (place_has_tree(place))
        die("%s has a tree; " ADVICE, url_show(name));
    return place;
}

/* Where nothing else is, a small file needs no lock, since it deletes
 * nothing. */
static uint64_t put_small_file(const char *path, const char *name) {
    struct bytes value = local_read_small_file(path);
    struct place *place = inspect_for_file(name);

    if (!place_is_plain(place) || place->own_keys.count > 0) {
        check_slashes();
        lock_for_put(name, "small", false);
        place = inspect_for_file(name);
    }
    http_put(name, value, type_of(path, value));
    http_finish();
    free(value.data);
    old_delete(&place->old);
    if (list_is_ours(&place->list))
        delete_key(format("%s/", name));
    sweep(place, &(struct list){});
    return value.len;
}

/* Upload all pieces, and return the sum of what we have sent. */
static const char *upload_pieces(struct table parts) {
    struct sum sum = {};

    FOR_EACH(struct part, part, parts) {
        struct bytes piece = local_read_part(part);

        progress("storing piece", part_index + 1, parts.count);
        sum_add(&sum, piece);
        http_put(part->name, piece, "");
    }
    http_finish();
    return sum_finish(&sum);
}

/* Return the version that stays beside a new one. That is the stored version,
 * unless it is the same as the new one, or a restore has left it incomplete. */
static struct entry choose_previous(const struct place *place,
                                    const struct entry *file) {
    const struct entry *stored = table_at(place->list.entries, 0);

    if (stored == nullptr || equals(stored->key, file->key))
        return place->list.previous;

    struct table parts = entry_parts(stored);
    struct table keys = table_sorted(place->own_keys);
    FOR_EACH(struct part, part, parts)
        if (table_find(keys, part->name) == nullptr)
            return place->list.previous;
    return *stored;
}

static uint64_t put_large_file(const char *path, const char *name) {
    struct entry *file = local_scan_large_file(path, name);
    struct list list = {LARGE_FILE, name, .bytes = file->bytes};
    struct table parts = entry_parts(file);

    check_lengths(parts);
    check_slashes();
    lock_for_put(name, strrchr(file->key, '-') + 1, false);
    struct place *place = inspect_for_file(name);
    refuse_foreign_list(place);

    list.previous = choose_previous(place, file);
    file->sum = upload_pieces(parts);
    table_add(&list.entries, file);

    bool has_plain_key = http_exists(http_head(name));
    store_list(&list);
    if (has_plain_key)
        delete_key(name);
    old_delete(&place->old);
    sweep(place, &list);
    return file->bytes;
}

void put_file(const char *path, uint64_t bytes, const char *name) {
    if (count_pieces(bytes) == 0)
        bytes = put_small_file(path, name);
    else
        bytes = put_large_file(path, name);
    progress_clear();
    printf("stored %" PRIu64 " bytes at %s\n", bytes, url_show(name));
}
