/*
 * files.h - Store, fetch, list and remove trees and files of any size.
 *
 * THE LAYOUT. One URL holds one thing, and its key is called a "place". No file
 * has // in its name, so none can take the key of a lock, a claim or a piece.
 *
 *   A small file   URL                     a plain key, of up to 16 MiB
 *   A large file   URL//file-HASH/0000     the pieces of one version
 *                  URL/                    the list, which is stored last
 *   A tree         URL//tree-ID            the claim, with the text of the list
 *                  URL/NAME                each small file
 *                  URL//sum-SUM/0000       the pieces of each large file
 *                  URL/                    the list, which is stored last
 *   A command      URL//lock-GOAL-RANDOM   its lock, which is empty
 *
 * A list is text, with canonical names in ascending order. SUM is the SHA-256
 * of a file, and ID is the start of that of a list without its first line. A
 * copy is a key that only browsers need.
 *
 *     estoraje tree 1 BYTES TIME           estoraje file 1 BYTES TIME
 *     directory bin                        file . BYTES SUM /file-HASH
 *     program bin/app BYTES SUM            previous /file-HASH
 *     file disk.img BYTES SUM /sum-SUM     previous BYTES,SUM
 *     link run bin/app                     end
 *     copy run bin/app
 *     end
 *
 * THE PROTOCOL has three rules.
 *
 *   ONE PRECEDENCE. A plain key comes before a list, and a list before the
 *   layouts of old.c. put first stores its own layout, and only then deletes
 *   the others. rm deletes from the lowest precedence up. So wherever either
 *   stops, get finds a whole version that has not been replaced.
 *
 *   ONE LOCK. A command holds a place's lock while it deletes files there, or
 *   stores more than a plain key. lock.c says how that works without
 *   conditional writes, and what rm does in a store that is too full for a
 *   lock. get takes no lock, but verifies each key that a list names.
 *
 *   ONE SWEEP. After its own commit, a command deletes what the list does not
 *   name, and what is certainly ours. See sweep.c.
 *
 * A backup is no snapshot, so it may have a new list but only the old pieces.
 * That is why the list of a large file keeps the previous version, with its
 * sum.
 */
#ifndef FILES_H
#define FILES_H

#include "client.h"

#include <pthread.h>

constexpr size_t PIECE_BYTES = VALUE_MAX;

/* A list that claims more could take all our memory. */
constexpr uint64_t PIECES_MAX = 1000000;

/* ---- sha256.c. A sum that is all zero has no bytes yet. */

struct sum {
    uint32_t hash[8];
    uint64_t bytes;
    unsigned char block[64];

    struct bytes pending; /* A thread may be adding these. */
    pthread_t thread;
    bool has_thread;
};

/* Add bytes in the background. The next call on the sum frees them. */
void sum_add(struct sum *sum, struct bytes bytes);
const char *sum_finish(struct sum *sum); /* It has 64 hex digits. */
const char *sum_of(const char *data, size_t len);

/* ---- list.c: The grammar of keys and lists. */

/* A VERSION is URL//file-HASH, which get accepts as a URL. Only 6.3 has stored
 * a key with that name. */
enum role { ORDINARY, LOCK, CLAIM, TREE_PIECE, VERSION, FILE_PIECE };

/* Return what the shape of a key makes it, and the length of its place. */
enum role key_role(const char *key);
size_t key_place_len(const char *key);

/* We wait for any key that looks like a LOCK, in case another program follows
 * our protocol. But we delete a lock only if its name is exactly as ours. */
bool key_is_our_lock(const char *key);

enum kind { DIRECTORY, REGULAR, PROGRAM, LINK, COPY };

struct entry {
    const char *name;
    enum kind kind;
    const char *target; /* Of a link or a copy. */

    /* These are for a file. Its key is that of its value, or else the one below
     * which its pieces are. */
    const char *sum, *key;
    uint64_t bytes, piece_count;
    const char *path;       /* Of a local file, */
    uint64_t *fingerprints; /* and these too; see local.c. */
};

struct list {
    /* FOREIGN is the value of another program. */
    enum { ABSENT, FOREIGN, TREE, LARGE_FILE } type;
    const char *place;

    /* A list has a problem if it is damaged, or in the format of a later
     * version. It then has no entries. */
    const char *problem;
    bool is_later;

    const char *id;
    uint64_t bytes;
    double time;                  /* Of its put, in seconds since 1970. */
    struct table entries, copies; /* A large file is one entry, named ".". */
    struct entry previous;        /* Its key or its sum may be null. */
};

/* A key that a list needs. It holds one piece of a file, or all of it. */
struct part {
    const char *name;
    uint64_t bytes, number;
    const struct entry *file;
};

bool entry_is_file(const struct entry *entry);
uint64_t count_pieces(uint64_t bytes); /* It is 0 for a small file. */
struct table entry_parts(const struct entry *file);
struct table list_parts(const struct list *list); /* They are sorted. */

/* Return the present or the previous version that has a key, or null. */
const struct entry *list_find_version(const struct list *list, const char *key);

