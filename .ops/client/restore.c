/*
 * restore.c - estoraje-restore, which writes the keys of a backup into a store,
 * so that this can be undone.
 *
 *   1. Verify the backup, and note the records that were asked for.
 *   2. Export the present keys of the store, and do the same with that file.
 *   3. Plan, by comparing the two.
 *   4. Save that export, and the names of the keys that will change.
 *   5. Delete and import.
 *
 * Steps 1 to 4 change no key. The plan comes from what step 2 has really saved,
 * so we change only keys that an undo can bring back, or that we add. An undo
 * is an exact restore of the saved export, for only those keys.
 */
#include "files.h"

const char *const COMMAND = "estoraje-restore";
const char *const USAGE =
    "Usage: estoraje-restore [OPTION...] FILE URL\n"
    "       estoraje-restore -undo DIRECTORY URL\n\n"
    "Write the keys of a backup into the store at URL, even over newer ones.\n"
    "Stop all writers meanwhile. The present keys are first saved in a new\n"
    "directory below the working directory, and the command that undoes the\n"
    "restore is printed. KEY and P are not percent-encoded.\n\n"
    "  -key KEY    Restore only this key.\n"
    "  -prefix P   Restore only the keys that begin with P.\n"
    "  -missing    Restore only the keys that the store lacks.\n"
    "  -exact      Also delete the keys with P that the backup lacks.\n"
    "  -damaged    Take the intact records of a damaged file.\n"
    "  -dry-run    Check the file, and name the keys that would change.\n\n"
    "A secured cluster needs https://, a password in ~/.netrc, and its\n"
    "certificate in the file that CURL_CA_BUNDLE names.\n";

/* We import this much at a time, so a failure repeats only that part. */
constexpr size_t IMPORT_BYTES = 32 << 20;

static struct {
    enum { ALL, MISSING, EXACT, UNDO } mode;
    const char *prefix; /* Not encoded. With `is_one_key`, it is that key. */
    bool is_one_key, takes_damage, is_dry;
} options = {.prefix = ""};

/* What we keep of a record. */
struct item {
    const char *name;
    uint64_t offset;
    size_t bytes, value_bytes;
    uint64_t content_hash; /* Of its type and its value, in a dry run. */
    uint32_t checksum, expiry;
    bool is_list;
    struct list *file_list; /* Only if it is that of a large file. */
};

struct plan {
    struct table added, overwritten; /* These are items of the backup. */
    struct table deleted;
    struct table hiding; /* Plain keys that would hide a restored list. */
};

static const char *task(void) {
    return options.mode == UNDO ? "undo" : "restore";
}

/* ---- Reading the backup and the store. */

static const char *prefix; /* That of `options`, in its canonical form. */

static void note_record(const struct record *r, void *items) {
    if (!starts_with(r->key, prefix))
        return;

    struct item *item =
        NEW(struct item, format("%s", r->key), r->offset, r->text.len,
            r->value.len, .checksum = r->checksum, .expiry = r->expiry);
    if (options.is_dry)
        item->content_hash = ring_hash(ring_hash(0, r->type, strlen(r->type)),
                                       r->value.data, r->value.len);
    if (ends_with(r->key, "/") && list_may_begin(r->value.data)) {
        char *text =
            memcpy(allocate(r->value.len + 1), r->value.data, r->value.len);

        item->is_list = true;
        if (starts_with(text, "estoraje file")) {
            item->file_list = allocate(sizeof *item->file_list);
            *item->file_list = list_parse(path_parent(r->key),
                                          (struct bytes){text, r->value.len});
        }
    }
    table_add(items, item);
}

static const struct item *find_list(struct table items, const char *place) {
    const struct item *item = table_find(items, format("%s/", place));

    return item != nullptr && item->is_list ? item : nullptr;
}

