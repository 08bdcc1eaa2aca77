/* Programs that people already have, against a standalone node. Each of them
 * treats URLs and headers in its own way, which a test with raw requests can
 * only guess at. A test is skipped if its program is not installed. */

#include "../lib/api.h"

static void skip_unless_works(const char *command, const char *name) {
    struct command_result probe;

    run_command(&probe, "%s", command);
    if (probe.exit_code != 0)
        skip_because("%s is not installed", name);
}

/* ---- Keys that clients are likely to alter */

static const char *const awkward_keys[] = {
    "etc/conf", "/etc/conf",    "//etc/conf", "/",
    "dir",      "dir/",         "b",          "a//b",
    "a/../b",   "a/./b",        "../b",       "a/..",
    "a\\..\\b", "./",           "../",        "...",
    "%2E",      "_next/app.js", "_ready/",    "/_nodes/b",
    "?key=b",   "a+b c#d",      "[1-2]{a,b}", "caf\xc3\xa9\xff",
    "\t\n"};

/* Start a node and store the awkward keys. Each value is a different number. */
static struct server *start_with_awkward_keys(const char *flags) {
    struct server *node = server_start_standalone(flags);
    struct client c = client_make(node->port);

    for (size_t i = 0; i < ARRAY_LEN(awkward_keys); i++) {
        const char *key = awkward_keys[i];
        char target[MAX_PATH], value[16];
        char *end = target + sprintf(target, "/");

        for (; *key != '\0'; key++)
            end += sprintf(end, "%%%02x", (unsigned char)*key);
        snprintf(value, sizeof value, "(%zu)", i);
        expect_put(&c, target, value, 201);
    }
    client_free(&c);
    return node;
}

/* Check that a client's output has the value of every awkward key once. */
static void check_every_key_was_read(const struct command_result *result) {
    for (size_t i = 0; i < ARRAY_LEN(awkward_keys); i++) {
        char value[16];

        snprintf(value, sizeof value, "(%zu)", i);
        check(text_count(result->out, value) == 1, "wrong value for %s:\n%s%s",
              awkward_keys[i], result->out, result->err);
    }
}

/* ---- curl, Python and git */

static void test_curl_reads_every_listed_key(void **state) {
    struct server *node = start_with_awkward_keys("-partitions 1");
    struct command_result result;

    (void)state;
    run_command(&result,
                "url=http://127.0.0.1:%d/; curl -sS \"$url?list\" | "
                "sed \"s|^|$url|\" | xargs curl -sS",
                node->port);
    check_every_key_was_read(&result);
}

static void test_curl_form_upload_gets_advice(void **state) {
    struct server *node = server_start_standalone("-partitions 1");
    struct command_result result;

    (void)state;
    run_command(&result, "curl -sS -F file=@/dev/null 127.0.0.1:%d/a",
                node->port);
    check(strstr(result.out, "curl -T") != NULL, "got: %s", result.out);
}

static void test_python_reads_every_listed_key(void **state) {
    struct command_result result;

    (void)state;
    skip_unless_works("python3 -c 'import requests'", "Python's requests");
    struct server *node = start_with_awkward_keys("-partitions 1");
    run_command(
        &result,
        "python3 -c 'import requests\n"
        "url = \"http://127.0.0.1:%d/\"\n"
        "for line in requests.get(url, {\"list\": \"\"}).text.split():\n"
        "    print(requests.get(url + line).text)'",
        node->port);
    check_every_key_was_read(&result);
}

/* git begins with GET /repo/info/refs?service=git-upload-pack. */
static void test_git_clones_uploaded_files(void **state) {
    struct command_result result;

    (void)state;
    skip_unless_works("command -v git", "git");
    struct server *node = server_start_standalone("-partitions 1");
    run_command(
        &result,
        "set -e; url=http://127.0.0.1:%d/repo; cd %s; git init -q repo; cd "
        "repo; "
        "git -c user.name=a -c user.email=a@b commit -q --allow-empty -m "
        "hello; "
        "git update-server-info; cd .git; "
        "find HEAD info objects -type f -exec curl -sST {} $url/{} ';'; "
        "git clone -q $url ../../clone; git -C ../../clone log",
        node->port, sandbox.dir);
    check(strstr(result.out, "hello") != NULL, "%s", result.err);
}

