// Preloaded into the server whose instructions `release.rs` counts. With a frozen clock no timer fires and no command
// looks slow, however busy the machine is. Constant random bytes give the hash tables the same layout in every run.
#include <string.h>
#include <sys/types.h>
#include <time.h>

// The time is far ahead of the kernel's monotonic clock, so that absolute timeouts do not expire either.
int clock_gettime(clockid_t clock, struct timespec *time) {
    time->tv_sec = 2000000000;
    time->tv_nsec = 0;
    return 0;
}

ssize_t getrandom(void *bytes, size_t length, unsigned flags) {
    memset(bytes, 0x5b, length);
    return length;
}
