/*
 * fuzz.h - What the server sees instead of the system while it is fuzzed.
 *
 * The compiler reads this file before estoraje.c. fuzz.c has the functions, and
 * uses no name from estoraje.c but main().
 */
#define _DEFAULT_SOURCE
#define _FILE_OFFSET_BITS 64

#include <arpa/inet.h>
#include <fcntl.h>
#include <netdb.h>
#include <poll.h>
#include <pthread.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/statvfs.h>
#include <time.h>
#include <unistd.h>

int server_main(int argc, char **argv);
[[noreturn]]
void fake_exit(int code);
void *fake_keep(void *memory);
void fake_free(void *memory);
int fake_open(const char *name, int flags, ...);
int fake_access(const char *name);
int fake_stat(const char *name, struct stat *info);
int fake_fstat(int fd, struct stat *info);
int fake_rename(const char *name, const char *new_name);
int fake_statvfs(struct statvfs *info);
int fake_clock(struct timespec *time);
int fake_thread(void *(*run)(void *), const void *job);
int fake_pipe(int ends[2]);
int fake_resolve(const char *port, struct addrinfo **result);
int fake_socket(void);
int fake_listen(int fd);
int fake_getsockname(struct sockaddr *address);
int fake_accept(int fd);
int fake_connect(int fd, const struct sockaddr *address, socklen_t len);
ssize_t fake_read(int fd, void *to, size_t len);
int fake_poll(struct pollfd *fds, nfds_t count, int timeout_ms);

#ifdef IS_SERVER
#define main                              server_main
#define exit(code)                        fake_exit(code)
#define _exit(code)                       fake_exit(code)
#define malloc(bytes)                     fake_keep(malloc(bytes))
#define calloc(count, bytes)              fake_keep(calloc(count, bytes))
#define strndup(text, len)                fake_keep(strndup(text, len))
#define free(memory)                      fake_free(memory)
#define open(...)                         fake_open(__VA_ARGS__)
#define access(name, mode)                fake_access(name)
#define rename(name, new_name)            fake_rename(name, new_name)
#define unlink(name)                      fake_rename(name, "")
#define stat(name, info)                  fake_stat(name, info)
#define fstat(fd, info)                   fake_fstat(fd, info)
#define statvfs(name, info)               fake_statvfs(info)
#define clock_gettime(clock, time)        fake_clock(time)
#define pthread_create(id, how, run, arg) fake_thread(run, arg)
#define pipe(ends)                        fake_pipe(ends)
#define getaddrinfo(host, port, how, out) fake_resolve(port, out)
#define getentropy(to, len)               (memset(to, 0x11, len), 0)
#define socket(...)                       fake_socket()
#define listen(fd, backlog)               fake_listen(fd)
#define getsockname(fd, address, len)     fake_getsockname(address)
#define accept(fd, ...)                   fake_accept(fd)
#define connect                           fake_connect
#define read(...)                         fake_read(__VA_ARGS__)
#define poll(...)                         fake_poll(__VA_ARGS__)
#define inet_pton(...)                    0
#define mkdir(...)                        0
#define chdir(...)                        0
#define sigaction(...)                    0
#define freeaddrinfo(...)                 0
#define nanosleep(...)                    0
#define utimensat(...)                    0
#define bind(...)                         0

/* The server's variables go into a section that we reset for each start. */
#pragma clang section data = "server"
#endif
