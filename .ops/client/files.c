/*
 * files.c - The command line of estoraje-files. Begin with files.h.
 */
#include "files.h"

const char *const COMMAND = "estoraje-files";
const char *const USAGE =
    "Usage: estoraje-files put PATH URL\n"
    "       estoraje-files get URL PATH\n"
    "       estoraje-files ls URL\n"
    "       estoraje-files rm URL\n\n"
    "put stores a directory or a file of any size at a URL, such as\n"
    "localhost:8000/dist-1.0. The files of a directory become keys with\n"
    "types, which a browser can open. A complete tree is never overwritten.\n"
    "If the URL of a file ends with a slash, its name is appended.\n\n"
    "get fetches that tree or file, a part of a tree, or any plain key, into\n"
    "a new PATH. If PATH ends with a slash, the name in the URL is "
    "appended.\n\n"
    "ls prints the trees and large files below a URL, oldest first. Each line\n"
    "has the time, the bytes, the kind, the state and the URL.\n\n"
    "rm removes one tree or file, finished or not.\n\n"
    "After a failure, run the same command again. A secured cluster needs\n"
    "https://, a password in ~/.netrc, and its certificate in the file that\n"
    "CURL_CA_BUNDLE names.\n";

#define WRONG_ORDER "the URL comes last for put, and first for get"

static void check_has_path(const char *key) {
    if (key[strspn(key, "/")] == '\0')
        misuse("the URL needs a path, as in localhost:8000/dist-1.0");
}

/* A write to one of these would import a file, remove a node, or damage a tree
 * or a large file. */
static void check_writable(const char *key) {
    const char *path = format("%s/", key + strspn(key, "/"));

    check_has_path(key);
    if (is_reserved(key) || starts_with(path, "_import/") ||
        starts_with(path, "_nodes/") || key_role(key) != ORDINARY ||
        key_role(format("%s/0000", key)) != ORDINARY)
        die("%s is reserved; choose another URL", url_show(key));
}

static void run_put(const char *path, const char *url) {
    struct stat facts = {};

    check_not_url(path, WRONG_ORDER);
    const char *key = url_parse_key(url);
    if (has_dot_step(key))
        misuse("the URL of put cannot have . or .. as a step of its path");
    if (stat(path, &facts) != 0 ||
        !(S_ISDIR(facts.st_mode) || S_ISREG(facts.st_mode)))
        die("%s is missing, or is neither a file nor a directory", path);

    if (S_ISDIR(facts.st_mode))
        key = path_trim(key);
    else if (ends_with(url, "/") || ends_with(key, "/"))
        key = format("%s%s", key, name_encode(path_last(path)));
    check_writable(key);
    process_begin(temporary_path("/tmp"), nullptr);
    if (S_ISDIR(facts.st_mode))
        put_tree(path, key);
    else
        put_file(path, (uint64_t)facts.st_size, key);
}

static void run_get(const char *url, const char *path) {
    check_not_url(path, WRONG_ORDER);
    const char *key = url_parse_key(url);
    const char *name = path_last(path_trim(key));

    check_has_path(key);
    if (ends_with(path, "/") && !is_inner_name(name))
        misuse("the URL does not end with the name of a file; add one to PATH");
    get(key,
        ends_with(path, "/") ? format("%s%s", path, name_decode(name)) : path);
}

static void run_ls(const char *url) {
    const char *key = url_parse_key(url);

    process_begin(temporary_path("/tmp"), nullptr);
    ls(ends_with(key, "/") ? path_parent(key) : key);
}

static void run_rm(const char *url) {
    const char *key = url_parse_key(url);

    if (ends_with(key, "/"))
        misuse("the URL of rm cannot end with a slash, as when a variable is "
               "empty");
    check_writable(key);
    process_begin(temporary_path("/tmp"), nullptr);
    rm(key);
}

int main(int count, char **arguments) {
    const char *verb = count > 1 ? arguments[1] : "";

    outcome = format("cannot %s: ", verb);
    for (int i = 1; i < count; i++)
        check_argument(arguments[i]);
    if (count == 4 && equals(verb, "put"))
        run_put(arguments[2], arguments[3]);
    else if (count == 4 && equals(verb, "get"))
        run_get(arguments[2], arguments[3]);
    else if (count == 3 && equals(verb, "ls"))
        run_ls(arguments[2]);
    else if (count == 3 && equals(verb, "rm"))
        run_rm(arguments[2]);
    else
        misuse("give put PATH URL, get URL PATH, ls URL or rm URL");
    process_exit(0);
}
