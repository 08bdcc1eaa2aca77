/*
 * get.c - Fetch a tree, a part of a tree, a large file or a plain key.
 *
 * We build the result in a private "workshop", and give it its name once all is
 * verified. We only ever create new names there, and the links come last. So no
 * write can pass through a link.
 */
#include "files.h"

static const char *workshop;

/* ---- Fetching what a list names. These return what is wrong, or null. */

/* Append the responses for a file's parts to a new file, and verify that. */
static const char *receive_file(const struct entry *file, const char *path,
                                struct table gets) {
    int fd = open(path, O_WRONLY | O_CREAT | O_EXCL | O_CLOEXEC,
                  file->kind == PROGRAM ? 0777 : 0666);
    FILE *out = fd >= 0 ? fdopen(fd, "w") : nullptr;
    const char *missing = nullptr;
    struct sum sum = {};

    require(out != nullptr, "create", path);
    FOR_EACH(struct request, get, gets) {
        if (missing == nullptr && !http_exists(get))
            missing = get->target;
        if (missing != nullptr)
            continue;

        struct bytes piece = http_body(get);
        sum_add(&sum, piece);
        require(fwrite(piece.data, 1, piece.len, out) == piece.len, "write",
                path);
        if (gets.count > 1)
            progress("fetching piece", get_index + 1, gets.count);
    }
    file_close(out, path);

    bool is_right = equals(sum_finish(&sum), file->sum);
    if (missing != nullptr)
        return format("%s is missing", url_show(missing));
    return is_right
               ? nullptr
               : format("the checksum of %s is wrong", url_show(file->key));
}

static const char *path_of(const struct entry *entry, const char *result) {
    return equals(entry->name, ".")
               ? result
               : path_join(result, name_decode(entry->name));
}

/* A directory sorts before all that it has. */
static const char *fetch_entries(const struct list *list, const char *result) {
    struct table *gets = allocate(list->entries.count * sizeof *gets);

    FOR_EACH(struct entry, entry, list->entries) {
        struct table parts = entry_parts(entry);

        FOR_EACH(struct part, part, parts)
            table_add(&gets[entry_index], http_get(part->name, part->bytes));
    }
    if (list->type == TREE)
        require(mkdir(result, 0777) == 0, "create", result);
    FOR_EACH(struct entry, entry, list->entries) {
        const char *path = path_of(entry, result), *problem = nullptr;

        progress("fetching file", entry_index + 1, list->entries.count);
        if (entry->kind == DIRECTORY)
            require(mkdir(path, 0777) == 0, "create", path);
        if (entry_is_file(entry))
            problem = receive_file(entry, path, gets[entry_index]);
        if (problem != nullptr)
            return problem;
    }
    FOR_EACH(struct entry, e, list->entries)
        if (e->kind == LINK)
            require(symlink(name_decode(e->target), path_of(e, result)) == 0,
                    "create", path_of(e, result));
    return nullptr;
}

/* ---- A part of a tree, or one version of a file, as a list of its own. */

static struct entry *renamed(const struct entry *entry, const char *name) {
    struct entry *copy = memcpy(allocate(sizeof *copy), entry, sizeof *copy);

    copy->name = name;
    return copy;
}

/* The list of a LARGE_FILE has just one entry, so it serves for any file. */
static struct list only_file(const struct list *whole,
                             const struct entry *file) {
    struct list list = {LARGE_FILE, whole->place, .id = whole->id,
                        .time = whole->time};

    table_add(&list.entries, renamed(file, "."));
    return list;
}

/* A link to a file outside the folder becomes that file. */
static struct list only_folder(const struct list *tree, const char *folder) {
    struct list list = {TREE, tree->place, .id = tree->id, .time = tree->time};
    struct table below =
        table_with_prefix(tree->entries, format("%s/", folder));

    FOR_EACH(struct entry, e, below)
        table_add(&list.entries, renamed(e, e->name + strlen(folder) + 1));
    FOR_EACH(struct entry, e, list.entries) {
        if (e->kind != LINK || link_stays_inside(e, list.entries))
            continue;

        const char *name = path_join(folder, e->name);
        const struct entry *end = tree_resolve(tree->entries, name);
        if (end == nullptr || !entry_is_file(end))
            die("the link %s leads out of this folder; get the whole tree %s",
                name, url_show(tree->place));
        *e = *renamed(end, e->name);
    }
    return list;
}

static struct list part_of_tree(const struct list *tree, const char *name) {
    const struct entry *top =
        tree->type == TREE
            ? tree_resolve(tree->entries, name + strlen(tree->place) + 1)
            : nullptr;

    if (top == nullptr)
        return (struct list){};
    return entry_is_file(top) ? only_file(tree, top)
                              : only_folder(tree, top->name);
}

static struct list version_of_file(const char *key) {
    const char *place = format("%.*s", (int)key_place_len(key), key);
    struct list list = list_receive(place, http_peek(format("%s/", place)));
    const struct entry *file = list_find_version(&list, key);

    if (file == nullptr || file->sum == nullptr)
        die("the list of %s does not have that version", url_show(place));
    return only_file(&list, file);
}

/* ---- Finding what is there. */

/* Return the list of a place, or else its old layout, or else an ABSENT one. */
static struct list list_at(const char *name) {
    struct request *peek = http_peek(format("%s/", name));
    struct old_peeks old = old_peek(name, true);
    struct list list = list_receive(name, peek);

