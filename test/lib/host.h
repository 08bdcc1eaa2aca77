/* Privileges and features that the machine may lack. Each function here skips
 * the current test, with a reason, if it cannot have what it needs. */

#ifndef TEST_HOST_H
#define TEST_HOST_H

#include "check.h"
#include "command.h"
#include "server.h"

static inline void require_ipv6(void) {
    struct sockaddr_in6 address = {.sin6_family = AF_INET6,
                                   .sin6_addr = IN6ADDR_LOOPBACK_INIT};
    int fd = socket(AF_INET6, SOCK_STREAM, 0);
    int result = bind(fd, (struct sockaddr *)&address, sizeof address);

    close(fd);
    if (result < 0)
        skip_because("the IPv6 loopback address ::1 is not available");
}

/* Require that `unshare -rm` can mount file systems that no other process sees.
 * Chroots and most containers do not allow that. */
static inline void require_private_mounts(void) {
    struct command_result probe;

    run_command(&probe, "unshare -rm mount -t tmpfs none %s", sandbox.dir);
    if (probe.exit_code != 0)
        skip_because("cannot mount in a private namespace (%.*s)",
                     (int)strcspn(probe.err, "\n"), probe.err);
}

/* Run `mount_script` in a new mount namespace, which is created with `unshare`
 * and the given flags. The script must mount a file system on the directory
 * "$0", and must not contain single quotes. Return a path through which other
 * processes can reach that file system; it is valid until the next call.
 *
 * An idle process keeps the namespace alive. Killing that process unmounts the
 * file system, so even a test that crashes leaves no mount behind. */
static inline const char *mount_private(const char *unshare_flags,
                                        const char *mount_script) {
    static char path[MAX_PATH];
    struct server *holder = server_new_command("mount", "unshare");
    char marker[MAX_PATH + sizeof ".mounted"];
    long deadline = now_ms() + TIMEOUT_MS;

    snprintf(marker, sizeof marker, "%s.mounted", holder->dir);
    server_add_args(holder,
                    "%s sh -ec 'mkdir $0; %s; : >%s; exec tail -f %s' %s",
                    unshare_flags, mount_script, marker, marker, holder->dir);
    server_start(holder);
    while (file_size(marker) < 0) {
        int exit_code = process_wait(holder->pid, POLL_INTERVAL_MS);
        if (exit_code >= 0) {
            struct command_result error;
            holder->pid = 0;
            run_command(&error, "head -n 1 %s | tr -d '\\n'", holder->log_path);
            skip_because("cannot mount a file system (%s)", error.out);
        }
        check(now_ms() < deadline, "timed out: %s", mount_script);
    }
    snprintf(path, sizeof path, "/proc/%d/root%.400s", (int)holder->pid,
             holder->dir);
    return path;
}

/* Mount an empty tmpfs of the given size for the rest of the test, and return
 * its path. This does not need root where user namespaces are allowed. */
static inline const char *mount_tmpfs(unsigned megabytes) {
    char script[MAX_PATH];

    snprintf(script, sizeof script, "mount -t tmpfs -o size=%um none $0",
             megabytes);
    return mount_private("-rm", script);
}

#endif
