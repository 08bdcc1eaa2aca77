/*
 * rm.c - Remove one tree or file, finished or not.
 *
 * We delete from the lowest precedence up, so no step uncovers an older
 * version. Whatever tells us that a key is ours goes after that key, so that an
 * rm which has failed can be repeated.
 */
#include "files.h"

static const char *name;

/* The ETags of the plain key and of the list, as we have first seen them. */
static struct request *first_plain, *first_list;

static bool is_new(struct request *now, struct request *then) {
    const char *etag = http_header(now, "ETag");

    return !equals(etag, "") && !equals(etag, http_header(then, "ETag"));
}

/* Suppose that a cleanup finds an old build, and that a put publishes the build
 * again while we wait. That is not the build that we were asked to remove. */
static void check_unchanged(void) {
    struct request *plain = http_head(name);
    struct request *list = http_head(format("%s/", name));

    if (is_new(plain, first_plain) || is_new(list, first_list))
        die("%s has been stored again meanwhile, and stays", url_show(name));
}

static void delete_files_of_tree(struct place *place) {
    struct table parts = list_parts(&place->list), files = {};
    struct table keys = keys_outside_inner_places(place);

    FOR_EACH(struct key, key, keys)
        if (table_find(parts, key->name) != nullptr)
            table_add(&files, key);
    delete_keys(files);
    place->listing = nullptr; /* The sweep needs a new one. */
}

static void delete_all(struct place *place) {
    old_delete(&place->old);
    if (place->list.type == TREE)
        delete_files_of_tree(place);
    if (list_is_ours(&place->list))
        delete_key(format("%s/", name));
    if (place->has_plain_key && !place_has_tree(place))
        delete_key(name);
    sweep(place, &(struct list){});
}

static void report(const struct place *place) {
    bool is_tree = place_has_tree(place);

    progress_clear();
    printf("removed the %s %s\n", is_tree ? "tree" : "file", url_show(name));
    if (is_tree && place->list.problem != nullptr && has_keys_below(name))
        warn("its list was damaged, so some keys below %s/ stay, which may "
             "have been its files",
             url_show(name));
    if (is_tree && place->has_plain_key)
        warn("the plain key %s was not a part of it, and stays",
             url_show(name));
}

void rm(const char *place_name) {
    name = place_name;
    first_plain = http_head(name);
    first_list = http_head(format("%s/", name));

    /* A proxy that merges slashes would spoil our lock. We can still delete a
     * plain key through it, just as curl would. */
    bool can_lock = !proxy_merges_slashes();
    if (can_lock)
        lock_for_rm(name, check_unchanged);

    struct place *place = place_request(name);
    place_receive_for_writing(place);
    if (place_is_plain(place) && !place->has_plain_key) {
        refuse_folder(name);
        printf("nothing is stored at %s\n", url_show(name));
        return;
    }
    if (can_lock) {
        delete_all(place);
    } else {
        if (!place_is_plain(place))
            check_slashes();
        http_delete(name);
        http_finish();
    }
    report(place);
}
