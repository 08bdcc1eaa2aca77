/*
 * local.c - From local files to their entries.
 *
 * put reads each file twice: to name its keys, and later to upload it. The file
 * may change in between, and through mmap() it does so without a new time. So
 * the first read also takes a "fingerprint" of each piece, and the second read
 * must find the same. A fingerprint is far cheaper than SHA-256.
 */
#include "files.h"

#include <ftw.h>
#include <limits.h>

static const char *root; /* The real path of the tree. */
static struct table found;

/* ---- Files. */

[[noreturn]]
static void die_of_change(const char *path) {
    die("%s has changed meanwhile; run this again", path);
}

static struct stat facts_of(const char *path) {
    struct stat facts = {};

    require(stat(path, &facts) == 0, "read", path);
    return facts;
}

/* We ask for one byte more than the last piece has, to notice any growth. */
static struct bytes read_piece(const struct entry *file, uint64_t number) {
    uint64_t offset = number * PIECE_BYTES, rest = file->bytes - offset;
    size_t len = rest > PIECE_BYTES ? PIECE_BYTES : (size_t)rest;
    struct bytes piece =
        file_read_part(file->path, offset, rest == len ? len + 1 : len);

    if (piece.len != len)
        die_of_change(file->path);
    return piece;
}

static uint64_t fingerprint_of(struct bytes piece) {
    return ring_hash(0, piece.data, piece.len);
}

/* Read a file for the first time, and add it to a sum unless that is null. */
static void take_fingerprints(struct entry *file, struct sum *sum) {
    file->piece_count = count_pieces(file->bytes);

    size_t count = file->piece_count > 0 ? (size_t)file->piece_count : 1;
    file->fingerprints = allocate(count * sizeof(uint64_t));
    for (size_t number = 0; number < count; number++) {
        struct bytes piece = read_piece(file, number);

        if (sum != nullptr)
            sum_add(sum, piece);
        file->fingerprints[number] = fingerprint_of(piece);
        if (sum == nullptr)
            free(piece.data);
    }
}

struct bytes local_read_part(const struct part *part) {
    struct bytes piece = read_piece(part->file, part->number);

    if (fingerprint_of(piece) != part->file->fingerprints[part->number])
        die_of_change(part->file->path);
    return piece;
}

/* A file of the kernel may have more bytes than its size says. */
struct bytes local_read_small_file(const char *path) {
    struct bytes first = file_read_part(path, 0, PIECE_BYTES + 1);
    struct bytes second = file_read_part(path, 0, PIECE_BYTES + 1);

    if (first.len > PIECE_BYTES || first.len != second.len ||
        memcmp(first.data, second.data, first.len) != 0)
        die_of_change(path);
    free(second.data);
    return first;
}

/* The fingerprints name the version, so its sum can wait until the upload. */
struct entry *local_scan_large_file(const char *path, const char *place) {
    struct entry *file = NEW(struct entry, ".", REGULAR, .path = path,
                             .bytes = (uint64_t)facts_of(path).st_size);

    take_fingerprints(file, nullptr);
    if (file->piece_count == 0)
        die_of_change(path);

    size_t len = (size_t)file->piece_count * sizeof(uint64_t);
    file->key = format("%s//file-%016" PRIx64, place,
                       ring_hash(0, file->fingerprints, len));
    return file;
}

/* ---- Links. */

/* Return the target of a link, or null if the path is no link. */
static char *read_link(const char *path) {
    char target[PATH_MAX];
    ssize_t len = readlink(path, target, sizeof target);

    return len > 0 ? format("%.*s", (int)len, target) : nullptr;
}

/* Do as realpath() does for an absolute path, but let its end be missing. */
static const char *real_path(const char *path, int links_left) {
    char real[PATH_MAX] = "";

    if (path[0] == '\0' || realpath(path, real) != nullptr)
        return format("%s", real);

    const char *directory = real_path(path_parent(path), links_left);
    const char *target = read_link(path);
    if (target == nullptr || links_left == 0)
        return format("%s/%s", directory, path_last(path));
    if (target[0] != '/')
        target = format("%s/%s", directory, target);
    return real_path(target, links_left - 1);
}

/* Return the shortest way from a link to the place where it ends. */
static const char *shortest_target(const struct entry *link) {
    const char *goal = format("%s/", real_path(link->path, 40));
    const char *from = path_parent(link->path), *way = "";

    if (!starts_with(goal, format("%s/", root)) || has_dot_step(goal))
        die("the link ./%s leads out of the tree; remove it, or pack the tree "
            "with tar",
            link->name);
    for (; !starts_with(goal, format("%s/", from)); from = path_parent(from))
        way = format("../%s", way);
    way = format("%s%s", way, goal + strlen(from) + strlen("/"));
    return way[0] == '\0' ? "." : name_encode(path_trim(way));
}

/* ---- A tree. */

static int add_entry(const char *path, const struct stat *facts, int type,
                     struct FTW *position) {
    bool is_scratch = strstr(path, path_last(scratch)) != nullptr;

    process_check_signal();
    if (type == FTW_DNR || type == FTW_NS)
        die("cannot read %s", path);
    if (position->level == 0 || is_scratch)
        return 0;

    struct entry *entry =
        NEW(struct entry, name_encode(path + strlen(root) + strlen("/")),
            DIRECTORY, .path = format("%s", path));
    if (S_ISREG(facts->st_mode)) {
        entry->kind = (facts->st_mode & S_IXUSR) != 0 ? PROGRAM : REGULAR;
        entry->bytes = (uint64_t)facts->st_size;
    } else if (S_ISLNK(facts->st_mode)) {
        const char *target = read_link(path);

        require(target != nullptr, "read", path);
        entry->kind = LINK;
        entry->target = name_encode(target);
    } else if (!S_ISDIR(facts->st_mode)) {
        die("./%s is neither a file, a directory nor a link", entry->name);
    }
    table_add(&found, entry);
    return 0;
}

static void describe_file(struct entry *file, const char *place) {
    struct sum sum = {};

    take_fingerprints(file, &sum);
    file->sum = sum_finish(&sum);
    file->key = file->piece_count > 0 ? format("%s//sum-%s", place, file->sum)
                                      : path_join(place, file->name);
}

struct list local_scan_tree(const char *path, const char *place) {
    struct list list = {TREE, .place = place};

    root = realpath(path, nullptr);
    if (root != nullptr && equals(root, "/"))
        die("the root directory cannot be a tree");
    require(root != nullptr && nftw(root, add_entry, 16, FTW_PHYS) == 0, "read",
            path);
    list.entries = table_sorted(found);
    if (list.entries.count == 0)
        die("%s has no files", path);

    FOR_EACH(struct entry, entry, list.entries) {
        progress("reading file", entry_index + 1, list.entries.count);
        if (entry->kind == LINK && !link_stays_inside(entry, list.entries))
            entry->target = shortest_target(entry);
        if (entry_is_file(entry))
            describe_file(entry, place);
        list.bytes += entry->bytes;
    }
    list.copies = tree_find_copies(list.entries);
    return list;
}
