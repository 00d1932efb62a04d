// A preloaded library that replaces the server's clocks, and makes its timeouts follow them.
//
// Callgrind runs the server about a hundred times slower. With real clocks, the server would cut time slices short,
// run timers and start checkpoints far more often per request, and more often still on a slow or busy machine.
//
// VIRTUAL_CLOCK_FILE names a file with one 64-bit integer: nanoseconds since the Unix epoch, which servers.py advances.
// The virtual time is that value plus a little for each reading. `nanosleep` stays real: the server only throttles
// with it.

#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <linux/futex.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/epoll.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>

enum { NS_PER_MS = 1000000, NS_PER_SECOND = 1000000000 };
// About what a real reading takes. It keeps durations above zero, and ends a loop that spins until a deadline.
enum { NS_PER_READING = 20 };
// A wait with a timeout looks at the virtual clock every POLL_MS of real time. servers.py defines POLL_MS.

// Declares `next`, the C library's function.
#define DECLARE_NEXT(function)         \
    static __typeof__(function) *next; \
    if (!next) next = dlsym(RTLD_NEXT, #function)

// Needs no atomic operation, which would be counted, because Valgrind runs one thread at a time.
static volatile long readings;

static const volatile long *map_file(void) {
    const char *path = getenv("VIRTUAL_CLOCK_FILE");
    void *mapped = mmap(NULL, sizeof(long), PROT_READ, MAP_SHARED, path ? open(path, O_RDONLY) : -1, 0);
    if (mapped == MAP_FAILED) {
        perror("cannot map VIRTUAL_CLOCK_FILE");
        abort();
    }
    return mapped;
}

static __int128 now_ns(void) {
    static const volatile long *file_ns;
    if (!file_ns) file_ns = map_file();
    return *file_ns + readings * NS_PER_READING;
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    DECLARE_NEXT(clock_gettime);
    if (clock != CLOCK_MONOTONIC && clock != CLOCK_REALTIME) return next(clock, time);
    readings++;
    long ns = now_ns();
    *time = (struct timespec){ns / NS_PER_SECOND, ns % NS_PER_SECOND};
    return 0;
}

// Tokio's timers and the replica's event loop wait here.
int epoll_wait(int epoll, struct epoll_event *events, int max_events, int timeout_ms) {
    DECLARE_NEXT(epoll_wait);
    if (timeout_ms <= 0) return next(epoll, events, max_events, timeout_ms);
    __int128 deadline_ns = now_ns() + (long)timeout_ms * NS_PER_MS;
    for (;;) {
        int ready = next(epoll, events, max_events, POLL_MS);
        if (ready != 0 || now_ns() >= deadline_ns) return ready;
    }
}

// Rust's locks, condition variables and parked threads wait here. The parameters are named as for a futex.
long syscall(long number, long address, long operation, long value, struct timespec *timeout, long other, long mask) {
    DECLARE_NEXT(syscall);
    int command = operation & FUTEX_CMD_MASK;
    if (number != SYS_futex || !timeout || (command != FUTEX_WAIT && command != FUTEX_WAIT_BITSET)) {
        return next(number, address, operation, value, timeout, other, mask);
    }
    // FUTEX_WAIT takes a duration, and FUTEX_WAIT_BITSET a deadline. Either may be too long for 64 bits.
    __int128 deadline_ns = (__int128)timeout->tv_sec * NS_PER_SECOND + timeout->tv_nsec;
    if (command == FUTEX_WAIT) deadline_ns += now_ns();
    struct timespec poll = {0, POLL_MS * NS_PER_MS};
    while (now_ns() < deadline_ns) {
        long result = next(SYS_futex, address, FUTEX_WAIT | (operation & FUTEX_PRIVATE_FLAG), value, &poll, 0, 0);
        if (result != -1 || errno != ETIMEDOUT) return result;
    }
    errno = ETIMEDOUT;
    return -1;
}
