/*
 * backup.c - estoraje-backup, which exports all keys into a new file.
 *
 * The export arrives in a private directory. It gets its name only when it is
 * verified and synced, and only then may older backups be deleted.
 */
#include "client.h"

#include <dirent.h>
#include <fnmatch.h>

const char *const COMMAND = "estoraje-backup";
const char *const USAGE =
    "Usage: estoraje-backup [-keep N] DIRECTORY URL...\n\n"
    "Export all keys into the file DIRECTORY/estoraje-TIME. Each URL is that\n"
    "of a node or of the load balancer, and one of them must work. A secured\n"
    "cluster needs https://, a password in ~/.netrc, and its certificate in\n"
    "the file that CURL_CA_BUNDLE names.\n\n"
    "With -keep, a success also deletes all but the newest N backups in\n"
    "DIRECTORY. If a backup has under half the keys of the one before, that\n"
    "earlier one first gets .keep added to its name, and is never deleted.\n";

/* The names that we give, which sort by time. */
#define NN   "[0-9][0-9]"
#define NAME "estoraje-" NN NN "-" NN "-" NN "T" NN NN NN "Z"

struct backup {
    const char *name; /* Its path. */
    int64_t key_count;
    bool is_kept;
};

/* ---- Making a backup. */

static const char *ask_readiness(void) {
    struct request ask = {GET, "_ready", .reply = http_new_file(),
                          .seconds_max = 5};
    bool is_ready = http_try(&ask);

    if (!is_ready)
        return failure_explain(&ask);
    return split(http_text(&ask).data, '\n').items[0];
}

/* Fetch an export from `origin`. Return why that has failed, or null. */
static const char *download(struct backup *backup) {
    struct request get = {GET, "_export", .reply = backup->name,
                          .head = http_new_file(), .has_meter = true};
    bool is_done = http_try(&get);

    if (get.code == CURL_CANNOT_WRITE)
        die("%s", failure_explain(&get));
    if (get.code == CURL_CUT_OFF)
        return format("the export has broken off (see the node's messages); "
                      "/_ready says: %s",
                      ask_readiness());
    if (!is_done || get.status != 200)
        return format("%s", failure_explain(&get));

    /* A proxy or another program may have sent something else with its 200. */
    struct export export =
        export_scan(backup->name, ALL_RECORDS, nullptr, nullptr);
    if (export.state != INTACT)
        return "its response is not a whole export, or is damaged";

    /* A URL with a path can lead to a key that holds an old export. */
    if (!equals(http_header(&get, "ETag"), ""))
        return "its response is the value of a key; leave out the path";
    backup->key_count = (int64_t)export.count;
    return nullptr;
}

static struct backup download_from_any(char **urls) {
    struct backup backup = {.name = path_join(scratch, "export")};
    const char *problems = "";

    for (; *urls != nullptr; urls++) {
        const char *at = strrchr(*urls, '@');

        url_parse_store(*urls);
        const char *problem = download(&backup);
        if (problem == nullptr)
            return backup;
        problems = format("%s%s%s: %s", problems, *problems ? "; " : "",
                          at != nullptr ? at + 1 : *urls, problem);
        unlink(backup.name);
    }
    die("%s", problems);
}

/* This backup has its name, but a failure must still delete it. */
static const char *unsynced;

static void delete_unsynced(void) {
    unlink(unsynced);
}

/* Give a backup its name, durably. If another run has taken the name of this
 * second, we wait for the next one. */
static void publish(struct backup *backup, const char *directory) {
    char stamp[32];

    file_sync(backup->name);
    for (;; pause_ms(1000)) {
        time_t now = time(nullptr);

        strftime(stamp, sizeof stamp, "%FT%H%M%SZ", gmtime(&now));
        unsynced = format("%s/estoraje-%s", directory, stamp);
        bool is_named = file_publish(backup->name, unsynced);
        if (is_named)
            break;
    }
    before_exit = delete_unsynced;
    file_sync(format("%s/", directory));
    before_exit = nullptr;
    backup->name = unsynced;
}

/* ---- Deleting older backups. The new one is safe, so nothing here is a reason
 * to die. The unit would answer a failure with more backups, for which nothing
 * has made room. These functions return false, with the reason in errno. */

static bool is_regular(const char *path) {
    struct stat facts;

    return lstat(path, &facts) == 0 && S_ISREG(facts.st_mode);
}

/* Find the backups, oldest first. A kept one counts too, unless another file
 * has the same time. */
