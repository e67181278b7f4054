// Delays each sync of a process by MICROS, and each write that includes a sync.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <unistd.h>
#define SLOW(name) int name(int file) \
    { usleep(MICROS); return ((int (*)(int))dlsym(RTLD_NEXT, #name))(file); }
SLOW(fsync) SLOW(fdatasync)
ssize_t pwrite64(int file, const void *bytes, size_t length, off64_t offset) {
    if (fcntl(file, F_GETFL) & O_DSYNC) usleep(MICROS);
    return ((typeof(&pwrite64))dlsym(RTLD_NEXT, "pwrite64"))(file, bytes, length, offset);
}