/* Die unless the backup has something to restore. */
static void check_has_keys(struct table items, const char *path) {
    const struct item *item = table_find(items, prefix);
    const char *advice = options.prefix[0] == '/'
                             ? "leave out the first slash"
                             : "keys that have expired do not count";

    if (options.is_one_key &&
        (item ? item->is_list : find_list(items, prefix) != nullptr))
        die("%s is a tree or a large file, which has many keys; use -prefix "
            "%s/",
            options.prefix, path_trim(options.prefix));
    if (options.is_one_key && item == nullptr)
        die("%s has no key %s; %s", path, options.prefix, advice);
    if (options.mode != UNDO && items.count == 0)
        die("%s has no key%s%s; %s", path, *prefix ? " that begins with " : "",
            options.prefix, advice);
}

static struct table read_backup(const char *path) {
    struct table items = {};
    struct stat facts;

    if (stat(path, &facts) != 0 || !S_ISREG(facts.st_mode))
        die("%s is not a file", path);

    struct export export =
        export_scan(path, IMPORTABLE_RECORDS, note_record, &items);
    if (export.state == NO_EXPORT)
        die("%s is not an export, or is compressed", path);
    if (export.state == DAMAGED && !options.takes_damage)
        die("%s is damaged or cut off; -damaged takes its intact records, but "
            "not with -exact",
            path);
    if (export.state == DAMAGED)
        warn("%s is damaged, so only its intact records count", path);
    items = table_sorted(items);
    check_has_keys(items, path);
    return items;
}

/* Return the store's time at a response. Our own clock may be wrong. */
static time_t time_of(struct request *r) {
    struct tm date = {};

    if (strptime(http_header(r, "Date"), "%a, %d %b %Y %T", &date) == nullptr)
        die("%s is not a store, since it sends no Date", url_show(""));
    return timegm(&date);
}

static bool has_expired(const struct item *item, time_t time) {
    return item->expiry != 0 && item->expiry <= (int64_t)time;
}

/* Export the present keys into a file, and return them, and the store's
 * time. */
static struct table read_store(const char *path, time_t *time) {
    struct table items = {};
    struct request *get = http_queue((struct request){
        GET, format("_export?prefix=%s", prefix), .reply = path,
        .head = http_new_file(), .has_meter = true});

    if (!equals(http_header(get, "ETag"), ""))
        die("%s leads to a key; leave out the path", url_show(""));
    if (export_scan(path, IMPORTABLE_RECORDS, note_record, &items).state !=
        INTACT)
        die("cannot verify the export of %s", url_show(""));
    *time = time_of(get);
    return table_sorted(items);
}

/* ---- The plan. */

static struct table select_alive(struct table items, time_t time) {
    struct table alive = {};

    FOR_EACH(struct item, item, items)
        if (!has_expired(item, time))
            table_add(&alive, item);
    return alive;
}

/* An undo and -key change only the keys that they have chosen. */
static struct table select_chosen(struct table items, struct table chosen) {
    struct table selected = {};

    if (options.mode != UNDO && !options.is_one_key)
        return items;
    FOR_EACH(struct item, item, items)
        if (table_find(chosen, item->name) != nullptr)
            table_add(&selected, item);
    return selected;
}

static struct table read_changed_keys(const char *directory) {
    struct table lines =
        split(file_text(path_join(directory, "changed")).data, '\n');
    struct table keys = {};

    FOR_EACH(char, line, lines)
        table_add(&keys, NEW(struct key, canonical(line), 0));
    return table_sorted(keys);
}

/* Return true if a backup has the list of a large file, and all its pieces. */
static bool has_whole_file(struct table backup, const char *place) {
    const struct item *list = find_list(backup, place);

    if (list == nullptr || list->file_list == nullptr ||
        list->file_list->problem)
        return false;

    struct table parts = list_parts(list->file_list);
    FOR_EACH(struct part, part, parts) {
        const struct item *piece = table_find(backup, part->name);

        if (piece == nullptr || piece->value_bytes != part->bytes)
            return false;
    }
    return true;
}

/* Compare the keys that are alive in the backup and in the store. `wanted` and
 * `found` are the parts of those two that we may change.
 *
 * A plain key and the list of a large file are two forms of one file, and the
 * plain key hides the list. So -missing does not restore a plain key if the
 * store has that file as a large one. And if the backup has the large form, the
 * store's plain key must go. */
