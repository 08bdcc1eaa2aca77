/*
 * disk.h - A simulated disk that holds one data directory.
 *
 * Each file and the directory exist in two states: the cached one, which
 * processes see, and the durable one, which fsync() updates. A power failure
 * leaves a random mixture of the two.
 */

#define DISK_PAGE_SIZE  4096
#define DISK_FILE_SIZE  (32 * DISK_PAGE_SIZE)
#define DISK_NAME_SIZE  32
#define DISK_MAX_NAMES  64
#define DISK_MAX_INODES 500
#define NO_INODE        0

struct inode {
    size_t size, durable_size;
    unsigned open_count; /* The file descriptors that refer to it. */
    uint8_t cached[DISK_FILE_SIZE], durable[DISK_FILE_SIZE];
};

struct sim_disk {
    /* The directory. Entry i maps names[i] to an inode number or NO_INODE. */
    char names[DISK_MAX_NAMES][DISK_NAME_SIZE];
    int cached[DISK_MAX_NAMES], durable[DISK_MAX_NAMES];

    int last_inode; /* The highest number so far. Numbers start at 1. */
    struct inode inodes[DISK_MAX_INODES];
};

static struct sim_disk empty_disk;

/* Truncate a file, or extend it with zeros. */
static void inode_resize(struct inode *file, size_t size) {
    sim_require(size <= sizeof file->cached, "a file is too large");
    if (size > file->size)
        memset(file->cached + file->size, 0, size - file->size);
    file->size = size;
}

/* Return by how many bytes a file must grow to have at least `size` bytes. */
static size_t inode_growth(const struct inode *file, size_t size) {
    return size > file->size ? size - file->size : 0;
}

static void inode_sync(struct inode *file) {
    memcpy(file->durable, file->cached, file->size);
    file->durable_size = file->size;
}

/* For each page, and for the size, keep the cached or the durable state. */
static void inode_lose_power(struct inode *file) {
    size_t cached_size = file->size, durable_size = file->durable_size;

    if (durable_size > cached_size)
        inode_resize(file, durable_size);
    memset(file->durable + durable_size, 0, file->size - durable_size);
    for (size_t offset = 0; offset < file->size; offset += DISK_PAGE_SIZE) {
        if (one_in(2))
            memcpy(file->cached + offset, file->durable + offset,
                   DISK_PAGE_SIZE);
    }
    file->size = one_in(2) ? cached_size : durable_size;
    inode_sync(file);
}

/* Return the cached directory entry for a name, adding an empty entry if the
 * name is new. */
static int *sim_disk_entry(struct sim_disk *disk, const char *name) {
    int i = 0;

    while (disk->names[i][0] != '\0' && strcmp(disk->names[i], name) != 0) {
        i++;
        sim_require(i < DISK_MAX_NAMES, "a directory has too many names");
    }
    if (disk->names[i][0] == '\0')
        snprintf(disk->names[i], sizeof disk->names[i], "%s", name);
    return &disk->cached[i];
}

/* Return true if a file is open, has a name, or could get its name back in a
 * power failure. */
static bool sim_disk_uses_inode(const struct sim_disk *disk, int number) {
    for (int i = 0; i < DISK_MAX_NAMES; i++) {
        if (disk->cached[i] == number || disk->durable[i] == number)
            return true;
    }
    return disk->inodes[number].open_count > 0;
}

/* Create an empty file and return its inode number. */
static int sim_disk_new_inode(struct sim_disk *disk) {
    int number = 1;

    while (number <= disk->last_inode && sim_disk_uses_inode(disk, number))
        number++;
    sim_require(number < DISK_MAX_INODES, "a disk has too many files");
    if (number > disk->last_inode)
        disk->last_inode = number;
    disk->inodes[number].size = 0;
    disk->inodes[number].durable_size = 0;
    return number;
}

/* Create an empty file, unless the name exists already. */
static void sim_disk_create(struct sim_disk *disk, const char *name) {
    int *entry = sim_disk_entry(disk, name);

    if (*entry == NO_INODE)
        *entry = sim_disk_new_inode(disk);
}

/* Return the total size of the files that have a name or are open. */
static size_t sim_disk_used_bytes(const struct sim_disk *disk) {
    size_t used = 0;

    for (int number = 1; number <= disk->last_inode; number++) {
        bool exists = disk->inodes[number].open_count > 0;

        for (int i = 0; i < DISK_MAX_NAMES && !exists; i++)
            exists = disk->cached[i] == number;
        if (exists)
            used += disk->inodes[number].size;
    }
    return used;
}

static bool sim_disk_is_empty(const struct sim_disk *disk) {
    return disk->last_inode == NO_INODE;
}

static void sim_disk_sync_directory(struct sim_disk *disk) {
    memcpy(disk->durable, disk->cached, sizeof disk->durable);
}

static void sim_disk_lose_power(struct sim_disk *disk) {
    memcpy(disk->cached, disk->durable, sizeof disk->cached);
    for (int i = 0; i <= disk->last_inode; i++)
        inode_lose_power(&disk->inodes[i]);
}

/* Copy the cached state of a disk, as `cp -r` followed by `sync` would. */
static void sim_disk_copy(struct sim_disk *to, const struct sim_disk *from) {
    memcpy(to, from, offsetof(struct sim_disk, inodes));
    sim_disk_sync_directory(to);
    for (int i = 0; i <= from->last_inode; i++) {
        struct inode *file = &to->inodes[i];

        file->size = from->inodes[i].size;
        memcpy(file->cached, from->inodes[i].cached, file->size);
        inode_sync(file);
    }
}
