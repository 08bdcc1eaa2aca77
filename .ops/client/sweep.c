/*
 * sweep.c - Delete what earlier commands have left at a place.
 *
 * A piece or a claim is ours by the shape of its key. The file of a tree has an
 * ordinary key, which another program may have stored. It counts as ours only
 * if a claim names it, and it has that size and sum. The claim is deleted after
 * its files, so a sweep can be repeated.
 */
#include "files.h"

struct table claims_read(const char *place, struct table own_keys) {
    struct table gets = {}, claims = {};

    FOR_EACH(struct key, key, own_keys)
        if (key_role(key->name) == CLAIM)
            table_add(&gets, http_get(key->name, key->bytes));
    FOR_EACH(struct request, get, gets) {
        struct claim *claim =
            NEW(struct claim, get->target, list_parse(place, http_text(get)));

        if (claim->list.is_later)
            die("the claim %s %s", url_show(claim->name), claim->list.problem);
        table_add(&claims, claim);
    }
    return claims;
}

struct table claims_verify(struct table claims, struct table keys) {
    struct table parts = {}, gets = {}, verified = {};

    FOR_EACH(struct claim, claim, claims) {
        struct table named = list_parts(&claim->list);

        FOR_EACH(struct part, part, named) {
            const struct key *key = table_find(keys, part->name);

            if (key == nullptr || key->bytes != part->bytes)
                continue;
            table_add(&parts, part);
            table_add(&gets, http_get(key->name, key->bytes));
        }
    }
    FOR_EACH(struct part, part, parts) {
        struct bytes value = http_body(table_at(gets, part_index));

        progress("checking file", part_index + 1, parts.count);
        if (equals(sum_of(value.data, value.len), part->file->sum))
            table_add(&verified, part);
        free(value.data);
    }
    return table_sorted(verified);
}

static bool is_below_any(const char *key, struct table things) {
    FOR_EACH(struct thing, thing, things) {
        size_t len = strlen(thing->name);

        if (starts_with(key, thing->name) && key[len] == '/')
            return true;
    }
    return false;
}

/* What looks like an old layout inside a tree may well be that tree's files. */
struct table keys_outside_inner_places(struct place *place) {
    struct table things = survey(place->name, place_listing(place), false);
    struct table inner = {}, keys = {};

    FOR_EACH(struct thing, thing, things)
        if (!thing->is_old)
            table_add(&inner, thing);
    FOR_EACH_KEY(key, place_listing(place))
        if (key_role(key.name) == ORDINARY && !is_below_any(key.name, inner))
            table_add(&keys,
                      NEW(struct key, format("%s", key.name), key.bytes));
    return table_sorted(keys);
}

/* Delete the claims other than that of the tree which stays, and their
 * files. */
static void sweep_claims(struct place *place, const struct list *kept,
                         struct table kept_parts) {
    struct table other_keys = {}, suspects = {};

    FOR_EACH(struct key, key, place->own_keys)
        if (kept->type != TREE || !equals(key->name, claim_key(kept)))
            table_add(&other_keys, key);

    struct table claims = claims_read(place->name, other_keys);
    if (claims.count == 0)
        return;

    struct table keys = keys_outside_inner_places(place);
    FOR_EACH(struct key, key, keys)
        if (table_find(kept_parts, key->name) == nullptr)
            table_add(&suspects, key);
    delete_keys(claims_verify(claims, suspects));
    delete_keys(claims);
}

/* We delete only pieces and claims that our inspection of the place has found.
 * So whatever a command with the same goal has stored since then stays. */
void sweep(struct place *place, const struct list *kept) {
    struct table kept_parts = list_parts(kept), pieces = {};

    FOR_EACH(struct key, key, place->own_keys) {
        enum role role = key_role(key->name);
        const char *version =
            role == VERSION ? key->name : path_parent(key->name);
        bool is_kept = table_find(kept_parts, key->name) != nullptr ||
                       list_find_version(kept, version) != nullptr;

        if (role != LOCK && role != CLAIM && !is_kept)
            table_add(&pieces, key);
    }
    delete_keys(pieces);
    sweep_claims(place, kept, kept_parts);
}
