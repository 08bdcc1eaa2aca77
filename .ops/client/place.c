/*
 * place.c - What is stored at a place, and above it.
 */
#include "files.h"

/* ---- One place. */

struct list list_receive(const char *place, struct request *peek) {
    struct request *get =
        list_may_begin(http_text(peek).data) ? http_whole(peek) : peek;

    if (!http_exists(get))
        return (struct list){ABSENT, .place = place};
    return list_parse(place, http_text(get));
}

struct place *place_request(const char *name) {
    struct place *place = NEW(struct place, .name = name);

    place->plain = http_head(name);
    place->list_peek = http_peek(format("%s/", name));
    place->own_listing = http_list(format("%s//", name));
    place->old_peeks = old_peek(name, true);
    return place;
}

struct request *place_listing(struct place *place) {
    if (place->listing == nullptr)
        place->listing = http_list(format("%s/", place->name));
    return place->listing;
}

void place_request_more(struct place *place) {
    if (list_may_begin(http_text(place->list_peek).data))
        http_whole(place->list_peek);
    else if (old_may_exist(place->old_peeks))
        old_request_more(place->old_peeks);
    else
        return;
    place_listing(place);
}

/* A restore can bring a claim back to where a large file is by now. */
static bool has_new_tree(const struct place *place) {
    return place->list.type == TREE ||
           (place->has_claim && place->list.type != LARGE_FILE);
}

bool place_has_tree(const struct place *place) {
    return has_new_tree(place) || place->old.type == TREE;
}

bool place_is_plain(const struct place *place) {
    FOR_EACH(struct key, key, place->own_keys)
        if (key_role(key->name) != LOCK)
            return false;
    return !list_is_ours(&place->list) && !list_is_ours(&place->old);
}

/* A folder may have millions of keys, but its place has few locks. */
bool has_keys_below(const char *name) {
    struct table keys = http_keys(http_list_some(format("%s/", name), 100));

    FOR_EACH(struct key, key, keys)
        if (key_role(key->name) != LOCK)
            return true;
    return false;
}

void refuse_folder(const char *name) {
    if (has_keys_below(name))
        die("%s is a folder, and not one tree or file; estoraje-files ls shows "
            "any trees in it",
            url_show(name));
}

void place_receive(struct place *place) {
    FOR_EACH_KEY(key, place->own_listing) {
        enum role role = key_role(key.name);

        if (role == ORDINARY || key_place_len(key.name) != strlen(place->name))
            continue;
        table_add(&place->own_keys,
                  NEW(struct key, format("%s", key.name), key.bytes));
        place->has_claim = place->has_claim || role == CLAIM;
    }

    /* An endpoint such as /_health answers too, but without an ETag. */
    place->has_plain_key = !equals(http_header(place->plain, "ETag"), "");
    place->list = list_receive(place->name, place->list_peek);

    /* Beside a tree of today, whatever looks like an old list is a user's. */
    if (!has_new_tree(place) && old_may_exist(place->old_peeks))
        place->old =
            old_receive(place->name, place->old_peeks, place_listing(place));
}

/* ---- The trees above a place. */

struct outer {
    const char *name;
    struct request *list_peek, *claims;
    struct old_peeks old_peeks;
};

/* A reader may be allowed to read its key, but nothing above it. */
static struct outer *outer_request(const char *name, bool is_writer) {
    struct outer *outer =
        NEW(struct outer, name, http_peek(format("%s/", name)),
            .old_peeks = old_peek(name, false));

    if (is_writer)
        outer->claims = http_list(format("%s//tree-", name));
    outer->list_peek->is_optional = !is_writer;
    outer->old_peeks.tree->is_optional = !is_writer;
    return outer;
}

/* Return the tree of today that an outer place has, if any. */
static struct list outer_receive(const struct outer *outer) {
    struct list list = list_receive(outer->name, outer->list_peek);
    struct table keys =
        outer->claims ? http_keys(outer->claims) : (struct table){};

    if (list.type == TREE)
        return list;
    FOR_EACH(struct key, key, keys)
        if (key_role(key->name) == CLAIM)
            return (struct list){TREE, outer->name, .problem = "is missing"};
    return (struct list){};
}

struct list tree_above(const char *name, bool is_writer) {
    struct table outers = {};

    for (char *at = path_parent(name); at[0] != '\0'; at = path_parent(at))
        table_add(&outers, outer_request(at, is_writer));

    FOR_EACH(struct outer, outer, outers) {
        struct list tree = outer_receive(outer);

        if (tree.type != TREE && old_may_exist(outer->old_peeks))
            tree = old_receive(outer->name, outer->old_peeks,
                               http_list(format("%s/", outer->name)));
        if (tree.type == TREE)
            return tree;
    }
    return (struct list){};
}

/* The list of an old layout has an ordinary name, such as URL/checksum. */
static void refuse_old_list(const char *key) {
    if (old_place_of(key) == nullptr)
        return;

    struct place *owner = place_request(old_place_of(key));
    place_receive(owner);
    bool is_tree = owner->old.type == TREE;
    if (list_is_ours(&owner->old) &&
        equals(key, old_list_key(owner->name, is_tree)))
        die("%s is inside the %s %s, which stays as it is", url_show(key),
            is_tree ? "tree" : "file", url_show(owner->name));
}

void place_receive_for_writing(struct place *place) {
    struct list tree = tree_above(place->name, true);

    if (tree.type == TREE)
        die("%s is inside the tree %s, which stays as it is",
            url_show(place->name), url_show(tree.place));
    refuse_old_list(place->name);
    place_receive(place);
    if (place->list.is_later)
        die("the list %s/ %s", url_show(place->name), place->list.problem);
}

/* ---- Proxies. We send HEAD //?list. A node takes that for the key "/", and
 * responds with 404, or with an ETag. If a proxy has merged the two slashes,
 * the node takes it for a listing, and responds with 200 and no ETag. */

static struct request *probe;

void proxy_probe(void) {
    probe = http_head("/?list&limit=1&prefix=//");
    probe->is_optional = true;
    http_barrier();
}

bool proxy_merges_slashes(void) {
    if (probe == nullptr)
        proxy_probe();
    return http_exists(probe) && equals(http_header(probe, "ETag"), "");
}

void check_slashes(void) {
    if (proxy_merges_slashes())
        die("a proxy at %s merges the slashes in a path, which trees and large "
            "files need; in nginx, end proxy_pass after the port",
            url_show(""));
}