/* ---- A browser */

/* Store a page on `site`, without a content type, and let a browser run it. The
 * page's script finds the URL of `node` in the variable `url`. The result is
 * the final text of the page. */
static void browser_run(struct command_result *result,
                        const struct server *site, const struct server *node,
                        const char *script) {
    struct client c = client_make(site->port);
    char page[MAX_COMMAND];

    snprintf(page, sizeof page,
             "<!DOCTYPE html><body><script type=module>\n"
             "const url = 'http://127.0.0.1:%d/'\n"
             "const print = text => document.body.append(text + ' ')\n"
             "document.querySelector('script').remove()\n"
             "%s</script>",
             node->port, script);
    expect_put(&c, "/page", page, 201);
    client_free(&c);
    run_command(
        result,
        "chromium --headless --no-sandbox --disable-gpu "
        "--user-data-dir=%s.profile "
        "--virtual-time-budget=10000 --dump-dom http://127.0.0.1:%d/page",
        site->dir, site->port);
}

static void test_browser_cannot_write_from_another_site(void **state) {
    struct command_result result;

    (void)state;
    skip_unless_works("command -v chromium", "chromium");
    struct server *site = server_start_standalone("-partitions 1");
    struct server *node = server_start_standalone("-partitions 1");
    browser_run(
        &result, site, node,
        "document.body.innerHTML = `<iframe name=f></iframe><form target=f\n"
        "  method=post enctype=text/plain action=${url}key>\n"
        "  <input name=all value=lost></form>`\n"
        "document.forms[0].submit()\n"
        "await fetch(url + 'key', {method: 'POST', mode: 'no-cors'})\n");
    server_wait_response(node, "/_metrics", 200, "{code=\"403\"} 2",
                         TIMEOUT_MS);
    int status = request_status(node->port, "GET", "/key");
    check(status == 404, "got status %d", status);
}

static void test_browser_uses_the_api_from_allowed_origin(void **state) {
    struct command_result result;
    char flags[MAX_COMMAND];

    (void)state;
    skip_unless_works("command -v chromium", "chromium");
    struct server *site = server_start_standalone("-partitions 1");
    snprintf(flags, sizeof flags,
             "-partitions 1 -allowOrigin http://127.0.0.1:%d", site->port);
    struct server *node = start_with_awkward_keys(flags);
    browser_run(
        &result, site, node,
        "const listing = await fetch(url + '?list')\n"
        "for (const line of (await listing.text()).match(/.+/g))\n"
        "  print(await (await fetch(url + line)).text())\n"
        "const call = (method, headers, body) =>\n"
        "  fetch(url + 'key', {method, headers, body})\n"
        "const put = await call('PUT', {'Content-Type': 'a/b'}, 'abc')\n"
        "const etag = put.headers.get('ETag')\n"
        "const part = await call('GET', {Range: 'bytes=1-', 'If-Range': "
        "etag})\n"
        "print(part.headers.get('Content-Range'))\n"
        "print((await call('PUT', {'If-None-Match': '*'})).status)\n"
        "print((await call('DELETE', {'If-Match': etag})).status)\n");
    check_every_key_was_read(&result);
    check(strstr(result.out, "bytes 1-2/3 412 204") != NULL, "got: %s",
          result.out);
}

int main(void) {
    const struct CMUnitTest tests[] = {
        isolated_test(test_curl_reads_every_listed_key),
        isolated_test(test_curl_form_upload_gets_advice),
        isolated_test(test_python_reads_every_listed_key),
        isolated_test(test_git_clones_uploaded_files),
        isolated_test(test_browser_cannot_write_from_another_site),
        isolated_test(test_browser_uses_the_api_from_allowed_origin),
    };

    harness_init(300);
    return cmocka_run_group_tests(tests, NULL, NULL);
}