static struct plan make_plan(struct table backup, struct table wanted,
                             struct table store, struct table found) {
    bool deletes = options.mode == EXACT || options.mode == UNDO;
    bool may_uncover = options.mode != MISSING && !options.takes_damage;
    struct plan plan = {};

    FOR_EACH(struct item, item, wanted) {
        const struct item *list =
            options.mode == MISSING ? find_list(store, item->name) : nullptr;
        bool is_stored = table_find(store, item->name) != nullptr;

        if (!is_stored && (list == nullptr || list->file_list == nullptr))
            table_add(&plan.added, item);
        if (is_stored && options.mode != MISSING)
            table_add(&plan.overwritten, item);
    }
    FOR_EACH(struct item, item, found) {
        if (table_find(wanted, item->name) != nullptr)
            continue;
        if (may_uncover && has_whole_file(backup, item->name))
            table_add(&plan.hiding, item);
        else if (deletes)
            table_add(&plan.deleted, item);
    }
    return plan;
}

static bool changes_nothing(const struct plan *plan) {
    return plan->added.count == 0 && plan->overwritten.count == 0 &&
           plan->deleted.count == 0 && plan->hiding.count == 0;
}

static void print_names(FILE *out, const char *start, struct table items) {
    FOR_EACH(struct item, item, items)
        fprintf(out, "%s%s\n", start, item->name);
}

static void print_plan(const struct plan *plan, struct table store) {
    printf("The %s %s add %zu keys, overwrite %zu and delete %zu.\n", task(),
           options.is_dry ? "would" : "will", plan->added.count,
           plan->overwritten.count, plan->deleted.count + plan->hiding.count);
    fflush(stdout);
    if (!options.is_dry)
        return;
    print_names(stdout, "It would add ", plan->added);
    FOR_EACH(struct item, item, plan->overwritten) {
        const struct item *present = table_find(store, item->name);

        if (present->content_hash != item->content_hash)
            printf("It would change %s\n", item->name);
    }
    print_names(stdout, "It would delete ", plan->deleted);
    print_names(stdout, "It would delete ", plan->hiding);
}

/* ---- Saving the present keys. */

/* Return a word that a shell reads back unchanged. */
static const char *quoted(const char *word) {
    struct table parts = split(word, '\'');
    const char *result = "";

    if (equals(name_encode(word), word))
        return word;
    FOR_EACH(char, part, parts)
        result = format("%s%s'%s'", result, part_index > 0 ? "\\'" : "", part);
    return result;
}

/* Give the directory for an undo its name, once all of it is on the disk. */
static void save(const struct plan *plan, const char *partial,
                 const char *program) {
    const char *changed = path_join(partial, "changed");
    FILE *out = file_open(changed, "w");
    char stamp[32];

    print_names(out, "", plan->added);
    print_names(out, "", plan->overwritten);
    print_names(out, "", plan->deleted);
    print_names(out, "", plan->hiding);
    file_close(out, changed);
    file_write(path_join(partial, "prefix"),
               (struct bytes){(char *)options.prefix, strlen(options.prefix)});
    file_sync(changed);
    file_sync(path_join(partial, "prefix"));
    file_sync(path_join(partial, "export"));
    file_sync(partial);

    strftime(stamp, sizeof stamp, "%FT%H%M%SZ",
             gmtime(&(time_t){time(nullptr)}));
    const char *saved =
        format("%s/before-restore-%s-%06" PRIx64, path_parent(partial), stamp,
               random_number() >> 40);
    require(rename(partial, saved) == 0, "create", saved);
    file_sync(".");
    printf("The present keys are in %s/export. To get them back, run:\n"
           "  %s -undo %s %s\n",
           saved, quoted(program), quoted(saved),
           quoted(path_trim(url_show(""))));
    if (strchr(origin, '@') != nullptr)
        puts("Put the password into that URL again, or into ~/.netrc.");
    require(fflush(stdout) == 0, "write", "the output");
}