    if (list_is_ours(&list))
        return list;
    if (old_may_exist(old))
        return old_receive(name, old, http_list(format("%s/", name)));
    return (struct list){};
}

struct finding {
    bool is_plain; /* The value has been fetched, and no list names it. */
    struct list list;
};

/* Find what a key stands for, in the order of the precedence. A plain value
 * goes into the file `result`.
 *
 * We ask for the list only after the plain key. Suppose that we read an old
 * list first, which a plain key hides. A put then stores a new list, and
 * deletes that key. We would find no plain key, and fetch a version that was
 * long gone. */
static struct finding look_up(const char *key, const char *result) {
    if (key_role(key) == VERSION)
        return (struct finding){.list = version_of_file(key)};

    struct request *plain = http_queue(
        (struct request){GET, key, .reply = result, .head = http_new_file()});
    struct list tree = tree_above(key, false);
    bool has_value = !equals(http_header(plain, "ETag"), "");
    if (http_exists(plain) && !has_value)
        die("%s is not a key", url_show(key));

    /* If the list of a tree is damaged, any key below may be one of its
     * files. */
    bool may_be_listed = tree.problem != nullptr ||
                         table_find(list_parts(&tree), key) != nullptr;
    if (has_value && !may_be_listed)
        return (struct finding){.is_plain = true};
    unlink(result);

    struct list list = part_of_tree(&tree, key);
    if (list.type == ABSENT && !has_value)
        list = list_at(key);
    if (list.type == ABSENT && tree.problem != nullptr)
        list = tree;
    return (struct finding){.list = list};
}

/* A URL with a final slash means the same as without it, unless another program
 * has stored a value under that very key. */
static const char *without_idle_slash(const char *key) {
    if (!ends_with(key, "/"))
        return key;

    struct list list = list_receive(path_trim(key), http_peek(key));
    return list.type == FOREIGN ? key : path_trim(key);
}

[[noreturn]]
static void die_of_absence(const char *name) {
    struct place *place = place_request(name);
    struct list tree = tree_above(name, true);

    place_receive(place);
    if (place->own_keys.count > 0 || tree.problem != nullptr)
        die("%s is unfinished; a put or an rm is running there, or has failed",
            url_show(tree.problem != nullptr ? tree.place : name));
    refuse_folder(name);
    die("nothing is stored at %s", url_show(name));
}

[[noreturn]]
static void die_of_damage(const struct list *list, const char *problem) {
    const char *advice = "put the same again to mend it";

    check_slashes();
    if (list->previous.key != nullptr && list->previous.sum != nullptr)
        advice = format("%s, or get the previous version, %s", advice,
                        url_show(list->previous.key));
    die("%s is unfinished or damaged: %s; %s", url_show(list->place), problem,
        advice);
}

/* Fetch what a key stands for, and return its path in the workshop.
 *
 * A put that changes the layout can hide both the plain key and the list from
 * one look, so we look twice. And a put may free the pieces that we are about
 * to fetch, so we begin again if the list has changed. */
static const char *fetch(const char *key) {
    struct list failed = {};
    const char *problem = nullptr;

    for (int round = 0, misses = 0; misses < 2; round++) {
        const char *result = format("%s/%d", workshop, round);
        struct finding found = look_up(key, result);
        struct list list = found.list;

        if (found.is_plain)
            return result;
        if (list.problem != nullptr)
            die("the list of %s %s", url_show(list.place), list.problem);
        misses += list.type == ABSENT ? 1 : 0;
        if (list.type == ABSENT)
            continue;
        if (problem && equals(list.id, failed.id) && list.time == failed.time)
            die_of_damage(&list, problem);
        problem = fetch_entries(&list, result);
        if (problem == nullptr)
            return result;
        http_cancel();
        unlink(result); /* A large file should not take its room twice. */
        failed = list;
    }
    die_of_absence(path_trim(key));
}

/* ---- The local path. Its parents appear only with the result. */

static const char *local_parent(const char *path) {
    const char *parent = path_parent(path_trim(path));

    if (parent[0] != '\0')
        return parent;
    return path[0] == '/' ? "/" : ".";
}

static bool is_missing(const char *path) {
    struct stat facts;

    return lstat(path, &facts) != 0 && errno == ENOENT;
}

static void create_parents(const char *path) {
    const char *parent = local_parent(path);

    if (!is_missing(parent))
        return;
    create_parents(parent);
    require(mkdir(parent, 0777) == 0 || errno == EEXIST, "create", parent);
}

void get(const char *key, const char *path) {
    const char *folder = local_parent(path);

    while (is_missing(folder) && !equals(folder, "."))
        folder = local_parent(folder);
    if (!is_missing(path) && access(local_parent(path), X_OK) == 0)
        die("%s exists already; choose a new name", path);
    workshop = format("%s/.estoraje-%016" PRIx64, folder, random_number());
    process_begin(temporary_path("/tmp"), workshop);
    require(mkdir(workshop, 0700) == 0, "write into", folder);

    const char *result = fetch(without_idle_slash(key));
    process_check_signal();
    create_parents(path);
    bool is_published = file_publish(result, path);
    if (!is_published)
        die("%s has appeared meanwhile, and stays; choose a new name", path);
    progress_clear();
}
