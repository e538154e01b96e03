/* Preload library (LD_PRELOAD) that makes each sync of a file take 80 ms longer, as on a cheap virtual server. */
#define _GNU_SOURCE
#include <sys/syscall.h>
#include <unistd.h>

int fsync(int file)
{
    usleep(80000);
    return syscall(SYS_fsync, file);
}

int fdatasync(int file)
{
    usleep(80000);
    return syscall(SYS_fdatasync, file);
}
