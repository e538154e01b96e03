/* Preload library (LD_PRELOAD) that sets the real-time clock of a process ahead by CLOCK_AHEAD_S seconds.
 * Once the file /tmp/suspended exists, the clocks show that the machine was suspended for a day. */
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
    if (!result && clock == CLOCK_BOOTTIME && !access("/tmp/suspended", F_OK))
        now->tv_sec += 86400;
    return result;
}
