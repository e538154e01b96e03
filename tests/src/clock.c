/* Preload library (LD_PRELOAD) that sets the real-time clock of a process ahead by CLOCK_AHEAD_S seconds. */
#define _GNU_SOURCE
#include <stdlib.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

int clock_gettime(clockid_t clock, struct timespec *now)
{
    const char *ahead = getenv("CLOCK_AHEAD_S");
    int result = syscall(SYS_clock_gettime, clock, now);

    if (!result && clock == CLOCK_REALTIME && ahead)
        now->tv_sec += atol(ahead);
    return result;
}
