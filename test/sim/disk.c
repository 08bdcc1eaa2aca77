/*
 * disk.c - A data directory that promises no more than POSIX does.
 *
 * Each file, and the directory itself, exists twice: in the cache, and on the
 * disk. A sync copies the first to the second. After a power cut, every page
 * and every name comes from one or the other, by chance.
 *
 * A write returns at once, but joins the disk's queue, which drains at
 * `disk_speed`. A sync waits for the whole queue, whichever files are in it.
 */
#include "sim.h"

#define PAGE_BYTES 64 /* Pages are tiny, so that records span several. */
#define PLENTY     ((size_t)1 << 32)

struct contents {
    char *bytes;
    size_t size;
};

struct file {
    struct contents cached, durable;
    size_t corrupt_end; /* Reading flips a bit just before this offset. */
    size_t cold_end;    /* Reading before this offset takes the disk's time. */
    bool is_unlinked;
};

/* A name keeps its entry for ever. If it does not exist, it has no file. */
struct directory {
    struct entry {
        char name[16];
        struct file *cached, *durable;
    } entries[24];
};

#define FOR_EACH_ENTRY(e, disk) \
    for (struct entry *e = (disk)->files->entries; e->name[0] != '\0'; e++)

static struct entry *entry_named(const struct disk *disk, const char *name) {
    struct entry *e = disk->files->entries;

    while (e->name[0] != '\0' && strcmp(e->name, name) != 0)
        e++;
    assert(e < disk->files->entries + COUNT(disk->files->entries) - 1);
    strcpy(e->name, name);
    return e;
}

static struct entry *entry_of_log(const struct disk *disk, int partition) {
    char name[] = {'0', (char)('0' + partition), '.', 'l', 'o', 'g', '\0'};
    return entry_named(disk, name);
}

/* Change a file's size. Any new bytes are zeros. */
static void contents_resize(struct contents *c, size_t size) {
    c->bytes = realloc(c->bytes, size + 1);
    if (size > c->size)
        memset(c->bytes + c->size, 0, size - c->size);
    c->size = size;
}

static void contents_copy(struct contents *to, const struct contents *from) {
    contents_resize(to, from->size);
    if (from->size > 0)
        memcpy(to->bytes, from->bytes, from->size);
}

/* Return a new file that is wholly on the disk. */
static struct file *file_new(const struct contents *contents) {
    struct file *file = calloc(1, sizeof *file);

    contents_copy(&file->cached, contents);
    contents_copy(&file->durable, contents);
    return file;
}

struct disk disk_new(void) {
    return (struct disk){.files = calloc(1, sizeof(struct directory))};
}

/* Return the bytes in a machine's files. A file without a name still takes its
 * space while it is open. */
size_t disk_used(const struct machine *m) {
    size_t used = 0;

    FOR_EACH_ENTRY (e, &m->disk)
        if (e->cached != NULL)
            used += e->cached->cached.size;
    for (int fd = 0; fd < COUNT(m->process.fds); fd++) {
        const struct file *file = m->process.fds[fd].file;

        if (file != NULL && file->is_unlinked)
            used += file->cached.size;
    }
    return used;
}

/* Return the size of a file, or 0 if it does not exist. */
size_t disk_file_size(const struct disk *disk, const char *name) {
    const struct file *file = entry_named(disk, name)->cached;
    return file != NULL ? file->cached.size : 0;
}

/* Return the bytes that this machine's disk can still take. */
static size_t free_space(void) {
    const struct disk *disk = &this_machine->disk;

    if (now < disk->full_until)
        return disk->room;
    if (disk->capacity == 0)
        return PLENTY;
    return disk->capacity - disk_used(this_machine);
}

/* Make a name lead to another file, or to none. */
static void entry_set(struct entry *e, struct file *file) {
    if (e->cached != NULL)
        e->cached->is_unlinked = true;
    if (file != NULL)
        file->is_unlinked = false;
    e->cached = file;
}

/* ---- System calls. */