/* ---- Writing. */

static void delete_items(struct table items) {
    FOR_EACH(struct item, item, items)
        http_delete(item->name);
    http_finish();
}

/* Copy the next records of a backup into an export, and return their items. The
 * file may have changed since we have verified it. */
static struct table copy_records(const char *from, struct table items,
                                 const char *to) {
    FILE *in = file_open(from, "r"), *out = file_open(to, "w");
    struct export export = export_begin(out);

    for (size_t bytes = 0;
         export.count < items.count && bytes < IMPORT_BYTES;) {
        const struct item *item = items.items[export.count];
        struct bytes text = {check_memory(malloc(item->bytes)), item->bytes};
        bool is_read = fseeko(in, (off_t)item->offset, SEEK_SET) == 0 &&
                       fread(text.data, text.len, 1, in) == 1;

        if (!is_read || !export_add(&export, out, text, item->checksum))
            die("%s has changed meanwhile, or cannot be read", from);
        bytes += text.len;
        free(text.data);
    }
    export_end(&export, out);
    file_close(out, to);
    fclose(in);
    return table_range(items, 0, (size_t)export.count);
}

/* Import some records, and return those that have expired by the end of that.
 * The store skips no others. Another program might answer 200 too. */
static struct table import(const char *path, struct table items) {
    struct request *put = http_queue(
        (struct request){PUT, "_import", .body = path, .reply = http_new_file(),
                         .head = http_new_file(), .bytes = IMPORT_BYTES});
    const char *count = after(http_text(put).data, "imported ");
    time_t time = time_of(put);
    struct table expired = {};

    FOR_EACH(struct item, item, items)
        if (has_expired(item, time))
            table_add(&expired, item);
    if (count == nullptr)
        die("%s has not imported the keys", url_show(""));
    if (strtoull(count, nullptr, 10) + expired.count < items.count)
        die("the store has skipped some of %zu keys; check its clocks",
            items.count);
    return expired;
}

static int compare_offsets(const void *a, const void *b) {
    const struct item *x = *(void *const *)a, *y = *(void *const *)b;

    return x->offset < y->offset ? -1 : 1;
}

/* The deletes come first, since a full store needs their room. A key whose
 * record has expired since our plan still has its present value, which an exact
 * restore must not leave. */
static void write_store(const struct plan *plan, const char *backup_path) {
    struct table items = {};

    FOR_EACH(struct item, item, plan->added)
        table_add(&items, item);
    FOR_EACH(struct item, item, plan->overwritten)
        table_add(&items, item);
    table_sort_by(items, compare_offsets);

    delete_items(plan->deleted);
    for (size_t done = 0; done < items.count;) {
        const char *path = http_new_file();
        struct table some = copy_records(
            backup_path, table_range(items, done, items.count), path);

        progress("restoring key", done + 1, items.count);
        struct table expired = import(path, some);
        if (options.mode == EXACT || options.mode == UNDO)
            delete_items(expired);
        done += some.count;
    }
    delete_items(plan->hiding);
}

/* With the prefix PLACE/, we have not saved the key PLACE, so that must
 * stay. */
static void warn_of_plain_key(struct table backup) {
    const char *place = path_parent(prefix);

    if (!ends_with(prefix, "/") || !has_whole_file(backup, place))
        return;
    if (http_exists(http_head(place)))
        warn(
            "The plain key %s hides that file. Delete the key, or restore with "
            "-prefix %s.",
            url_show(place), quoted(name_decode(place)));
}

