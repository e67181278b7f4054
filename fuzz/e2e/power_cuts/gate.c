// Preloaded into a node. Before it creates, syncs, renames or deletes a file, the node names the call to the
// socket in $GATE, and waits for a verdict: after 'n', it only pretends to sync. With $NO_DIRECT, it is
// refused O_DIRECT as on some file systems.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/un.h>
#include <unistd.h>

#define REAL(name) ((__typeof__(&name))dlsym(RTLD_NEXT, #name))

static int may(const char *call, const char *path) {
    struct sockaddr_un address = {.sun_family = AF_UNIX};
    strncpy(address.sun_path, getenv("GATE"), sizeof address.sun_path - 1);
    int gate = socket(AF_UNIX, SOCK_SEQPACKET | SOCK_CLOEXEC, 0);
    char verdict;
    // A node ends with the check, even if that was killed.
    if (connect(gate, (struct sockaddr *)&address, sizeof address) ||
        dprintf(gate, "%s %s", call, path) < 0 ||
        TEMP_FAILURE_RETRY(read(gate, &verdict, 1)) != 1)
        _exit(99);
    close(gate);
    return verdict == 'y';
}

static int may_sync(int file) {
    char link[32], path[PATH_MAX] = {0};
    snprintf(link, sizeof link, "/proc/self/fd/%d", file);
    return readlink(link, path, sizeof path - 1) < 0 || may("sync", path);
}

int fsync(int file) { return may_sync(file) ? REAL(fsync)(file) : 0; }
int fdatasync(int file) { return may_sync(file) ? REAL(fdatasync)(file) : 0; }
int rename(const char *from, const char *to) { return may("rename", to) ? REAL(rename)(from, to) : 0; }
int unlink(const char *path) { return may("delete", path) ? REAL(unlink)(path) : 0; }

// A write with O_DSYNC is its own sync.
ssize_t pwrite64(int file, const void *bytes, size_t count, off64_t offset) {
    if (fcntl(file, F_GETFL) & O_DSYNC) may_sync(file);
    return REAL(pwrite64)(file, bytes, count, offset);
}

int open64(const char *path, int flags, ...) {
    if (flags & O_DIRECT && getenv("NO_DIRECT")) {
        errno = EINVAL;
        return -1;
    }
    if (flags & O_CREAT && access(path, F_OK)) may("create", path);
    va_list rest;
    va_start(rest, flags);
    mode_t mode = flags & O_CREAT || (flags & O_TMPFILE) == O_TMPFILE ? va_arg(rest, mode_t) : 0;
    va_end(rest);
    return REAL(open64)(path, flags, mode);
}
