/* Preloaded into a server: its writes to files and their syncs hang while the file FLAG exists. */
#define _GNU_SOURCE
#include <sys/syscall.h>
#include <unistd.h>

static void hang(void) {
    while (access(FLAG, F_OK) == 0) {
        usleep(1000);
    }
}

ssize_t pwrite64(int file, const void *bytes, size_t count, off64_t offset) {
    hang();
    return syscall(SYS_pwrite64, file, bytes, count, offset);
}

int fdatasync(int file) {
    hang();
    return syscall(SYS_fdatasync, file);
}

int fsync(int file) {
    hang();
    return syscall(SYS_fsync, file);
}
