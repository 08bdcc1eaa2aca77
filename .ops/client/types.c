/*
 * types.c - The content type of a small file, by the system's table.
 */
#include "files.h"

#include <ctype.h>

/* Debian, RHEL and Alpine have the first, a Mac the second, and FreeBSD the
 * third. */
static const char *const TABLES[] = {
    "/etc/mime.types",
    "/etc/apache2/mime.types",
    "/usr/local/etc/mime.types",
};

struct extension {
    const char *name, *type;
};

static char *in_lower_case(const char *text) {
    char *copy = format("%s", text);

    for (char *at = copy; *at != '\0'; at++)
        *at = (char)tolower((unsigned char)*at);
    return copy;
}

/* Return the lines of the first table that exists. */
static struct table read_lines(void) {
    for (size_t i = 0; i < COUNT(TABLES); i++)
        if (access(TABLES[i], R_OK) == 0)
            return split(file_text(TABLES[i]).data, '\n');
    warn("%s is missing, so new files get no types; install media-types, or "
         "mailcap",
         TABLES[0]);
    return (struct table){};
}

/* The first line with an extension counts, so we add the lines backwards. */
static struct table read_extensions(void) {
    struct table lines = read_lines(), extensions = {};

    for (size_t i = lines.count; i > 0; i--) {
        char *line = lines.items[i - 1], *name;
        char *type = line[0] != '#' ? strtok(line, " \t\r") : nullptr;

        while (type != nullptr && (name = strtok(nullptr, " \t\r")) != nullptr)
            table_add(&extensions,
                      NEW(struct extension, in_lower_case(name), type));
    }
    table_add(&extensions, NEW(struct extension, "log", "text/plain"));
    return table_sorted(extensions);
}

/* This follows RFC 3629, which has no long forms and no surrogates. */
static bool is_utf8(struct bytes text) {
    static const uint32_t SMALLEST[] = {0, 0x80, 0x800, 0x10000};
    const unsigned char *at = (unsigned char *)text.data, *end = at + text.len;

    while (at < end) {
        unsigned first = *at++;
        int more = (first >= 0xc0) + (first >= 0xe0) + (first >= 0xf0);
        uint32_t code = first & 0x3fU >> more;

        if (first < 0x80)
            continue;
        if (more == 0 || first >= 0xf8 || end - at < more)
            return false;
        for (int i = 0; i < more; i++, at++) {
            if (*at >> 6 != 2)
                return false;
            code = code << 6 | (*at & 0x3f);
        }
        if (code < SMALLEST[more] || code > 0x10ffff || code >> 11 == 0x1b)
            return false;
    }
    return true;
}

static const char *look_up(const char *name) {
    static struct table extensions;

    if (extensions.count == 0)
        extensions = read_extensions();

    const struct extension *found = table_find(extensions, in_lower_case(name));
    return found != nullptr ? found->type : "";
}

/* Text that is not UTF-8 gets no charset, so that a page can name its own. */
const char *type_of(const char *name, struct bytes content) {
    const char *dot = strrchr(path_last(name), '.');
    const char *type = dot != nullptr ? look_up(dot + 1) : "";

    if (starts_with(type, "text/") && is_utf8(content))
        return format("%s; charset=utf-8", type);
    return type;
}
