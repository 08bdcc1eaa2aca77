/*
 * names.c - Keys, paths and URLs.
 */
#include "client.h"

#include <ctype.h>

/* Besides letters and digits, these stand for themselves. */
#define CANONICAL "/-._~:@=,"
#define STORED    CANONICAL "!$&'()*+;"

/* ---- Keys. */

static bool is_escape(const char *text) {
    return text[0] == '%' && isxdigit((unsigned char)text[1]) &&
           isxdigit((unsigned char)text[2]);
}

/* Return the next byte of a name, which may be an escape, and move past it. */
static char take_byte(const char **at) {
    if (!is_escape(*at))
        return *(*at)++;

    char digits[] = {(*at)[1], (*at)[2], '\0'};
    *at += strlen("%XX");
    return (char)strtoul(digits, nullptr, 16);
}

/* Print a byte as a part of a name, and return the place after it. */
static char *print_byte(char *to, char byte, const char *punctuation) {
    bool is_punctuation = byte != '\0' && strchr(punctuation, byte) != nullptr;

    if (!isalnum((unsigned char)byte) && !is_punctuation)
        return to + sprintf(to, "%%%02X", (unsigned char)byte);
    *to = byte;
    return to + 1;
}

static char *respell(char *to, const char *spelling, const char *punctuation) {
    char *end = to;

    while (*spelling != '\0')
        end = print_byte(end, take_byte(&spelling), punctuation);
    *end = '\0';
    return to;
}

char *name_canonical(char *to, const char *spelling) {
    return respell(to, spelling, CANONICAL);
}

char *name_as_stored(char *to, const char *spelling) {
    return respell(to, spelling, STORED);
}

char *canonical(const char *spelling) {
    return name_canonical(allocate(3 * strlen(spelling) + 1), spelling);
}

char *name_encode(const char *bytes) {
    char *name = allocate(3 * strlen(bytes) + 1), *end = name;

    while (*bytes != '\0')
        end = print_byte(end, *bytes++, CANONICAL);
    return name;
}

char *name_decode(const char *name) {
    char *bytes = allocate(strlen(name) + 1), *end = bytes;

    while (*name != '\0')
        *end++ = take_byte(&name);
    return bytes;
}

/* The stored form of a canonical key is never the longer one. */
bool key_fits(const char *key) {
    return strlen(key) <= KEY_MAX ||
           strlen(name_as_stored(allocate(strlen(key) + 1), key)) <= KEY_MAX;
}

bool is_reserved(const char *key) {
    static const char *const PATHS[] = {"",
                                        "_health",
                                        "_ready",
                                        "_metrics",
                                        "_export",
                                        "_import",
                                        "_cluster_status",
                                        "_nodes_discovery",
                                        "_nodes_discovery_plain"};

    for (size_t i = 0; i < COUNT(PATHS); i++)
        if (equals(key, PATHS[i]))
            return true;
    return starts_with(key, "_nodes/");
}

/* ---- Paths. */

bool has_dot_step(const char *path) {
    const char *steps = format("/%s/", path);

    return strstr(steps, "/./") != nullptr || strstr(steps, "/../") != nullptr;
}

const char *path_last(const char *path) {
    const char *slash = strrchr(path, '/');

    return slash != nullptr ? slash + 1 : path;
}

char *path_parent(const char *path) {
    const char *slash = strrchr(path, '/');

    return format("%.*s", slash != nullptr ? (int)(slash - path) : 0, path);
}

char *path_join(const char *directory, const char *name) {
    return format("%s%s%s", directory, directory[0] != '\0' ? "/" : "", name);
}

char *path_trim(const char *path) {
    int len = (int)strlen(path);

    while (len > 1 && path[len - 1] == '/')
        len--;
    return format("%.*s", len, path);
}

/* ---- URLs. */

const char *origin;
static const char *shown_origin;

/* Set both origins, and return the path of a URL, with its first slash. */
static const char *url_parse(const char *url) {
    const char *scheme = starts_with(url, "https://") ? "https://" : "http://";
    bool has_scheme = starts_with(url, scheme);
    const char *rest = has_scheme ? url + strlen(scheme) : url;
    char *authority = format("%.*s", (int)strcspn(rest, "/"), rest);
    const char *path = rest + strlen(authority);
    const char *at = strrchr(authority, '@');
    const char *host = at != nullptr ? at + 1 : authority;
    const char *colon =
        strchr(host + (*host == '[' ? strcspn(host, "]") : 0), ':');
    bool has_bad_port = colon != nullptr && !consists_of(colon + 1, DIGITS);

    if (strpbrk(url, "?# \t\n\v\f\r") != nullptr)
        misuse("write a ?, a # or a space in a URL as %3F, %23 or %20");
    if (!has_scheme && strstr(url, ":/") != nullptr)
        misuse("the scheme of a URL must be http:// or https://");

    /* In me:se/cret@host, curl would take me:se for the host, and print it. */
    if (strchr(path, '@') != nullptr && (at != nullptr || has_bad_port))
        misuse("write a / in a password as %2F, and an @ in a key as %40");
    if (host[0] == '\0')
        misuse("the URL has no host");
    if (at != nullptr && !has_scheme)
        misuse("a URL with a password must begin with https://, or with "
               "http:// to send it in clear text");
    origin = format("%s%s", scheme, authority);
    shown_origin = format("%s%s", scheme, host);
    return path;
}

const char *url_parse_key(const char *url) {
    const char *path = url_parse(url);

    for (const char *at = path; *at != '\0'; at++)
        if (*at == '%' && !is_escape(at))
            misuse("write a % in a URL as %25");
    return canonical(path[0] == '/' ? path + 1 : path);
}

void url_parse_store(const char *url) {
    if (strpbrk(url, "?#") != nullptr)
        misuse("the URL of a store cannot have ? or #; estoraje-restore can "
               "use -prefix");

    const char *path = url_parse(url);
    if (strchr(path, '@') != nullptr)
        misuse("write a / in a password as %2F");
    if (ends_with(path, "/"))
        path = path_parent(path);
    origin = format("%s%s", origin, path);
    shown_origin = format("%s%s", shown_origin, path);
}

const char *url_show(const char *key) {
    return format("%s/%s", shown_origin, key);
}
