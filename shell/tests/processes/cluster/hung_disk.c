/* Preloaded into a server. While the file FLAG exists, it has a letter and a text. Writes and syncs of the files with that text
 * in their path then hang (h), or fail as on a read-only disk (r). */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

static int fails(int file) {
    for (int flag; (flag = open(FLAG, O_RDONLY)) >= 0; usleep(1000)) {
        char fault[64] = {0}, link[64], path[4096] = {0};
        ssize_t length = read(flag, fault, sizeof fault - 1);
        close(flag);
        snprintf(link, sizeof link, "/proc/self/fd/%d", file);
        if (length < 1 || readlink(link, path, sizeof path - 1) < 0 || !strstr(path, fault + 1)) {
            return 0;
        }
        if (fault[0] == 'r') {
            errno = EROFS;
            return 1;
        }
    }
    return 0;
}

ssize_t pwrite64(int file, const void *bytes, size_t count, off64_t offset) {
    return fails(file) ? -1 : syscall(SYS_pwrite64, file, bytes, count, offset);
}

int fdatasync(int file) {
    return fails(file) ? -1 : syscall(SYS_fdatasync, file);
}

int fsync(int file) {
    return fails(file) ? -1 : syscall(SYS_fsync, file);
}
