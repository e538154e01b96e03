/* Preload library (LD_PRELOAD) that blocks the deletion of interfaces while /tmp/hold-deletions exists. Each blocked deletion
 * appends a byte to that file. */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <sys/ioctl.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/sysmacros.h>
#include <unistd.h>

#include <linux/if.h>
#include <linux/if_tun.h>
#include <linux/rtnetlink.h>

#define HOLD "/tmp/hold-deletions"

static void hold(void)
{
    int file = open(HOLD, O_WRONLY | O_APPEND | O_CLOEXEC);
    if (file < 0)
        return;
    write(file, ".", 1);
    syscall(SYS_close, file);

    while (access(HOLD, F_OK) == 0)
        usleep(20000);
}

ssize_t sendto(int socket, const void *data, size_t bytes, int flags, const struct sockaddr *to, socklen_t to_bytes)
{
    const struct nlmsghdr *header = data;
    int domain = 0;
    socklen_t size = sizeof domain;
    if (bytes >= sizeof *header && header->nlmsg_type == RTM_DELLINK
        && getsockopt(socket, SOL_SOCKET, SO_DOMAIN, &domain, &size) == 0 && domain == AF_NETLINK)
        hold();
    return syscall(SYS_sendto, socket, data, bytes, flags, to, to_bytes);
}

ssize_t send(int socket, const void *data, size_t bytes, int flags)
{
    return sendto(socket, data, bytes, flags, NULL, 0);
}

/* Closing a TAP deletes it, unless it is persistent. */
int close(int file)
{
    int error = errno;
    struct stat status;
    struct ifreq request;
    if (fstat(file, &status) == 0 && S_ISCHR(status.st_mode) && status.st_rdev == makedev(10, 200)
        && ioctl(file, TUNGETIFF, &request) == 0 && !(request.ifr_flags & IFF_PERSIST))
        hold();
    errno = error;
    return syscall(SYS_close, file);
}
