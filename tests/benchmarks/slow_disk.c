// slow_disk FILE MICROSECONDS: mounts a disk image in memory over FILE. Each sync takes that long.
#define FUSE_USE_VERSION 31
#include <errno.h>
#include <fuse.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>

#define DISK_BYTES (4ULL << 30)

static char *disk;
static useconds_t delay_us;

static int on_getattr(const char *path, struct stat *status, struct fuse_file_info *file) {
    *status = (struct stat){.st_mode = S_IFREG | 0600, .st_nlink = 1, .st_size = DISK_BYTES};
    return 0;
}

static int on_open(const char *path, struct fuse_file_info *file) {
    file->direct_io = 1;  // The file system on the disk has the only cache.
    return 0;
}

static int on_read(const char *path, char *to, size_t size, off_t at, struct fuse_file_info *file) {
    if (at + size > DISK_BYTES) return -EIO;
    memcpy(to, disk + at, size);
    return size;
}

static int on_write(const char *path, const char *from, size_t size, off_t at,
                    struct fuse_file_info *file) {
    if (at + size > DISK_BYTES) return -ENOSPC;
    memcpy(disk + at, from, size);
    return size;
}

static int on_fsync(const char *path, int is_data_only, struct fuse_file_info *file) {
    usleep(delay_us);
    return 0;
}

int main(int count, char **arguments) {
    int flags = MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE;
    disk = mmap(NULL, DISK_BYTES, PROT_READ | PROT_WRITE, flags, -1, 0);
    if (count != 3 || disk == MAP_FAILED) return 1;
    delay_us = atoi(arguments[2]);
    struct fuse_operations operations = {
        .getattr = on_getattr, .open = on_open, .read = on_read, .write = on_write, .fsync = on_fsync};
    // It returns once the file is mounted, and serves it in the background until it is unmounted.
    char *options[] = {arguments[0], "-s", arguments[1]};
    return fuse_main(3, options, &operations, NULL);
}
