/*
 * etcd.h - A simulated etcd.
 *
 * The server keeps one key in etcd, the view, and sends one kind of request: a
 * transaction that optionally replaces the value if it is the expected one, and
 * then returns the current value.
 *
 * Each generation of etcd is therefore one register. An external etcd uses
 * register 0. sidecar.h decides when the other generations can answer.
 */

/* A run that changes the view this often is assumed to be in a livelock. */
#define ETCD_MAX_REVISIONS 200

#define ETCD_MAX_GENERATIONS 32
#define ETCD_VALUE_SIZE      8192

struct etcd_register {
    uint64_t generation;
    char value[ETCD_VALUE_SIZE]; /* The view in base64. */
};

static struct {
    uint64_t revision;    /* The number of writes, in all generations. */
    uint64_t view_number; /* The highest number of any stored view. */
    char response[8400];
    unsigned register_count;
    struct etcd_register registers[ETCD_MAX_GENERATIONS];
} sim_etcd;

/* Return the register of a generation. A new register is empty. */
static struct etcd_register *sim_etcd_register(uint64_t generation) {
    for (unsigned i = 0; i < sim_etcd.register_count; i++) {
        if (sim_etcd.registers[i].generation == generation)
            return &sim_etcd.registers[i];
    }
    sim_require(sim_etcd.register_count < ETCD_MAX_GENERATIONS,
                "too many generations");
    struct etcd_register *etcd = &sim_etcd.registers[sim_etcd.register_count++];
    etcd->generation = generation;
    return etcd;
}

/* Return the text that follows `prefix` in `text`, or NULL if it is missing. */
static const char *text_after(const char *text, const char *prefix) {
    const char *found = strstr(text, prefix);

    return found != NULL ? found + strlen(prefix) : NULL;
}

/* Decode base64 up to its padding, and append a zero byte. */
static void sim_etcd_decode(const char *encoded, char *text) {
    static const char digits[] =
        "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    size_t length = strspn(encoded, digits);
    unsigned bits = 0, bit_count = 0;

    for (size_t i = 0; i < length; i++) {
        bits = bits << 6 | (unsigned)(strchr(digits, encoded[i]) - digits);
        bit_count += 6;
        if (bit_count >= 8) {
            bit_count -= 8;
            *text++ = (char)(bits >> bit_count);
        }
    }
    *text = '\0';
}

/* This is defined in invariants.h. */
static uint64_t check_stored_view(const char *text);

/* Store a value, which ends at the next quotation mark. */
static void sim_etcd_store(struct etcd_register *etcd, const char *value) {
    char text[ETCD_VALUE_SIZE];

    snprintf(etcd->value, sizeof etcd->value, "%.*s", (int)strcspn(value, "\""),
             value);
    sim_etcd.revision++;
    sim_etcd_decode(etcd->value, text);
    uint64_t number = check_stored_view(text);
    trace("etcd generation %" PRIu64 " stores view %" PRIu64, etcd->generation,
          number);
    if (number > sim_etcd.view_number)
        sim_etcd.view_number = number;
}

/* Execute a transaction and leave the HTTP response in sim_etcd.response.
 * Return true if the view changed. */
static bool sim_etcd_execute(struct etcd_register *etcd, const char *request) {
    const char *expected = text_after(request, "\"VALUE\",\"value\":\"");
    const char *put = text_after(request, "request_put");
    size_t len = strlen(etcd->value);
    bool is_expected = expected == NULL
                           ? len == 0
                           : len > 0 &&
                                 strncmp(expected, etcd->value, len) == 0 &&
                                 expected[len] == '"';
    bool is_update = put != NULL && is_expected;

    if (is_update)
        sim_etcd_store(etcd, text_after(put, "\"value\":\""));
    if (sim_etcd.revision == ETCD_MAX_REVISIONS)
        run_fail("the view has changed %d times", ETCD_MAX_REVISIONS);

    /* The server only searches for these fields, so the rest is omitted. */
    snprintf(sim_etcd.response, sizeof sim_etcd.response,
             "HTTP/1.0 200 OK\r\n\r\n{%s[{\"value\":\"%s\"}]}",
             is_update ? "\"succeeded\":true," : "", etcd->value);
    return is_update;
}