#define LATER "is from a later version; upgrade estoraje-files"

const char *claim_key(const struct list *tree);
bool list_is_ours(const struct list *list);
bool list_may_begin(const char *text);
struct list list_parse(const char *place, struct bytes text);
struct bytes list_print(const struct list *list); /* With the present time. */

/* ---- tree.c: The shape of a tree. */

/* Return why the entries of a tree are not safe to create, or null. */
const char *tree_problem(struct table entries);
bool is_inner_name(const char *name);
bool link_stays_inside(const struct entry *link, struct table entries);

/* Follow a path through any links. Return null if it leads to no entry. */
const struct entry *tree_resolve(struct table entries, const char *path);
struct table tree_find_copies(struct table entries);

/* ---- local.c and types.c: What put learns from local files. */

struct list local_scan_tree(const char *path, const char *place);
struct entry *local_scan_large_file(const char *path, const char *place);
struct bytes local_read_small_file(const char *path);
struct bytes local_read_part(const struct part *part);

/* Return a file's content type, or "" if we know none. */
const char *type_of(const char *name, struct bytes content);

/* ---- old.c: The layouts of 6.1 and 6.2. */

struct old_peeks {
    struct request *tree, *file; /* The second may be null. */
};

struct old_peeks old_peek(const char *place, bool wants_file);
bool old_may_exist(struct old_peeks peeks);
void old_request_more(struct old_peeks peeks); /* This only saves time. */

/* Return an old layout as a list of today, given the listing of PLACE/. */
struct list old_receive(const char *place, struct old_peeks peeks,
                        struct request *listing);

/* Return the place of which a key may be the old list, or null. */
const char *old_place_of(const char *key);
bool old_may_begin(const char *key, struct bytes start);
const char *old_list_key(const char *place, bool is_tree);
void old_delete(const struct list *old);

/* ---- place.c: What is stored at a place, and above it. */

struct place {
    const char *name;
    bool has_plain_key, has_claim;
    struct list list, old;
    struct table own_keys; /* Its locks, claims and pieces. */

    struct request *plain, *list_peek, *own_listing, *listing;
    struct old_peeks old_peeks;
};

/* These three are the steps of an inspection, so that many can share their
 * batches. The second step may be left out. */
struct place *place_request(const char *name);
void place_request_more(struct place *place);
void place_receive(struct place *place);

struct request *place_listing(struct place *place); /* That of PLACE/. */
bool place_has_tree(const struct place *place);     /* Finished or not. */

/* Return true if a place has nothing, except perhaps locks and a plain key. */
bool place_is_plain(const struct place *place);
bool has_keys_below(const char *name); /* Locks do not count. */

/* Die if a name, which is no tree or file itself, has keys below it. */
void refuse_folder(const char *name);
struct list list_receive(const char *place, struct request *peek);

/* Return the list of a tree in which a place lies. It is ABSENT if there is
 * none. For a writer, a tree that has only its claim counts too. */
struct list tree_above(const char *name, bool is_writer);

/* Finish an inspection, and die if nobody may change that place. */
void place_receive_for_writing(struct place *place);

/* Begin to find out whether a proxy merges the slashes in a path. */
void proxy_probe(void);
bool proxy_merges_slashes(void);
void check_slashes(void); /* Die if it does. */

/* ---- lock.c and sweep.c */

/* Wait for a place's lock, which we then hold until we exit. Commands with the
 * same goal do not wait for each other. */
void lock_for_put(const char *place, const char *goal, bool is_tree);

/* rm goes on without a lock if the store cannot take one. We call `recheck`
 * whenever another command may have had its turn. */
void lock_for_rm(const char *place, void (*recheck)(void));
bool lock_is_for_put(const struct key *key);

/* Delete keys under the lock. Each item of the table begins with a name. */
void delete_keys(struct table keys);
void delete_key(const char *key);

struct claim {
    const char *name;
    struct list list; /* It may be damaged. */
};

/* Return the claims among some keys of a place. */
struct table claims_read(const char *place, struct table own_keys);

/* Return those of some keys that a claim names with their size and sum. */
struct table claims_verify(struct table claims, struct table keys);

/* Return the keys below a place that lie in no inner tree or large file. */
struct table keys_outside_inner_places(struct place *place);
void sweep(struct place *place, const struct list *kept);

/* ---- survey.c: The trees and large files among many keys. */

struct thing {
    const char *name;
    uint64_t bytes;
    double time;
    bool exists, is_tree, is_old, is_complete, is_being_put;
    bool is_hidden;            /* It is a tree with a plain key beside it. */
    bool is_damaged, is_later; /* These are about its list. */
};

/* Return the things below a folder, given the listing of FOLDER/, sorted. */
struct table survey(const char *folder, struct request *listing,
                    bool includes_folder);

/* ---- The verbs. */

void put_tree(const char *path, const char *name);
void put_file(const char *path, uint64_t bytes, const char *name);
void get(const char *key, const char *path);
void ls(const char *folder);
void rm(const char *place_name);

#endif
