/*
 * Fuzz targets for everything that parses outside bytes (make fuzz).
 *
 * libFuzzer calls LLVMFuzzerTestOneInput() with one input after another. Each
 * input goes to a new node, through the same functions as in a real server. The
 * sanitizers report any misuse of memory. The environment controls the run:
 *
 *   TARGET    the name of a target in the table below
 *   SEEDS     a directory to which the target's seeds are written
 *   VERBOSE   if set, print the server's log and its HTTP responses
 */
#include "machine.h"

#include "etcd.h"
#include "http.h"
#include "log.h"
#include "peer.h"

static const struct target {
    const char *name;
    void (*fuzz)(struct slice input);
    void (*add_seeds)(struct slice unused);
} targets[] = {
    {"http", http_fuzz, http_add_seeds}, {"peer", peer_fuzz, peer_add_seeds},
    {"view", view_fuzz, view_add_seeds}, {"etcd", etcd_fuzz, etcd_add_seeds},
    {"log", log_fuzz, log_add_seeds},
};

static const struct target *target;
static char data_path[1000];
static int original_directory_fd;

static void enter_data_directory(void) {
    if (chdir(data_path) != 0)
        fuzz_fail("cannot enter the data directory");
}

/* Delete the node's files, and return to the directory that libFuzzer's
 * relative paths refer to. */
static void leave_data_directory(void) {
    DIR *directory = opendir(data_path);

    for (struct dirent *entry = readdir(directory); entry != NULL;
         entry = readdir(directory))
        if (entry->d_name[0] != '.')
            remove(entry->d_name);
    closedir(directory);
    if (fchdir(original_directory_fd) != 0)
        fuzz_fail("cannot leave the data directory");
}

static void remove_data_directory(void) {
    rmdir(data_path);
}

static const char *getenv_or(const char *name, const char *fallback) {
    const char *value = getenv(name);

    return value != NULL ? value : fallback;
}

int LLVMFuzzerInitialize(int *argc, char ***argv) {
    (void)argc;
    (void)argv;
    for (size_t i = 0; i < ARRAY_LENGTH(targets); i++)
        if (strcmp(targets[i].name, getenv_or("TARGET", "")) == 0)
            target = &targets[i];
    if (target == NULL)
        fuzz_fail("set TARGET to http, peer, view, etcd or log");
    machine.is_verbose = getenv("VERBOSE") != NULL;
    if (!machine.is_verbose && freopen("/dev/null", "w", stdout) == NULL)
        fuzz_fail("cannot open /dev/null");

    original_directory_fd = open(".", O_RDONLY);
    snprintf(data_path, sizeof data_path, "%s/estoraje-fuzz.XXXXXX",
             getenv_or("TMPDIR", "/tmp"));
    if (mkdtemp(data_path) == NULL)
        fuzz_fail("cannot create a temporary directory");
    atexit(remove_data_directory);

    seed_directory = getenv("SEEDS");
    if (seed_directory != NULL) {
        enter_data_directory();
        run_process(target->add_seeds, empty_slice);
        leave_data_directory();
    }
    return 0;
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t len) {
    machine.random_count = 0;
    enter_data_directory();
    target->fuzz((struct slice){data, len});
    leave_data_directory();
    return 0;
}
