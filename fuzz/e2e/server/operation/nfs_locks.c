// Gives `flock` the rule of NFS, in flock(2): an exclusive lock needs a file that is open for writing, and a
// shared lock one that is open for reading.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <sys/file.h>

int flock(int file, int operation) {
    int mode = fcntl(file, F_GETFL) & O_ACCMODE;
    if ((operation & LOCK_EX && mode == O_RDONLY) || (operation & LOCK_SH && mode == O_WRONLY)) {
        errno = EBADF;
        return -1;
    }
    __typeof__(flock) *next = dlsym(RTLD_NEXT, "flock");
    return next(file, operation);
}
