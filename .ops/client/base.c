/*
 * base.c - Memory, text and tables.
 */
#include "client.h"

#include <stdarg.h>
#include <stddef.h>

/* ---- Memory. All blocks are in one list, with the newest first. */

static struct block {
    struct block *earlier;
    max_align_t memory[];
} *newest;

void *check_memory(void *memory) {
    if (memory == nullptr)
        die("out of memory");
    return memory;
}

void *allocate(size_t bytes) {
    struct block *block = check_memory(calloc(1, sizeof *block + bytes));

    block->earlier = newest;
    newest = block;
    return block->memory;
}

const void *memory_mark(void) {
    return newest;
}

void memory_release(const void *mark) {
    while (newest != mark) {
        struct block *block = newest;

        newest = block->earlier;
        free(block);
    }
}

/* ---- Text. */

char *format(const char *format, ...) {
    va_list arguments;

    /* NOLINTBEGIN(*.VAList): The check overlooks the va_start() of C23. */
    va_start(arguments, format);
    size_t bytes = (size_t)vsnprintf(nullptr, 0, format, arguments) + 1;
    va_end(arguments);

    char *text = allocate(bytes);
    va_start(arguments, format);
    vsnprintf(text, bytes, format, arguments);
    va_end(arguments);
    /* NOLINTEND(*.VAList) */
    return text;
}

bool equals(const char *a, const char *b) {
    return strcmp(a, b) == 0;
}

bool starts_with(const char *text, const char *prefix) {
    return strncmp(text, prefix, strlen(prefix)) == 0;
}

bool ends_with(const char *text, const char *suffix) {
    size_t len = strlen(text);

    return len >= strlen(suffix) && equals(text + len - strlen(suffix), suffix);
}

bool consists_of(const char *text, const char *characters) {
    return text[0] != '\0' && text[strspn(text, characters)] == '\0';
}

const char *after(const char *text, const char *shape) {
    for (; *shape != '\0'; shape++, text++) {
        bool is_hex =
            (*text >= '0' && *text <= '9') || (*text >= 'a' && *text <= 'f');

        if (*shape == '#' ? !is_hex : *text != *shape)
            return nullptr;
    }
    return text;
}

bool has_shape(const char *text, const char *shape) {
    const char *rest = after(text, shape);

    return rest != nullptr && *rest == '\0';
}

struct table split(const char *text, char separator) {
    struct table words = {};
    char *rest = format("%s", text);

    table_add(&words, rest);
    while ((rest = strchr(rest, separator)) != nullptr) {
        *rest++ = '\0';
        table_add(&words, rest);
    }
    return words;
}

/* ---- Tables. */

void table_add(struct table *table, void *item) {
    if (table->count >= table->capacity) {
        void **old_items = table->items;

        table->capacity = 2 * table->count + 6;
        table->items = (void **)allocate(table->capacity * sizeof(void *));
        for (size_t i = 0; i < table->count; i++)
            table->items[i] = old_items[i];
    }
    table->items[table->count++] = item;
}

void *table_at(struct table table, size_t index) {
    return index < table.count ? table.items[index] : nullptr;
}

struct table table_range(struct table table, size_t first, size_t count_max) {
    size_t count = table.count - first;

    return (struct table){table.items + first,
                          .count = count < count_max ? count : count_max};
}

void table_sort_by(struct table table,
                   int (*compare)(const void *, const void *)) {
    if (table.count > 1)
        qsort((void *)table.items, table.count, sizeof(void *), compare);
}

static const char *name_of(const void *item) {
    return *(const char *const *)item;
}

/* We sort pointers to the slots of a table. If two names are equal, the later
 * slot comes first. */
static int compare_slots(const void *a, const void *b) {
    void **x = *(void **const *)a, **y = *(void **const *)b;
    int order = strcmp(name_of(*x), name_of(*y));

    if (order != 0)
        return order;
    return x > y ? -1 : 1;
}

struct table table_sorted(struct table table) {
    struct table slots = {}, sorted = {};
    const char *last_name = nullptr;

    for (size_t i = 0; i < table.count; i++)
        table_add(&slots, (void *)&table.items[i]);
    table_sort_by(slots, compare_slots);
    FOR_EACH(void *, slot, slots) {
        if (last_name == nullptr || !equals(name_of(*slot), last_name))
            table_add(&sorted, *slot);
        last_name = name_of(*slot);
    }
    return sorted;
}

/* Return how many items sort before a name. */
static size_t count_before(struct table sorted, const char *name) {
    size_t low = 0, high = sorted.count;

    while (low < high) {
        size_t middle = low + (high - low) / 2;

        if (strcmp(name_of(sorted.items[middle]), name) < 0)
            low = middle + 1;
        else
            high = middle;
    }
    return low;
}

void *table_find(struct table sorted, const char *name) {
    void *item = table_at(sorted, count_before(sorted, name));

    return item != nullptr && equals(name_of(item), name) ? item : nullptr;
}

struct table table_with_prefix(struct table sorted, const char *prefix) {
    struct table part = {};

    for (size_t i = count_before(sorted, prefix); i < sorted.count; i++) {
        if (!starts_with(name_of(sorted.items[i]), prefix))
            break;
        table_add(&part, sorted.items[i]);
    }
    return part;
}
