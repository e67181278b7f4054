// Preloaded into a node. The file $HANGING_PORTS has a byte for each port. A connection from or to a port
// whose byte is set takes all bytes and delivers none, as a proxy does behind a firewall that has forgotten it.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <netinet/in.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <unistd.h>

static const volatile char *is_hanging;
static __typeof__(&send) real_send;

__attribute__((constructor)) static void map_ports(void) {
    int file = open(getenv("HANGING_PORTS"), O_RDONLY);
    is_hanging = mmap(NULL, 1 << 16, PROT_READ, MAP_SHARED, file, 0);
    if (is_hanging == MAP_FAILED) abort();
    close(file);
    real_send = dlsym(RTLD_NEXT, "send");
}

static int hangs(int socket, __typeof__(&getsockname) end) {
    struct sockaddr_in address;
    socklen_t length = sizeof address;
    if (end(socket, (struct sockaddr *)&address, &length) || address.sin_family != AF_INET) return 0;
    return is_hanging[ntohs(address.sin_port)];
}

ssize_t send(int socket, const void *bytes, size_t count, int flags) {
    if (hangs(socket, getsockname) || hangs(socket, getpeername)) return count;
    return real_send(socket, bytes, count, flags);
}
