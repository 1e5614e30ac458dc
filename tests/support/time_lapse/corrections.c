// Preloaded before libfaketime 0.9.10, to correct three things that it gets wrong when only the wall clock is moved.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <linux/futex.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

#define NS 1000000000LL
#define HISTORY_BYTES 4096

// Declares `real`, glibc's own version of a function.
#define REAL(name) \
    static __typeof__(name) *real; \
    if (!real) real = dlsym(dlopen("libc.so.6", RTLD_LAZY), #name)

// Each step of the clock, with its real time. clock.py appends to it; zeros follow the last one.
static const volatile struct step { int64_t offset_s, at_ns; } *history;

__attribute__((constructor)) static void map_history(void) {
    int file = open(getenv("TIME_LAPSE_HISTORY"), O_RDONLY);
    history = mmap(NULL, HISTORY_BYTES, PROT_READ, MAP_SHARED, file, 0);
    if (history == MAP_FAILED) abort();
    close(file);
}

static int64_t offset_at(int64_t real_ns) {
    int64_t offset_s = 0;
    for (int i = 0; history && history[i].at_ns && history[i].at_ns <= real_ns; i++) offset_s = history[i].offset_s;
    return offset_s;
}

static time_t real_time(void) {
    REAL(clock_gettime);
    struct timespec now;
    real(CLOCK_REALTIME, &now);
    return now.tv_sec;
}

// 1. It subtracts the date from a deadline on the monotonic clock, so Python's time.sleep fails with EINVAL.
int clock_nanosleep(clockid_t clock, int flags, const struct timespec *until, struct timespec *left) {
    REAL(clock_nanosleep);
    return real(clock, flags, until, left);
}

// 2. It does not see futexes, so a deadline on the moved clock would make a thread wait for years.
long syscall(long number, ...) {
    REAL(syscall);
    long a[6];
    va_list list;
    va_start(list, number);
    for (int i = 0; i < 6; i++) a[i] = va_arg(list, long);
    va_end(list);
    struct timespec until;
    if (number == SYS_futex && (a[1] & FUTEX_CLOCK_REALTIME) && a[3]) {
        until = *(struct timespec *)a[3];
        until.tv_sec -= offset_at(INT64_MAX);
        if (until.tv_sec < 0) until.tv_sec = 0;
        a[3] = (long)&until;
    }
    return real(number, a[0], a[1], a[2], a[3], a[4], a[5]);
}

// 3. It adds the current offset to every file's times, so files would change at each step and never age.
//    Here a file keeps the offset of the moment when it was written.
static void move(struct timespec *time) {
    if (time->tv_sec > real_time()) return;  // set by utime, and thus already on the moved clock
    time->tv_sec += offset_at(time->tv_sec * NS + time->tv_nsec);
}

#define STAT(name, parameters, arguments) \
    int name parameters { \
        static __typeof__(name) *next; \
        if (!next) next = dlsym(RTLD_NEXT, #name); \
        int result = next arguments; \
        if (result == 0) { \
            move(&status->st_mtim); \
            move(&status->st_ctim); \
        } \
        return result; \
    }

STAT(stat64, (const char *path, struct stat64 *status), (path, status))
STAT(lstat64, (const char *path, struct stat64 *status), (path, status))
STAT(fstat64, (int file, struct stat64 *status), (file, status))
STAT(fstatat64, (int at, const char *path, struct stat64 *status, int flags), (at, path, status, flags))
// A Python that was built for glibc before 2.33 calls these.
STAT(__xstat64, (int abi, const char *path, struct stat64 *status), (abi, path, status))
STAT(__lxstat64, (int abi, const char *path, struct stat64 *status), (abi, path, status))
STAT(__fxstat64, (int abi, int file, struct stat64 *status), (abi, file, status))
STAT(__fxstatat64, (int abi, int at, const char *path, struct stat64 *status, int flags), (abi, at, path, status, flags))
