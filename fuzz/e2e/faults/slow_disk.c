// Preloaded into a node. Each sync waits for as many milliseconds as the file $SYNC_DELAY has bytes, so a
// truncation ends a hang. A delayed sync appends one byte to the file $DELAYED_SYNCS.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <stdlib.h>
#include <sys/stat.h>
#include <unistd.h>

#define REAL(name) ((__typeof__(&name))dlsym(RTLD_NEXT, #name))
#define STEP_MS 20

static void delay(void) {
    struct stat control;
    long waited_ms = 0;
    for (; !stat(getenv("SYNC_DELAY"), &control) && waited_ms < control.st_size; waited_ms += STEP_MS)
        usleep(STEP_MS * 1000);
    if (!waited_ms) return;

    int counter = open(getenv("DELAYED_SYNCS"), O_WRONLY | O_APPEND);
    if (write(counter, ".", 1) != 1) abort();
    close(counter);
}

int fsync(int file) {
    delay();
    return REAL(fsync)(file);
}

int fdatasync(int file) {
    delay();
    return REAL(fdatasync)(file);
}

// A write with O_DSYNC is its own sync.
ssize_t pwrite64(int file, const void *bytes, size_t count, off64_t offset) {
    if (fcntl(file, F_GETFL) & O_DSYNC) delay();
    return REAL(pwrite64)(file, bytes, count, offset);
}
