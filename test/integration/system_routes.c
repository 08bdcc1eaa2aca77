/* The routes that are not keys, as a standalone node serves them: health
 * checks, status, discovery, metrics and administration. */

#include "../lib/pipeline.h"

/* Check that the response body contains a text, given as a printf() format.
 * Whitespace in the body is ignored, so the layout of JSON does not matter. */
static void check_body_contains(const struct client *c, const char *format,
                                ...) {
    char *compact = realloc_or_abort(NULL, c->body_len + 1);
    char expected[MAX_HEADER_VALUE];
    size_t len = 0;
    va_list args;

    va_start(args, format);
    vsnprintf(expected, sizeof expected, format, args);
    va_end(args);
    for (size_t i = 0; i < c->body_len; i++) {
        if (!isspace((unsigned char)c->body[i]))
            compact[len++] = c->body[i];
    }
    compact[len] = '\0';
    bool is_found = strstr(compact, expected) != NULL;
    free(compact);
    check(is_found, "expected %s in:\n%s", expected, c->body);
}

/* Return a client that holds the successful response to GET `target`. */
static struct client get_route(const char *target) {
    struct client c = client_make(shared_node->port);

    expect_get(&c, target, 200);
    return c;
}

static void test_root_shows_curl_examples(void **state) {
    struct client c = get_route("/");

    (void)state;
    check_body_contains(&c, "curl");
    check_body_contains(&c, "127.0.0.1:%d/", c.port);
    client_free(&c);
}

static void test_health_supports_get_and_head(void **state) {
    (void)state;
    CHECK_PIPELINE({
        {"GET /_health", .status = 200},
        {"HEAD /_health?v=3", .status = 200},
    });
}

static void test_healthy_node_is_not_degraded(void **state) {
    struct client c = get_route("/_ready");

    (void)state;
    check(strstr(c.body, "degraded") == NULL, "got: %s", c.body);
    client_free(&c);
}

static void test_cluster_status_describes_the_node(void **state) {
    struct client c = get_route("/_cluster_status");

    (void)state;
    check_body_contains(&c, "{\"name\":\"node1\",\"view\":");
    check_body_contains(&c, "\"partitions\":16,\"moving\":0,"
                            "\"nodes\":[{\"name\":\"node1\",");
    check_body_contains(
        &c, "\"host\":\"127.0.0.1:%d\",\"peer\":\"127.0.0.1:", c.port);
    check_body_contains(&c, "\"zone\":\"");
    check_body_contains(&c, "\"status\":\"Ready\",\"alive\":true,"
                            "\"etcd\":false,"
                            "\"partitions\":16,\"leads\":16,");
    check_body_contains(&c, ",\"keys\":");
    check_body_contains(&c, ",\"bytes\":");
    check_body_contains(&c, ",\"slot\":0}],\"replica_sets\":[[0],[0],");
    client_free(&c);
}

static void test_nodes_lists_the_replicas_of_a_key(void **state) {
    struct client c = get_route("/_nodes/any/key");

    (void)state;
    check_body_contains(&c, "[\"127.0.0.1:%d\"]", c.port);
    check(strstr(c.headers, "\r\nEstoraje-Partition: ") != NULL, "got:\n%s",
          c.headers);
    client_free(&c);
}

static void test_ring_is_a_web_page(void **state) {
    struct client c = get_route("/_ring");

    (void)state;
    check(response_matches_header(&c, "Content-Type: text/html"), "got:\n%s",
          c.headers);
    check_body_contains(&c, "</script>");
    client_free(&c);
}

static void test_discovery_lists_the_node_as_json(void **state) {
    struct client c = get_route("/_nodes_discovery");

    (void)state;
    check_body_contains(&c, "[{\"Name\":\"node1\",\"Host\":\"");
    check_body_contains(
        &c, "\"ApiHost\":\"127.0.0.1:%d\",\"Status\":\"Ready\"}]", c.port);
    client_free(&c);
}

static void test_plain_discovery_has_one_line_per_node(void **state) {
    struct client c = get_route("/_nodes_discovery_plain");

    (void)state;
    check_body_contains(&c, "127.0.0.1:%d", c.port);
    check(text_is_one_line(c.body), "got:\n%s", c.body);
    client_free(&c);
}

