/*
 * commands.c - Fuzzers for the commands' parsers of lists and of exports.
 *
 * $TARGET is "list" or "export". Besides the sanitizers, each has a property:
 * what the parser has accepted can be written out, and then reads the same.
 */
#define _GNU_SOURCE

#include "../../.ops/client/files.h"

#include <assert.h>
#include <sys/mman.h>

const char *const COMMAND = "fuzzer";
const char *const USAGE = "";

/* ---- Lists. The fuzzer would never find 64 hex digits, so "#" stands for
 * them, and the input's first byte chooses the heading. */

static struct bytes list_expand(const uint8_t *data, size_t len) {
    static const char *const HEADINGS[] = {"", "estoraje tree 1 1 1.0\n",
                                           "estoraje file 1 1 1.0\n"};
    struct bytes text = {};
    FILE *out = open_memstream(&text.data, &text.len);

    fputs(HEADINGS[data[0] % COUNT(HEADINGS)], out);
    for (size_t i = 1; i < len; i++) {
        if (data[i] == '#')
            fprintf(out, "%064d", 0);
        else if (data[i] == '$')
            fprintf(out, "/file-%016d", 0);
        else
            fputc(data[i], out);
    }
    fputs(data[0] < 128 ? "\nend\n" : "", out);
    fclose(out);
    return text;
}

/* No name may lead out of the tree, and no key out of its place. */
static void list_check_safety(const struct list *list) {
    FOR_EACH(struct entry, entry, list->entries) {
        const char *path = format("/%s/", name_decode(entry->name));

        assert(list->type == LARGE_FILE || strstr(path, "/../") == nullptr);
        assert(strstr(path, "//") == nullptr);
        if (entry->kind == LINK)
            assert(name_decode(entry->target)[0] != '/');
        if (entry->piece_count > 100)
            return;
    }

    struct table parts = list_parts(list);
    FOR_EACH(struct part, part, parts)
        assert(starts_with(part->name, "place/") && part->bytes <= PIECE_BYTES);
    if (list->type == TREE)
        tree_find_copies(list->entries);
}

static void fuzz_list(const uint8_t *data, size_t len) {
    struct bytes text = list_expand(data, len);
    struct list list = list_parse("place", text);

    key_role(text.data);
    free(text.data);
    if (list.id == nullptr)
        return;
    list_check_safety(&list);

    text = list_print(&list);
    struct list again = list_parse("place", text);
    assert(again.id != nullptr && again.type == list.type);
    assert(again.entries.count == list.entries.count);
    free(text.data);
}

/* ---- Exports. The fuzzer would never find a checksum either. So a byte 1
 * begins a record, which is made of the bytes up to the next 2, and a 3 is the
 * last line. */

static size_t record_expand(FILE *out, struct export *export,
                            const uint8_t *data, size_t len) {
    const uint8_t *end = memchr(data, 2, len);
    int rest_len = (int)(end != nullptr ? (size_t)(end - data) : len);
    const char *rest =
        format("%016d-%016d %08d %.*s\n", 1, 1, 0, rest_len, data);
    const char *tail = format("%08zx %s", 2 * sizeof HEX8 + strlen(rest), rest);
    uint32_t checksum = (uint32_t)ring_hash(0, tail, strlen(tail));

    fprintf(out, "%08x %s", checksum, tail);
    export->count++;
    export->sum += checksum;
    return (size_t)rest_len + 1;
}

static void export_expand(const char *path, const uint8_t *data, size_t len) {
    FILE *out = file_open(path, "w");
    struct export export = export_begin(out);

    for (size_t i = 0; i < len; i++) {
        if (data[i] == 1)
            i += record_expand(out, &export, data + i + 1, len - i - 1);
        else if (data[i] == 3)
            export_end(&export, out);
        else
            fputc(data[i], out);
    }
    file_close(out, path);
}

struct copy {
    FILE *out;
    struct export export;
};

static void record_copy(const struct record *r, void *argument) {
    struct copy *copy = argument;
    bool is_intact = export_add(&copy->export, copy->out, r->text, r->checksum);

    assert(is_intact && key_fits(r->key) && !is_reserved(r->key));
}

static void fuzz_export(const uint8_t *data, size_t len) {
    int first_fd = memfd_create("first", 0),
        second_fd = memfd_create("second", 0);
    const char *first = format("/proc/self/fd/%d", first_fd);
    const char *second = format("/proc/self/fd/%d", second_fd);
    struct copy copy = {.out = file_open(second, "w")};

    export_expand(first, data, len);
    copy.export = export_begin(copy.out);
    struct export found =
        export_scan(first, IMPORTABLE_RECORDS, record_copy, &copy);
    export_end(&copy.export, copy.out);
    file_close(copy.out, second);

    struct export again = export_scan(second, ALL_RECORDS, nullptr, nullptr);
    assert(again.state == INTACT && again.count == found.count);
    assert(export_count_keys(second) == (int64_t)found.count);
    assert(found.state != INTACT ||
           export_count_keys(first) == (int64_t)found.count);
    close(first_fd);
    close(second_fd);
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t len) {
    const char *target = getenv("TARGET");
    const void *mark = memory_mark();

    if (len > 0 && target != nullptr && equals(target, "list"))
        fuzz_list(data, len);
    else
        fuzz_export(data, len);
    memory_release(mark);
    return 0;
}