static void restore(const char *path, const char *partial,
                    const char *program) {
    struct table chosen = {};
    time_t time = 0;

    if (options.mode == UNDO) {
        if (access(path_join(path, "changed"), F_OK) != 0)
            die("%s is not a directory that a restore has made", path);
        chosen = read_changed_keys(path);
        options.prefix = file_text(path_join(path, "prefix")).data;
        path = path_join(path, "export");
    }
    prefix = name_encode(options.prefix);
    if (options.is_one_key)
        table_add(&chosen, NEW(struct key, prefix, 0));

    struct table backup = read_backup(path);
    if (!options.is_dry) {
        puts("Keep all writers away until this has ended, or their writes may "
             "be lost.");
        fflush(stdout);
        require(mkdir(partial, 0700) == 0, "create", partial);
    }
    struct table store = read_store(
        path_join(options.is_dry ? scratch : partial, "export"), &time);
    backup = select_alive(backup, time);
    check_has_keys(backup, path);

    struct plan plan = make_plan(backup, select_chosen(backup, chosen), store,
                                 select_chosen(store, chosen));
    print_plan(&plan, store);
    if (options.is_dry)
        return;
    if (!changes_nothing(&plan)) {
        save(&plan, partial, program);
        outcome =
            format("the %s is unfinished, so repeat it or undo it: ", task());
        write_store(&plan, path);
    }
    warn_of_plain_key(backup);
    progress_clear();
    printf("The %s is complete.\n", task());
}

/* ---- The command line. */

static void set_mode(typeof(options.mode) mode) {
    if (options.mode != ALL)
        misuse("give only one of -missing, -exact and -undo");
    options.mode = mode;
}

/* An empty value may come from a variable that was never set. */
static void set_prefix(const char *value, const char *noun) {
    if (options.prefix[0] != '\0')
        misuse("give -prefix or -key only once");
    if (value[0] == '\0')
        misuse(format("-%s needs a %s that is not empty", noun, noun));
    if (option_is(value, "-missing") || option_is(value, "-exact") ||
        option_is(value, "-dry-run"))
        misuse(format("-%s needs a %s", noun, noun));
    options.prefix = value;
    options.is_one_key = equals(noun, "key");
}

/* Take an option with its value. Return false if the argument is none. */
static bool take_option(char ***at) {
    const char *value = option_take(at, "-prefix");
    const char *key = value == nullptr ? option_take(at, "-key") : nullptr;

    if (value != nullptr)
        set_prefix(value, "prefix");
    else if (key != nullptr)
        set_prefix(key, "key");
    else if (option_is(**at, "-missing"))
        set_mode(MISSING);
    else if (option_is(**at, "-exact"))
        set_mode(EXACT);
    else if (option_is(**at, "-undo"))
        set_mode(UNDO);
    else if (option_is(**at, "-damaged"))
        options.takes_damage = true;
    else if (option_is(**at, "-dry-run"))
        options.is_dry = true;
    else
        return false;
    return true;
}

static void check_options(void) {
    bool has_prefix = options.prefix[0] != '\0' && !options.is_one_key;

    if (options.takes_damage && (options.mode == EXACT || options.mode == UNDO))
        misuse(
            format("-%s needs an intact file, or it would delete the keys of "
                   "damaged records",
                   options.mode == EXACT ? "exact" : "undo"));
    if (options.mode == EXACT && !has_prefix)
        misuse("-exact deletes keys, and so needs a -prefix");
    if (options.mode == UNDO && options.prefix[0] != '\0')
        misuse("-undo knows its keys already");
}

int main(int, char **arguments) {
    struct table operands = {};

    for (char **at = arguments + 1; *at != nullptr; at++) {
        bool is_option = take_option(&at);

        if (is_option)
            continue;
        check_argument(*at);
        table_add(&operands, *at);
    }
    if (operands.count != 2)
        misuse(operands.count < 2 ? "give a FILE and a URL"
                                  : "give one FILE and one URL");
    check_options();
    check_not_url(operands.items[0], "give the FILE before the URL");
    url_parse_store(operands.items[1]);

    /* The command for an undo must work in any directory. */
    outcome = "nothing is restored: ";
    const char *here = realpath(".", nullptr), *program = arguments[0];
    require(here != nullptr, "find", "the working directory");
    if (strchr(program, '/') != nullptr && program[0] != '/')
        program = path_join(here, program);

    const char *partial =
        format("%s/partial-%016" PRIx64, here, random_number());
    umask(077);
    process_begin(temporary_path("/var/tmp"), partial);
    restore(operands.items[0], partial, program);
    process_exit(0);
}
