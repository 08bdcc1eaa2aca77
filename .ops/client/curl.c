/*
 * curl.c - One try at a batch of requests, by one process of curl.
 *
 * curl reads its configuration from a pipe, so no password is in its arguments
 * or on the disk. It prints a line for each request that has ended. Some
 * versions exit with 0 after a failure, so only that line makes a request done.
 */
#include "client.h"

#include <poll.h>
#include <sys/wait.h>

/* These are more of curl's exit codes. */
enum {
    CURL_UNKNOWN_HOST = 6,
    CURL_CANNOT_CONNECT = 7,
    CURL_HTTP2_FAILS = 16,
    CURL_TIMEOUT = 28,
    CURL_HANDSHAKE_FAILS = 35,
    CURL_EMPTY_REPLY = 52,
    CURL_CANNOT_SEND = 55,
    CURL_CANNOT_RECEIVE = 56,
    CURL_BAD_CERTIFICATE = 60,
    CURL_HTTP2_STREAM_FAILS = 92,
    CURL_MISSING = 127
};

constexpr uint64_t EXPECT_BYTES_MIN = 1 << 20;

/* Why curl has failed most recently, in its own words if it has any. */
static char problem[512];

static bool is_https(void) {
    return starts_with(origin, "https://");
}

/* ---- Starting curl. */

/* Write one line of a configuration. Any value is safe to pass. */
static void option(FILE *config, const char *name, const char *value) {
    fprintf(config, "%s = \"", name);
    for (; *value != '\0'; value++) {
        if (*value == '"' || *value == '\\')
            fprintf(config, "\\%c", *value);
        else if (*value == '\n' || *value == '\r')
            fputs(*value == '\n' ? "\\n" : "\\r", config);
        else
            fputc(*value, config);
    }
    fputs("\"\n", config);
}

static void configure_put(FILE *config, const struct request *r) {
    fputs("request = PUT\n", config);

    /* Asking for permission first would double the time of a small upload. */
    if (r->bytes < EXPECT_BYTES_MIN)
        option(config, "header", "Expect:");

    /* To a URL that ends with a slash, upload-file appends the file's name. */
    if (r->body == nullptr)
        option(config, "data-binary", "");
    else if (ends_with(r->target, "/"))
        option(config, "data-binary", format("@%s", r->body));
    else
        option(config, "upload-file", r->body);
}

/* If we are killed while curl reads this, it may get only the start of a URL,
 * and would delete another key. So only the last line lets it use HTTP. */
static void configure(FILE *config, const struct request *r, size_t number) {
    /* A node answers or gives up within a minute, unless it is frozen. */
    fputs("proto = \"=file\"\ngloboff\npath-as-is\nnoproxy = *\n"
          "connect-timeout = 5\nspeed-time = 70\n",
          config);
    fprintf(config,
            "max-time = %d\nwrite-out = \"%zu %%{exitcode} %%{http_code} "
            "%%{size_download} %%{errormsg}\\n\"\n",
            r->seconds_max, number);
    option(config, "output", r->reply != nullptr ? r->reply : "/dev/null");
    if (r->head != nullptr)
        option(config, "dump-header", r->head);
    if (r->header != nullptr)
        option(config, "header", r->header);

    /* Over HTTP, the password would travel in clear text. */
    if (is_https())
        fputs("netrc-optional\n", config);
    switch (r->method) {
    case GET: break;
    case HEAD: fputs("head\n", config); break;
    case PUT: configure_put(config, r); break;
    case DELETE: fputs("request = DELETE\n", config); break;
    }
    option(config, "url", format("%s/%s", origin, r->target));
    option(config, "proto", "=http,https");
}

void curl_start(struct batch *b) {
    char *arguments[] = {"curl", "-q", "--config", "-", nullptr};
    const void *mark = memory_mark();
    struct bytes text = {};
    FILE *config = check_memory(open_memstream(&text.data, &text.len));

    if (!b->requests[0]->has_meter || !isatty(STDERR_FILENO))
        fputs("silent\nno-progress-meter\n", config);
    if (b->count > 1)
        fputs("parallel\nparallel-immediate\nfail-early\n", config);
    for (size_t i = 0; i < b->count; i++) {
        b->requests[i]->code = NO_RESULT;
        b->requests[i]->status = 0;
        fputs(i > 0 ? "next\n" : "", config);
        configure(config, b->requests[i], i);
    }
    file_close(config, "the requests");
    b->lines = check_memory(open_memstream(&b->text.data, &b->text.len));
    b->pid = process_start(arguments, text.data, &b->output);
    free(text.data);
    memory_release(mark);
}

/* ---- Its results. */

static bool is_answer(const struct request *r) {
    bool is_read = r->method == GET || r->method == HEAD;
    bool reads_key = is_read && strchr(r->target, '?') == nullptr;

    if (r->is_optional && r->status >= 300 && r->status < 500)
        return true;
    if (r->status == 206 || r->status == 404 || r->status == 416)
        return reads_key;
    return r->status == 200;
}

