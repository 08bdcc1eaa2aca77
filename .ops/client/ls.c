/*
 * ls.c - Print the trees and large files below a folder.
 */
#include "files.h"

static int compare_times(const void *a, const void *b) {
    const struct thing *x = *(void *const *)a, *y = *(void *const *)b;

    if (x->time == y->time)
        return strcmp(x->name, y->name);
    return x->time < y->time ? -1 : 1;
}

static const char *state_of(const struct thing *thing) {
    if (!thing->is_complete)
        return "unfinished";
    return thing->is_being_put && !thing->is_tree ? "replacing" : "complete";
}

void ls(const char *folder) {
    struct table things =
        survey(folder, http_list(path_join(folder, "")), true);
    const char *later = nullptr;

    table_sort_by(things, compare_times);
    progress_clear();
    FOR_EACH(struct thing, thing, things) {
        time_t seconds = (time_t)thing->time;
        char stamp[32];

        if (thing->is_damaged)
            warn("the list %s/ is damaged", url_show(thing->name));
        if (thing->is_hidden)
            warn("the plain key %s hides that tree from get",
                 url_show(thing->name));
        if (thing->is_later) {
            later = thing->name;
            continue;
        }
        strftime(stamp, sizeof stamp, "%FT%TZ", gmtime(&seconds));
        printf("%s\t%" PRIu64 "\t%s\t%s\t%s\n", stamp, thing->bytes,
               thing->is_tree ? "tree" : "file", state_of(thing),
               url_show(thing->name));
    }
    if (later != nullptr)
        die("the list %s/ " LATER, url_show(later));
}
