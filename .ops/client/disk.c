/*
 * disk.c - Local files.
 */
#include "client.h"

FILE *file_open(const char *path, const char *mode) {
    FILE *file = fopen(path, mode);

    require(file != nullptr, mode[0] == 'r' ? "read" : "write", path);
    return file;
}

void file_close(FILE *file, const char *path) {
    require(!ferror(file) && fclose(file) == 0, "write", path);
}

void file_write(const char *path, struct bytes content) {
    FILE *file = file_open(path, "w");

    fwrite(content.data, 1, content.len, file);
    file_close(file, path);
}

/* On macOS, only F_FULLFSYNC reaches the disk. Network volumes refuse it. */
void file_sync(const char *path) {
    int fd = open(path, O_RDONLY);

    require(fd >= 0 && fsync(fd) == 0, "sync", path);
#ifdef F_FULLFSYNC
    fcntl(fd, F_FULLFSYNC);
#endif
    close(fd);
}

/* With O_NONBLOCK, a file that has become a pipe does not make us hang. */
struct bytes file_read_part(const char *path, uint64_t offset, size_t len) {
    struct bytes part = {.data = check_memory(malloc(len + 1))};
    int fd = open(path, O_RDONLY | O_NONBLOCK);

    process_check_signal();
    require(fd >= 0, "read", path);
    for (ssize_t count = 1; count > 0 && part.len < len;) {
        count = pread(fd, part.data + part.len, len - part.len,
                      (off_t)(offset + part.len));
        require(count >= 0, "read", path);
        part.len += (size_t)count;
    }
    part.data[part.len] = '\0';
    close(fd);
    return part;
}

struct bytes file_read(const char *path) {
    struct stat facts = {};

    require(stat(path, &facts) == 0, "read", path);
    return file_read_part(path, 0, (size_t)facts.st_size);
}

struct bytes file_text(const char *path) {
    struct bytes content = file_read(path);
    char *text = memcpy(allocate(content.len + 1), content.data, content.len);

    free(content.data);
    return (struct bytes){text, content.len};
}

/* rename() would replace a file that has just appeared, but link() never does.
 * Directories have no hard links, and neither do the files of some file
 * systems. A directory can replace only an empty one. */
bool file_publish(const char *path, const char *new_path) {
    struct stat facts;

    if (link(path, new_path) == 0) {
        unlink(path);
        return true;
    }
    if (lstat(new_path, &facts) == 0)
        return false;
    require(rename(path, new_path) == 0, "create", new_path);
    return true;
}
