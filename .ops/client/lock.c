/*
 * lock.c - A lock on a place, in a store that has no conditional writes.
 *
 * A command stores a key of its own, and then lists the locks of the others. Of
 * two commands, the one that stores its key later finds the other's. Whoever
 * finds a rival deletes its own key, and tries again after a random time.
 *
 * A lock has a TTL, so that of a command which has died goes away by itself. We
 * assume that no write is under way by then. The ten minutes allow for that:
 *
 *     4   the lease: we abort when our last good renewal began that long ago
 *     2   for a request that we have sent
 *     2   for clocks that differ, once for the TTL and once for the versions
 *     2   to spare
 *
 * A write without a clear answer may still take effect. So after one, we leave
 * our lock to expire. That write then loses against those of the next holder.
 */
#include "files.h"

constexpr int MINUTE = 60;
constexpr int LOCK_SECONDS = 10 * MINUTE;
constexpr int LEASE_SECONDS = 4 * MINUTE;
constexpr int RENEWAL_SECONDS = 20; /* The longest that a renewal may take. */

/* A supervisor usually sends SIGKILL about ten seconds after SIGTERM. */
constexpr int GRACE_SECONDS = 4;
constexpr int RELEASE_SECONDS = 3;

#define RM_GOAL "rm"

static struct {
    const char *place, *goal;
    bool covers_below, is_optional;
    void (*recheck)(void); /* Only rm has this. */

    const char *key; /* It is null unless that key may exist. */
    bool is_held, has_waited;
    struct moment renewed_at, tried_at;
} lock;

/* ---- Our own key. */

static struct request lock_request(enum method method, int seconds_max) {
    const char *ttl = method == PUT ? format("TTL: %d", LOCK_SECONDS) : nullptr;

    return (struct request){method, lock.key, ttl, .seconds_max = seconds_max,
                            .is_for_lock = true};
}

/* Renew the lock each minute, or more often after a failure. */
static void renew(void) {
    if (!lock.is_held)
        return;
    if (seconds_since(lock.renewed_at) >= LEASE_SECONDS) {
        (void)http_wind_down(0);
        die("the lock of %s has not been renewed for four minutes; run this "
            "again",
            url_show(lock.place));
    }
    if (seconds_since(lock.renewed_at) < MINUTE ||
        seconds_since(lock.tried_at) < RENEWAL_SECONDS)
        return;

    struct request put = lock_request(PUT, RENEWAL_SECONDS);
    lock.tried_at = moment_now();
    bool is_renewed = http_try(&put);
    if (is_renewed)
        lock.renewed_at = lock.tried_at;
    if (put.status == 507 && lock.is_optional)
        lock.is_held = false;
}

/* If this fails, the lock expires. That is no reason for us to fail. */
static void release(void) {
    bool has_no_doubt = http_wind_down(GRACE_SECONDS);
    struct moment began = moment_now();

    if (lock.key == nullptr || !has_no_doubt)
        return;
    for (int tries = 0; tries < 3; tries++) {
        struct request delete = lock_request(DELETE, RELEASE_SECONDS);
        bool is_released = http_try(&delete);

        if (is_released || seconds_since(began) >= RELEASE_SECONDS)
            return;
    }
}

/* Each try has a new key. If we used the old key again, our DELETE of it might
 * take effect late, and remove the lock while we rely on it. */
static void store(void) {
    const char *key = format("%s//lock-%s-%016" PRIx64, lock.place, lock.goal,
                             random_number());

    if (!key_fits(key) && lock.is_optional)
        return;
    if (!key_fits(key))
        die("the key of the lock has over 1,024 bytes; shorten the URL");
    lock.key = key;
    lock.renewed_at = lock.tried_at = moment_now();

    struct request put = lock_request(PUT, 0);
    lock.is_held = http_send_if_room(&put);
    if (!lock.is_held && !lock.is_optional)
        die("%s: %s", url_show(lock.place), failure_explain(&put));
}

static void withdraw(void) {
    if (lock.key == nullptr)
        return;
    lock.is_held = false;
    http_queue(lock_request(DELETE, 0));
    http_finish();
    lock.key = nullptr;
}

/* ---- The keys of others. */

static bool has_goal(const char *key, const char *goal) {
    return starts_with(key + key_place_len(key), format("//lock-%s-", goal));
}

bool lock_is_for_put(const struct key *key) {
    return key_role(key->name) == LOCK && key->bytes == 0 &&
           !has_goal(key->name, RM_GOAL);
}