/* Take note of curl's line for a request. */
static void take_result(struct batch *b, const char *line) {
    size_t number;
    int code, status, end = 0;
    intmax_t bytes;
    struct stat reply;

    /* NOLINTNEXTLINE(cert-err34-c): These numbers come from curl itself. */
    sscanf(line, "%zu %d %d %jd %n", &number, &code, &status, &bytes, &end);
    if (end == 0 || number >= b->count)
        return;

    /* Some versions of curl overlook that the disk is full. */
    struct request *r = b->requests[number];
    if (code == 0 && r->method == GET && r->reply != nullptr)
        if (stat(r->reply, &reply) != 0 || reply.st_size != bytes)
            code = CURL_CANNOT_WRITE;
    r->code = code;
    r->status = status;
    r->is_done = code == 0 && is_answer(r);
    if (code != 0)
        snprintf(problem, sizeof problem, "%s", line + end);
}

/* Wait for the end of a process, and return its exit code as a shell would. */
static int reap(pid_t pid) {
    int status = 0;

    if (pid < 0)
        return CURL_MISSING;
    waitpid(pid, &status, 0);
    return WIFEXITED(status) ? WEXITSTATUS(status) : 128 + WTERMSIG(status);
}

bool curl_await(struct batch *b) {
    constexpr int MOMENT_MS = 100;
    char bytes[4096], *rest;

    if (poll(&(struct pollfd){b->output, POLLIN, 0}, 1, MOMENT_MS) != 1)
        return false;

    ssize_t count = read(b->output, bytes, sizeof bytes);
    if (count > 0) {
        fwrite(bytes, 1, (size_t)count, b->lines);
        return false;
    }

    int code = reap(b->pid);
    b->pid = 0;
    close(b->output);
    file_close(b->lines, "the results");
    if (code == CURL_MISSING)
        strcpy(problem, "curl is missing; install version 7.76 or later");
    else
        sprintf(problem, "curl has exited with %d", code);
    for (char *line = strtok_r(b->text.data, "\n", &rest); line != nullptr;
         line = strtok_r(nullptr, "\n", &rest))
        take_result(b, line);
    free(b->text.data);
    return true;
}

/* ---- Failures. */

static bool was_never_sent(const struct request *r) {
    return r->code == CURL_UNKNOWN_HOST || r->code == CURL_CANNOT_CONNECT ||
           r->code == CURL_HANDSHAKE_FAILS;
}

bool has_clear_answer(const struct request *r) {
    bool is_refused = (r->status >= 400 && r->status < 500) ||
                      r->status == 503 || r->status == 507;

    return r->status == 200 || is_refused || was_never_sent(r);
}

bool failure_may_pass(const struct request *r) {
    switch (r->code) {
    case 0: return r->status >= 502 && r->status <= 504;
    case CURL_HTTP2_FAILS:
    case CURL_CUT_OFF:
    case CURL_TIMEOUT:
    case CURL_EMPTY_REPLY:
    case CURL_CANNOT_SEND:
    case CURL_CANNOT_RECEIVE:
    case CURL_HTTP2_STREAM_FAILS: return true;
    default: return was_never_sent(r);
    }
}

/* Return true if the port of an http:// URL answers over HTTPS. We send no
 * password and ignore the response, so any certificate will do. */
static bool speaks_https(void) {
    const char *host = url_show("") + strlen("http://");
    char *url = format("https://%.*s/_health", (int)strcspn(host, "/"), host);
    char *arguments[] = {"curl",      "-q",       "--silent",   "--globoff",
                         "--noproxy", "*",        "--insecure", "--max-time",
                         "5",         "--output", "/dev/null",  url,
                         nullptr};
    int output;
    int code = reap(process_start(arguments, "", &output));

    close(output);
    return code == 0;
}

/* A node gives its reason in one line. The page of a proxy would not help. */
static const char *explain_status(const struct request *r) {
    if (r->status == 401 && is_https())
        return "401, so put a password for this host into ~/.netrc";
    if (r->status == 401)
        return "401, and ~/.netrc is used only with HTTPS";
    if (r->method == HEAD || r->reply == nullptr || access(r->reply, R_OK) != 0)
        return format("%d", r->status);

    char *body = file_read_part(r->reply, 0, sizeof problem).data;
    int len = (int)strcspn(body, "<\r\n");
    const char *reason =
        format("%d%s%.*s", r->status, len ? " " : "", len, body);
    free(body);
    return reason;
}

/* curl does not say why it cannot write, so we try that ourselves. */
static const char *explain_full_disk(const char *path) {
    static const char zeros[1 << 16];
    FILE *file = fopen(path, "a");
    int blocks = 0;

    while (file != nullptr && blocks < 16 &&
           fwrite(zeros, sizeof zeros, 1, file))
        blocks++;

    const char *reason = strerror(blocks < 16 ? errno : ENOSPC);
    if (file != nullptr)
        fclose(file);
    return format("cannot write %s: %s", path, reason);
}

const char *failure_explain(const struct request *r) {
    bool is_cut = r->code == CURL_EMPTY_REPLY || r->code == CURL_CANNOT_RECEIVE;

    if (r->code == CURL_CANNOT_WRITE)
        return explain_full_disk(r->reply != nullptr ? r->reply : r->head);
    if (r->status == 413)
        return "413; let the proxy take bodies of any size, as nginx does with "
               "client_max_body_size 0";
    if (r->status == 401 || (r->code == 0 && r->status != 0))
        return explain_status(r);
    if (r->code == CURL_BAD_CERTIFICATE)
        return format("%s; name the cluster's certificate in CURL_CA_BUNDLE",
                      problem);
    if (is_cut && r->status == 0 && !is_https() && speaks_https())
        return format("%s; a secured cluster needs https://", problem);
    return problem;
}
