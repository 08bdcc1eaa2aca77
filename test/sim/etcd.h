/*
 * etcd.h - A simulated etcd.
 *
 * The server keeps one key in etcd, the view, and sends one kind of request: a
 * transaction that optionally replaces the value if it is the expected one, and
 * then returns the current value.
 */

/* A run that changes the view this often is assumed to be in a livelock. */
#define ETCD_MAX_REVISIONS 200

static struct {
    char value[8192];  /* The view in base64. */
    uint64_t revision; /* The number of times that the value was written. */
    char response[8400];
} sim_etcd;

/* Return the text that follows `prefix` in `text`, or NULL if it is missing. */
static const char *text_after(const char *text, const char *prefix) {
    const char *found = strstr(text, prefix);

    return found != NULL ? found + strlen(prefix) : NULL;
}

/* Execute a transaction and leave the HTTP response in sim_etcd.response.
 * Return true if the view changed. */
static bool sim_etcd_execute(const char *request) {
    const char *expected = text_after(request, "\"VALUE\",\"value\":\"");
    const char *value =
        text_after(text_after(request, "request_put"), "\"value\":\"");
    size_t len = strlen(sim_etcd.value);
    bool is_update = expected == NULL
                         ? len == 0
                         : len > 0 &&
                               strncmp(expected, sim_etcd.value, len) == 0 &&
                               expected[len] == '"';

    if (is_update) {
        snprintf(sim_etcd.value, sizeof sim_etcd.value, "%.*s",
                 (int)strcspn(value, "\""), value);
        sim_etcd.revision++;
    }
    if (sim_etcd.revision == ETCD_MAX_REVISIONS)
        run_fail("the view has changed %d times", ETCD_MAX_REVISIONS);

    /* The server only searches for this field, so the rest is omitted. */
    snprintf(sim_etcd.response, sizeof sim_etcd.response,
             "HTTP/1.0 200 OK\r\n\r\n{[{\"value\":\"%s\"}]}", sim_etcd.value);
    return is_update;
}