int sim_open(const char *name, int flags) {
    const struct disk *disk = &this_machine->disk;
    bool is_special = name[0] == '.' || name[0] == '/';

    if (is_special)
        return descriptor_open(NULL, NULL);
    struct entry *e = entry_named(disk, name);
    if (e->cached == NULL && !(flags & O_CREAT))
        return fail_with(ENOENT);
    if (e->cached == NULL && now < disk->full_until && disk->room == 0)
        return fail_with(ENOSPC);
    if (e->cached == NULL)
        e->cached = file_new(&(struct contents){0});
    if (flags & O_TRUNC)
        e->cached->cached.size = 0;
    return descriptor_open(e->cached, NULL);
}

int sim_access(const char *name) {
    if (name[0] != '.' && !entry_named(&this_machine->disk, name)->cached)
        return fail_with(ENOENT);
    return 0;
}

int sim_unlink(const char *name) {
    int result = sim_access(name);
    entry_set(entry_named(&this_machine->disk, name), NULL);
    return result;
}

int sim_rename(const char *from, const char *to) {
    struct file *file = entry_named(&this_machine->disk, from)->cached;

    if (sim_unlink(from) < 0)
        return -1;
    entry_set(entry_named(&this_machine->disk, to), file);
    if (strstr(to, ".corrupt") != NULL) {
        count("server", "logs set aside");
        trace("  %c renames %s to %s", this_machine->name, from, to);
    }
    if (strstr(to, ".log") != NULL) {
        count("server", "logs compacted or copied");
        trace("  %c renames %s to %s", this_machine->name, from, to);
        faults_aim();
    }
    return 0;
}

off_t sim_file_size(int fd) {
    return (off_t)descriptor_get(fd)->file->cached.size;
}

ssize_t sim_pread(int fd, void *data, size_t len, off_t offset) {
    const struct file *file = descriptor_get(fd)->file;
    size_t start = (size_t)offset, end = MIN(start + len, file->cached.size);

    if (end <= start)
        return 0;
    memcpy(data, file->cached.bytes + start, end - start);
    if (start < file->corrupt_end && file->corrupt_end <= end)
        ((char *)data)[file->corrupt_end - 1 - start] ^= 4;
    if (start < file->cold_end) { /* Reads go before the queued writes. */
        occupy(&this_machine->disk.busy_until, end - start,
               settings.disk_speed);
        sleep_for((int64_t)(end - start) * SECOND / settings.disk_speed);
    }
    return (ssize_t)(end - start);
}

/* A full disk takes as many bytes as still fit. Until `full_until`, it is full
 * because of another program, which also takes all space that becomes free. */
ssize_t sim_pwrite(int fd, const void *data, size_t len, off_t offset) {
    struct contents *c = &descriptor_get(fd)->file->cached;
    struct disk *disk = &this_machine->disk;
    size_t start = (size_t)offset, end = start + len;

    if (end > c->size) {
        end = MIN(end, c->size + free_space());
        if (now < disk->full_until)
            disk->room -= end - c->size;
        if (end <= start) {
            count("faults", "writes that got ENOSPC");
            return fail_with(ENOSPC);
        }
    }
    if (end > c->size)
        contents_resize(c, end);
    memcpy(c->bytes + start, data, end - start);
    occupy(&disk->busy_until, end - start, settings.disk_speed);
    return (ssize_t)(end - start);
}

int sim_ftruncate(int fd, off_t size) {
    contents_resize(&descriptor_get(fd)->file->cached, (size_t)size);
    return 0;
}

/* Make a file durable, or the directory if `file` is NULL. Tell the checker
 * which values would now be found in a log after a power cut. */
static void flush(struct disk *disk, struct file *file) {
    if (file != NULL) {
        contents_copy(&file->durable, &file->cached);
        if (file->corrupt_end > file->durable.size)
            file->corrupt_end = 0;
    }
    FOR_EACH_ENTRY (e, disk) {
        bool is_new = file == NULL && e->durable != e->cached;

        if (is_new)
            e->durable = e->cached;
        bool has_changed = e->durable != NULL && (is_new || e->durable == file);
        if (has_changed && strstr(e->name, ".log") != NULL)
            history_on_durable(e->durable->durable.bytes,
                               e->durable->durable.size);
    }
}

/* A sync takes effect in the middle of the call, so it covers only some of the
 * writes that other threads make in the meantime. */
