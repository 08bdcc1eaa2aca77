/*
 * The harness for integration tests. Including this header provides all of
 * these:
 *
 *   util.h      clocks, random numbers, files and text
 *   process.h   child processes
 *   sandbox.h   the temporary directory, and cleanup after the program exits
 *   check.h     check(), wait_until() and skip_because()
 *   command.h   shell commands that run to completion
 *   client.h    a blocking HTTP client
 *   server.h    nodes, etcd and the ports that they listen on
 *   host.h      privileges and features that a machine may lack
 *
 * The few programs that need them also include wrapped.h, to run nodes under
 * another command, and faults.h, to inject clock and disk faults.
 *
 * The tests see estoraje as a user does: through its flags, its exit code, its
 * log, its files and its sockets. A typical program looks like this:
 *
 *   static void test_missing_key_is_404(void **state) {
 *       struct server *node = server_new("node");
 *
 *       (void)state;
 *       server_add_args(node, "-port 0 -peerPort 0");
 *       server_start(node);
 *       server_wait_ready(node);
 *       int status = request_status(node->port, "GET", "/key");
 *       check(status == 404, "got status %d", status);
 *       server_stop(node);
 *   }
 *
 *   int main(void) {
 *       const struct CMUnitTest tests[] = {
 *           isolated_test(test_missing_key_is_404),
 *       };
 *
 *       harness_init(300);
 *       return cmocka_run_group_tests(tests, NULL, NULL);
 *   }
 *
 * These environment variables affect every program:
 *
 *   ESTORAJE   The binary to test. The default is ./estoraje.
 *   ONLY       Run only the tests whose names match this pattern, in which *
 *              and ? are wildcards.
 *   KEEP       If set, keep the data directories and logs afterwards.
 */

#ifndef TEST_HARNESS_H
#define TEST_HARNESS_H

#include "check.h"
#include "client.h"
#include "command.h"
#include "host.h"
#include "process.h"
#include "sandbox.h"
#include "server.h"
#include "util.h"

/* Prepare the program to run tests. Call this once, from main(). The program is
 * killed after `time_limit_s` seconds, so choose a limit that only a hung
 * program would reach. */
static inline void harness_init(unsigned time_limit_s) {
    const char *filter = getenv("ONLY");

    setvbuf(stdout, NULL, _IOLBF, 0);
    signal(SIGPIPE, SIG_IGN);
    sandbox_create();
    alarm(time_limit_s);
    if (filter != NULL)
        cmocka_set_test_filter(filter);
}

/* An entry in cmocka's list of tests, for a test that starts its own servers.
 * They are cleaned up however the test ends. */
#define isolated_test(function) \
    cmocka_unit_test_teardown(function, servers_teardown)

#endif
