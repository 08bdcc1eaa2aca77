/*
 * survey.c - Find the trees and large files among many keys.
 *
 * A store may have millions of keys, and other programs may have many that look
 * like lists. So we keep only the places that may be ours, peek at their lists,
 * and then inspect the rest of them, a few at a time.
 */
#include "files.h"

constexpr size_t PLACES_AT_ONCE = 100;

/* No list of any layout is shorter than "estoraje tree 1". */
constexpr uint64_t LIST_BYTES_MIN = 15;

/* ---- The places that may be ours. */

struct candidate {
    const char *name;
    const char *list_key; /* It is null if the place has a claim or a piece. */
    struct request *peek;
};

/* Add the place of a claim or a piece, unless it is the last one that we
 * have. */
static void add_owner(struct table *candidates, const char *key) {
    const struct candidate *last = table_at(*candidates, candidates->count - 1);
    size_t len = key_place_len(key);

    if (last != nullptr && last->list_key == nullptr &&
        strlen(last->name) == len && starts_with(key, last->name))
        return;
    table_add(candidates,
              NEW(struct candidate, .name = format("%.*s", (int)len, key)));
}

static struct table find_candidates(struct request *listing) {
    struct table candidates = {};

    FOR_EACH_KEY(key, listing) {
        enum role role = key_role(key.name);

        if (role != ORDINARY && role != LOCK)
            add_owner(&candidates, key.name);
        if (role != ORDINARY || key.bytes < LIST_BYTES_MIN)
            continue;

        const char *name = ends_with(key.name, "/") ? path_parent(key.name)
                                                    : old_place_of(key.name);
        if (name != nullptr && name[0] != '\0')
            table_add(&candidates, NEW(struct candidate, name,
                                       .list_key = format("%s", key.name)));
    }
    return candidates;
}

static bool may_be_ours(const struct candidate *c) {
    if (c->peek == nullptr)
        return true;

    struct bytes start = http_text(c->peek);
    return ends_with(c->list_key, "/") ? list_may_begin(start.data)
                                       : old_may_begin(c->list_key, start);
}

/* Return an empty thing for each candidate that passes a peek at its list. */
static struct table peek_at(struct table candidates) {
    bool *has_passed = allocate(candidates.count * sizeof(bool));
    struct table things = {};

    for (size_t first = 0; first < candidates.count; first += BATCH_REQUESTS) {
        struct table some = table_range(candidates, first, BATCH_REQUESTS);
        struct http_mark mark = http_mark();

        FOR_EACH(struct candidate, c, some)
            c->peek = c->list_key != nullptr ? http_peek(c->list_key) : nullptr;
        FOR_EACH(struct candidate, c, some)
            has_passed[first + c_index] = may_be_ours(c);
        http_forget(mark);
    }
    FOR_EACH(struct candidate, c, candidates)
        if (has_passed[c_index])
            table_add(&things, NEW(struct thing, .name = c->name));
    return things;
}

/* ---- Describing a place. */

static bool has_all_parts(const struct list *list, struct request *listing) {
    struct table parts = list_parts(list);
    size_t count = 0;

    FOR_EACH_KEY(key, listing) {
        const struct part *part = table_find(parts, key.name);

        count += part != nullptr && part->bytes == key.bytes ? 1 : 0;
    }
    return list->problem == nullptr && count == parts.count;
}

static void describe_list(struct thing *thing, struct place *place,
                          const struct list *list) {
    thing->is_old = list == &place->old;
    thing->is_later = list->is_later;
    thing->is_tree = list->type == TREE;
    thing->is_complete = has_all_parts(list, place_listing(place));
    thing->bytes = list->bytes;
    thing->time = list->time;
    thing->is_damaged = list->problem != nullptr && !list->is_later;

    /* An old list has no time of its own, and a damaged one may have lost
     * it. */
    struct request *peek = place->list_peek;
    if (thing->is_old)
        peek = thing->is_tree ? place->old_peeks.tree : place->old_peeks.file;
    if (list->time == 0)
        thing->time = http_write_time(peek);
}

/* Describe what a put or an rm has left without a list. */
static void describe_remains(struct thing *thing, const struct place *place) {
    const char *last_key = nullptr;

    FOR_EACH(struct key, key, place->own_keys) {
        enum role role = key_role(key->name);

        if (role == LOCK)
            continue;
        last_key = key->name;
        thing->bytes +=
            role == TREE_PIECE || role == FILE_PIECE ? key->bytes : 0;
        thing->is_tree = thing->is_tree || role == CLAIM || role == TREE_PIECE;
    }
    thing->exists = last_key != nullptr;
    if (!thing->exists)
        return;
    thing->time = http_write_time(http_head(last_key));
    if (key_role(last_key) != CLAIM)
        return;

    struct list claim = list_receive(place->name, http_peek(last_key));
    if (claim.id != nullptr)
        thing->bytes = claim.bytes;
}

static void describe(struct thing *thing, struct place *place) {
    place_receive(place);
    thing->exists = true;
    if (list_is_ours(&place->list))
        describe_list(thing, place, &place->list);
    else if (list_is_ours(&place->old))
        describe_list(thing, place, &place->old);
    else
        describe_remains(thing, place);

    thing->is_hidden = thing->is_tree && place->has_plain_key;

    /* A small file is whole, whatever is left below its key. */
    if (!thing->is_tree && place->has_plain_key) {
        const char *length = http_header(place->plain, "Content-Length");

        thing->bytes = strtoull(length, nullptr, 10);
        thing->time = http_write_time(place->plain);
        thing->is_complete = true;
    }
    FOR_EACH(struct key, key, place->own_keys)
        if (lock_is_for_put(key))
            thing->is_being_put = true;
}

static void describe_some(struct table things) {
    struct http_mark mark = http_mark();
    struct table places = {};

    FOR_EACH(struct thing, thing, things)
        table_add(&places, place_request(thing->name));
    FOR_EACH(struct place, place, places)
        place_request_more(place);
    FOR_EACH(struct thing, thing, things) {
        struct http_mark inner_mark = http_mark();

        describe(thing, table_at(places, thing_index));
        http_forget(inner_mark);
    }
    http_forget(mark);
}

/* An old layout inside a tree is a large file of that tree, or just its
 * files. */
static bool is_part_of_a_tree(const struct thing *thing, struct table things) {
    for (char *at = path_parent(thing->name); thing->is_old && *at != '\0';
         at = path_parent(at)) {
        const struct thing *outer = table_find(things, at);

        if (outer != nullptr && outer->exists && outer->is_tree)
            return true;
    }
    return false;
}

struct table survey(const char *folder, struct request *listing,
                    bool includes_folder) {
    struct table found = peek_at(find_candidates(listing));
    struct table things = {}, result = {};

    FOR_EACH(struct thing, thing, found)
        if (strlen(thing->name) > strlen(folder))
            table_add(&things, thing);
    if (includes_folder && folder[0] != '\0')
        table_add(&things, NEW(struct thing, .name = folder));
    things = table_sorted(things);
    for (size_t first = 0; first < things.count; first += PLACES_AT_ONCE)
        describe_some(table_range(things, first, PLACES_AT_ONCE));
    FOR_EACH(struct thing, thing, things)
        if (thing->exists && !is_part_of_a_tree(thing, things))
            table_add(&result, thing);
    return result;
}