/* Ask for the ETags of the locks of this place with other goals, of the places
 * above it, and for a tree of those below it. Return those requests. */
static struct table request_others(void) {
    const char *shared = format("%s//lock-%s-", lock.place, lock.goal);
    struct table listings = {}, heads = {};

    table_add(
        &listings,
        http_list(format(lock.covers_below ? "%s/" : "%s//lock-", lock.place)));
    for (char *at = path_parent(lock.place); *at != '\0'; at = path_parent(at))
        table_add(&listings, http_list(format("%s//lock-", at)));
    FOR_EACH(struct request, listing, listings)
        FOR_EACH_KEY(key, listing)
            if (key_role(key.name) == LOCK && key.bytes == 0 &&
                !starts_with(key.name, shared))
                table_add(&heads, http_head(format("%s", key.name)));
    return heads;
}

/* Return a time that the store's clocks have certainly reached. That is the
 * time of our own fresh lock. Without one, we take the newest lock that we have
 * seen, and add how long we have watched it. */
static double store_time(struct table heads) {
    static double newest;
    static struct moment seen_at;

    if (lock.is_held)
        return http_write_time(http_head(lock.key));
    FOR_EACH(struct request, head, heads) {
        double time = http_write_time(head);

        if (time > newest) {
            newest = time;
            seen_at = moment_now();
        }
    }
    return newest + least_seconds_since(seen_at);
}

struct rival {
    const char *key; /* It is null if there is no rival. */
    double seconds_left;
};

/* A proxy may have given a lock a longer TTL, so we go by its last renewal. We
 * delete one that is too old, since ls cannot tell that it no longer counts. */
static struct rival find_rival(void) {
    struct table heads = request_others();
    double now = heads.count > 0 ? store_time(heads) : 0;

    FOR_EACH(struct request, head, heads) {
        const char *key = head->target;
        double seconds_left = http_write_time(head) + LOCK_SECONDS - now;

        if (!http_exists(head))
            continue;
        if (seconds_left > 0)
            return (struct rival){key, seconds_left};
        if (key_is_our_lock(key))
            http_queue((struct request){DELETE, key, .is_for_lock = true});
    }
    return (struct rival){};
}

static void announce_wait(struct rival rival) {
    const char *place =
        format("%.*s", (int)key_place_len(rival.key), rival.key);
    int minutes = rival.seconds_left < LOCK_SECONDS
                      ? (int)rival.seconds_left / MINUTE + 1
                      : LOCK_SECONDS / MINUTE;

    warn("waiting for %s at %s; if that command has died, this takes at most "
         "%d minutes",
         has_goal(rival.key, RM_GOAL) ? "an rm" : "a put", url_show(place),
         minutes);
}

/* ---- Taking the lock. */

static void acquire(void) {
    constexpr uint64_t PAUSE_MAX_MS = 3200;

    before_exit = release;
    http_heartbeat = renew;
    for (uint64_t limit_ms = 100;;) {
        store();
        struct rival rival = find_rival();
        if (rival.key == nullptr)
            return;
        if (!lock.has_waited)
            announce_wait(rival);
        lock.has_waited = true;
        withdraw();
        pause_ms(limit_ms / 4 + random_number() % limit_ms);
        limit_ms = limit_ms < PAUSE_MAX_MS ? 2 * limit_ms : limit_ms;
    }
}

void lock_for_put(const char *place, const char *goal, bool is_tree) {
    lock = (typeof(lock)){place, goal, .covers_below = is_tree};
    acquire();
}

void lock_for_rm(const char *place, void (*recheck)(void)) {
    lock =
        (typeof(lock)){place, RM_GOAL, .is_optional = true, .recheck = recheck};
    acquire();
    if (lock.has_waited)
        recheck();
}

/* ---- Deleting. An rm without a lock tries for one before each batch, since
 * its deletes make room, also for a put. */

void delete_keys(struct table keys) {
    for (size_t first = 0; first < keys.count; first += BATCH_REQUESTS) {
        struct table batch = table_range(keys, first, BATCH_REQUESTS);

        assert(lock.is_held || lock.is_optional);
        if (!lock.is_held) {
            withdraw();
            acquire();
            lock.recheck();
        }
        progress("deleting key", first + 1, keys.count);
        FOR_EACH(const char *, name, batch)
            http_delete(*name);
        http_finish();
    }
}

void delete_key(const char *key) {
    struct table keys = {};

    table_add(&keys, NEW(struct key, key, 0));
    delete_keys(keys);
}
