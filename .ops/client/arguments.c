/*
 * arguments.c - The command line. No message may show a password.
 */
#include "client.h"

void misuse(const char *problem) {
    warn("%s (see %s -help)", problem, COMMAND);
    process_exit(2);
}

bool option_is(const char *argument, const char *name) {
    return equals(argument + (starts_with(argument, "--") ? 1 : 0), name);
}

const char *option_take(char ***arguments, const char *name) {
    const char *argument = **arguments;
    int name_len = (int)strcspn(argument, "=");

    if (!option_is(format("%.*s", name_len, argument), name))
        return nullptr;
    if (argument[name_len] == '=')
        return argument + name_len + 1;
    if ((*arguments)[1] == nullptr)
        return "";
    (*arguments)++;
    return **arguments;
}

void check_argument(const char *argument) {
    if (equals(argument, "-h") || option_is(argument, "-help")) {
        fputs(USAGE, stdout);
        process_exit(0);
    }

    /* An option of curl may have a password in it, so we cut that off. */
    if (argument[0] == '-')
        misuse(format("unknown option %.*s", (int)strcspn(argument, ":="),
                      argument));
    if (argument[0] == '\0')
        misuse("an argument is empty");
}

void check_not_url(const char *path, const char *problem) {
    const char *colon = strchr(path, ':');
    bool has_password = colon != nullptr && strchr(colon, '@') != nullptr;
    bool has_scheme = strstr(path, "://") != nullptr;

    if ((has_password || has_scheme) && access(path, F_OK) != 0)
        misuse(problem);
}