int sim_fsync(int fd) {
    struct disk *disk = &this_machine->disk;
    int64_t max = hiccup(200) ? 2 * SECOND : settings.sync_delay;
    int64_t ready_at = MAX(disk->hung_until, disk->busy_until);

    if (disk->begins_pause && disk->hung_until > now) {
        disk->begins_pause = false;
        pause_until = now + PAUSE_MAX;
    }
    sleep_for(MAX(ready_at - now, 0) + random_time(max / 2));
    flush(disk, descriptor_get(fd)->file);
    sleep_for(random_time(max / 2));
    return 0;
}

int sim_statvfs(struct statvfs *result) {
    const struct disk *disk = &this_machine->disk;

    *result = (struct statvfs){.f_frsize = 1, .f_bavail = free_space()};
    result->f_blocks = disk->capacity > 0 ? disk->capacity : 8000;
    return 0;
}

/* ---- Faults, and what the operator does. */

/* Return what a power cut leaves of a file. */
static struct file *file_after_power_cut(const struct file *old) {
    struct file *file = file_new(&old->durable);
    int low = (int)MIN(old->cached.size, old->durable.size);
    int high = (int)MAX(old->cached.size, old->durable.size);
    int between = low + random_below(high - low + 1);
    int landing_percent = (int)PICK(0, 0, 50, 90, 100);

    contents_resize(&file->cached, (size_t)PICK(low, between, high));
    size_t end = MIN(file->cached.size, old->cached.size);
    for (size_t at = 0; at < end; at += PAGE_BYTES)
        if (random_below(100) < landing_percent)
            memcpy(file->cached.bytes + at, old->cached.bytes + at,
                   MIN(PAGE_BYTES, end - at));
    contents_copy(&file->durable, &file->cached);
    file->corrupt_end = old->corrupt_end;
    return file;
}

void disk_lose_power(struct disk *disk) {
    FOR_EACH_ENTRY (e, disk) {
        if (e->cached != e->durable && one_in(2)) {
            count("faults", "changes to a directory that were lost");
            e->cached = e->durable;
        }
        if (e->cached != NULL)
            e->cached = file_after_power_cut(e->cached);
        e->durable = e->cached;
    }
}

/* From now on, all that the files hold is too much for the kernel's cache. */
void disk_drop_cache(struct disk *disk) {
    FOR_EACH_ENTRY (e, disk)
        if (e->cached != NULL)
            e->cached->cold_end = e->cached->cached.size;
}

/* Take a snapshot of the files, as a backup program would. */
void disk_back_up(struct disk *disk) {
    struct disk backup = disk_new();

    FOR_EACH_ENTRY (e, disk) {
        struct entry *copy = entry_named(&backup, e->name);

        if (e->cached != NULL)
            copy->cached = copy->durable = file_new(&e->cached->cached);
    }
    disk->backup = backup.files;
}

/* Flip a bit in the synced part of a log, `depth` bytes before its end or else
 * in its header. Return false if nothing is synced, or if it is corrupt. */
bool disk_corrupt(struct disk *disk, int partition, size_t depth) {
    struct file *file = entry_of_log(disk, partition)->cached;
    size_t size = file ? MIN(file->durable.size, file->cached.size) : 0;

    if (size == 0 || disk_is_corrupt(disk, partition))
        return false;
    file->corrupt_end = size - MIN(depth, size) + 1;
    return true;
}

/* Return true if a log has a flipped bit, or may have one after a power cut. */
bool disk_is_corrupt(const struct disk *disk, int partition) {
    const struct entry *e = entry_of_log(disk, partition);

    return (e->cached != NULL && e->cached->corrupt_end != 0) ||
           (e->durable != NULL && e->durable->corrupt_end != 0);
}

void disk_remove(struct disk *disk, int partition, const char *suffix) {
    char name[16];

    sprintf(name, "%02d.%s", partition, suffix);
    struct entry *e = entry_named(disk, name);
    e->cached = e->durable = NULL;
}

/* Return the file "view" as far as a power cut cannot undo it, or NULL. */
const void *disk_saved_view(const struct disk *disk) {
    const struct file *file = entry_named(disk, "view")->durable;
    return file != NULL ? file->durable.bytes : NULL;
}