/* promtool is optional. If it is installed, it also validates the text. */
static void test_metrics_use_the_prometheus_format(void **state) {
    struct client c = get_route("/_metrics");
    const char *type = "Content-Type: text/plain; version=0.0.4";
    struct command_result result;

    (void)state;
    check(response_matches_header(&c, type), "got:\n%s", c.headers);
    check_body_contains(&c, "#TYPEestoraje_keysgauge");
    check_body_contains(&c, "#TYPEestoraje_bytesgauge");
    client_free(&c);

    run_command(&result, "command -v promtool");
    if (result.exit_code != 0)
        return;
    run_command(&result,
                "curl -sS 127.0.0.1:%d/_metrics | promtool check metrics",
                shared_node->port);
    check(result.exit_code == 0, "%s%s", result.out, result.err);
}

static void test_writing_to_a_system_route_is_403(void **state) {
    (void)state;
    CHECK_EXCHANGE("POST /_health", .content = "1", .status = 403);
    CHECK_EXCHANGE("DELETE /_health", .status = 403);
}

static void test_unsupported_method_is_405(void **state) {
    (void)state;
    CHECK_EXCHANGE("PATCH /_health", .status = 405,
                   .header = "Allow: GET, HEAD, OPTIONS");
}

static void test_invalid_target_is_rejected(void **state) {
    (void)state;
    CHECK_EXCHANGE("GET /?a", .status = 400);
    CHECK_EXCHANGE("GET /_nodes/", .status = 400);
    CHECK_EXCHANGE("GET /_nodes/%zz", .status = 400);
}

/* ---- Decommissioning */

static void test_decommissioning_unknown_node_is_404(void **state) {
    (void)state;
    CHECK_EXCHANGE("DELETE /_nodes/delete/{key}", .status = 404);
}

static void test_decommissioning_the_only_node_is_409(void **state) {
    (void)state;
    CHECK_EXCHANGE("DELETE /_nodes/delete/node1", .status = 409);
}

static void test_decommissioning_requires_the_secret(void **state) {
    const char *target = "/_nodes/delete/unknown";
    struct command_result result;
    char flags[MAX_COMMAND];

    (void)state;

    /* Trailing whitespace is not part of the secret, but the inner space is. */
    run_command(&result, "echo 'a b ' >%s/secret", sandbox.dir);
    snprintf(flags, sizeof flags, "-secretFile %s/secret", sandbox.dir);
    struct server *node = server_start_standalone(flags);
    struct client c = client_make(node->port);

    expect_status(&c, "DELETE", target, NULL, NULL, 403);
    expect_status(&c, "DELETE", target, "Authorization: Bearer a\r\n", NULL,
                  403);
    expect_status(&c, "DELETE", target, "Authorization: Basic a b\r\n", NULL,
                  403);
    expect_status(&c, "DELETE", target, "Authorization: Bearer a b\r\n", NULL,
                  404);

    /* Keys need no secret. */
    expect_put(&c, "/key", "1", 201);
    client_free(&c);
    server_stop(node);
}

int main(void) {
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(test_root_shows_curl_examples),
        cmocka_unit_test(test_health_supports_get_and_head),
        cmocka_unit_test(test_healthy_node_is_not_degraded),
        cmocka_unit_test(test_cluster_status_describes_the_node),
        cmocka_unit_test(test_nodes_lists_the_replicas_of_a_key),
        cmocka_unit_test(test_ring_is_a_web_page),
        cmocka_unit_test(test_discovery_lists_the_node_as_json),
        cmocka_unit_test(test_plain_discovery_has_one_line_per_node),
        cmocka_unit_test(test_metrics_use_the_prometheus_format),
        cmocka_unit_test(test_writing_to_a_system_route_is_403),
        cmocka_unit_test(test_unsupported_method_is_405),
        cmocka_unit_test(test_invalid_target_is_rejected),
        cmocka_unit_test(test_decommissioning_unknown_node_is_404),
        cmocka_unit_test(test_decommissioning_the_only_node_is_409),
        cmocka_unit_test(test_decommissioning_requires_the_secret),
    };

    harness_init(300);
    return run_tests_with_shared_node(tests);
}