static bool find_backups(const char *directory, struct table *backups) {
    struct dirent **entries;
    int count = scandir(format("%s/", directory), &entries, nullptr, alphasort);

    for (int i = 0; i < count; i++) {
        const char *name = entries[i]->d_name;
        const char *path = format("%s/%s", directory, name);
        const char *plain_path =
            format("%s/%.*s", directory, (int)strcspn(name, "Z") + 1, name);
        bool is_kept =
            fnmatch(NAME "*.keep", name, 0) == 0 && !is_regular(plain_path);

        if ((is_kept || fnmatch(NAME, name, 0) == 0) && is_regular(path))
            table_add(backups, NEW(struct backup, path, export_count_keys(path),
                                   is_kept));
    }
    return count >= 0;
}

/* Add .keep to a backup's name if the next one has under half as many keys. */
static bool protect(struct backup *b, int64_t next_count, const char *ours) {
    const char *kept = format("%s.keep", b->name);
    struct stat facts;

    if (2 * next_count >= b->key_count || b->is_kept || equals(b->name, ours))
        return true;
    while (lstat(kept, &facts) == 0)
        kept = format("%s.keep", kept);
    if (rename(b->name, kept) != 0)
        return false;
    b->is_kept = true;
    printf("kept %s, because its %" PRId64 " keys were followed by only "
           "%" PRId64 "\n",
           kept, b->key_count, next_count);
    return true;
}

/* We compare all neighbors, and not only the last two. Otherwise, a run that
 * died or had no -keep could leave an empty backup, which would hide the loss.
 * A damaged file has no count, so we compare the two beside it. */
static bool protect_all(struct table backups, struct backup ours) {
    struct backup *earlier = &ours;

    FOR_EACH(struct backup, later, backups) {
        if (later->key_count < 0)
            continue;
        if (!protect(earlier, later->key_count, ours.name))
            return false;
        earlier = later;
    }

    /* If the clock is behind, our backup follows the one with the last name. */
    return protect(earlier, ours.key_count, ours.name);
}

/* If the clock is behind, our backup looks like the oldest, but must stay. */
static bool prune(struct table backups, uint64_t keep, const char *ours) {
    uint64_t count = 0;

    FOR_EACH(struct backup, backup, backups)
        count += backup->is_kept ? 0 : 1;
    FOR_EACH(struct backup, backup, backups) {
        if (backup->is_kept || count-- <= keep || equals(backup->name, ours))
            continue;
        if (unlink(backup->name) != 0 && errno != ENOENT)
            return false;
    }
    return true;
}

/* ---- The command line. */

/* Take any -keep from the start of the arguments. Return its number, or 0. */
static uint64_t take_keep(char ***arguments) {
    const char *keep = **arguments ? option_take(arguments, "-keep") : nullptr;

    if (keep == nullptr)
        return 0;
    if (!consists_of(keep, DIGITS) || consists_of(keep, "0"))
        misuse("-keep needs a number of backups, at least 1");
    (*arguments)++;
    return strtoull(keep, nullptr, 10);
}

int main(int, char **arguments) {
    struct table backups = {};

    arguments++;
    uint64_t keep = take_keep(&arguments);
    for (char **at = arguments; *at != nullptr; at++) {
        if (option_take(&at, "-keep") != nullptr)
            misuse("give -keep once, before the DIRECTORY");
        check_argument(*at);
    }
    if (arguments[0] == nullptr || arguments[1] == nullptr)
        misuse("give a DIRECTORY and a URL");
    check_not_url(arguments[0], "give the DIRECTORY before the URLs");
    for (char **url = arguments + 1; *url != nullptr; url++)
        url_parse_store(*url);

    const char *directory = arguments[0];
    if (ends_with(directory, "/"))
        directory = path_parent(directory);
    outcome = "no backup: ";
    umask(077);
    process_begin(format("%s/partial-%016" PRIx64, directory, random_number()),
                  nullptr);
    struct backup ours = download_from_any(arguments + 1);
    publish(&ours, directory);
    printf("%s has %" PRId64 " keys\n", ours.name, ours.key_count);

    if (keep > 0 &&
        !(find_backups(directory, &backups) && protect_all(backups, ours) &&
          prune(backups, keep, ours.name)))
        warn("old backups remain: %s", strerror(errno));

    /* Not even a full disk for our output may make this run a failure. */
    fflush(stdout);
    clearerr(stdout);
    process_exit(0);
}
