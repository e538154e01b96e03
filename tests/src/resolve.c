/* Resolves all arguments concurrently through the C library. Prints one line per name: the name, followed by its addresses,
 * by "none" if the name does not exist or has no addresses, or by "failure". */
#include <netdb.h>
#include <stdio.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/wait.h>
#include <unistd.h>

/* The value of EAI_NODATA, which not every C library declares. */
#define NO_ADDRESSES -5

static void resolve(const char *name)
{
    char line[4096], address[64];
    struct addrinfo hints = { .ai_socktype = SOCK_STREAM }, *found = NULL;
    int code = getaddrinfo(name, NULL, &hints, &found);

    snprintf(line, sizeof line, "%s", name);
    if (code)
        strcat(line, code == EAI_NONAME || code == NO_ADDRESSES ? " none" : " failure");
    for (; found && strlen(line) < sizeof line - sizeof address - 2; found = found->ai_next) {
        getnameinfo(found->ai_addr, found->ai_addrlen, address, sizeof address, NULL, 0, NI_NUMERICHOST);
        strcat(strcat(line, " "), address);
    }
    strcat(line, "\n");
    /* Use a single write, because other processes write at the same time. */
    _exit(write(STDOUT_FILENO, line, strlen(line)) < 0);
}

int main(int count, char **names)
{
    while (*++names)
        if (!fork())
            resolve(*names);
    while (wait(NULL) > 0)
        ;
    return count < 2;
}
