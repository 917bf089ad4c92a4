// A program in a pod: writes, locks, maps files and uses rings in DIR, and checks each result. It prints the time after each round.
// usage: program STOP DIR     It ends when the file STOP exists.
#include <errno.h>
#include <fcntl.h>
#include <hf3fs_usrbio.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>

#define BLOCK (128 << 10)
#define BLOCKS 8
#define CHECK(condition) \
  if (!(condition)) fprintf(stderr, "FAILED in line %d: %s (%s)\n", __LINE__, #condition, strerror(errno)), exit(1)

static const char *top;

struct rings {
  struct hf3fs_ior ring[2];
  struct hf3fs_iov memory;
};

static void open_rings(struct rings *it) {
  for (int reads = 0; reads < 2; reads++) CHECK(hf3fs_iorcreate(&it->ring[reads], top, 4, reads, 0, -1) == 0);
  CHECK(hf3fs_iovcreate(&it->memory, top, BLOCK, 0, -1) == 0);
}

static void close_rings(struct rings *it) {
  for (int reads = 0; reads < 2; reads++) hf3fs_iordestroy(&it->ring[reads]);
  hf3fs_iovdestroy(&it->memory);
}

static void transfer(struct rings *it, bool reads, int file, off_t offset) {
  struct hf3fs_cqe result;
  CHECK(hf3fs_prep_io(&it->ring[reads], &it->memory, reads, it->memory.base, file, offset, BLOCK, NULL) >= 0);
  CHECK(hf3fs_submit_ios(&it->ring[reads]) == 0);
  CHECK(hf3fs_wait_for_ios(&it->ring[reads], &result, 1, 1, NULL) == 1);
  errno = result.result < 0 ? -result.result : 0;
  CHECK(result.result == BLOCK);
}

static void lock(int file, short type, off_t byte) {
  struct flock range = {.l_type = type, .l_start = byte, .l_len = 1};
  CHECK(fcntl(file, F_SETLKW, &range) == 0);
}

static int create(const char *path, int flags) {
  int file = open(path, O_RDWR | O_CREAT | O_EXCL | flags, 0644);
  CHECK(file >= 0);
  return file;
}

int main(int count, char **arguments) {
  static long written[BLOCK / sizeof(long)], found[BLOCK / sizeof(long)];
  CHECK(count == 3 && chdir(top = arguments[2]) == 0);
  int plain = create("plain", 0), ringed = create("ringed", 0), locked = create("locked", 0);
  int log = create("log", O_APPEND), shared = create("mapped", 0);
  CHECK(hf3fs_reg_fd(ringed, 0) <= 0 && hf3fs_reg_fd(plain, 0) <= 0 && ftruncate(shared, 4096) == 0);
  long *mapped = mmap(NULL, 4096, PROT_READ | PROT_WRITE, MAP_SHARED, shared, 0);
  CHECK(mapped != MAP_FAILED);
  lock(locked, F_WRLCK, 0);
  struct rings old, new;
  open_rings(&old);
  for (long round = 1; access(arguments[1], F_OK) != 0; round++) {
    off_t offset = round % BLOCKS * BLOCK;
    for (size_t at = 0; at < BLOCK / sizeof(long); at++) written[at] = round;
    lock(locked, F_WRLCK, 1);
    CHECK(pwrite(plain, written, BLOCK, offset) == BLOCK && write(log, &round, sizeof round) == sizeof round);
    CHECK(*mapped == round - 1);
    *mapped = round;
    lock(locked, F_UNLCK, 1);
    // New rings in each round, so that kills also hit their creation.
    open_rings(&new);
    transfer(&new, true, plain, offset);
    CHECK(memcmp(new.memory.base, written, BLOCK) == 0);
    close_rings(&new);
    memcpy(old.memory.base, written, BLOCK);
    transfer(&old, false, ringed, offset);
    CHECK(pread(ringed, found, BLOCK, offset) == BLOCK && memcmp(found, written, BLOCK) == 0);
    int small = create("new", 0);
    CHECK(write(small, &round, sizeof round) == sizeof round && close(small) == 0 && rename("new", "latest") == 0);
    // In a file system that is mounted inside of the claim.
    CHECK(access("scratch/inner/marker", F_OK) == 0);
    CHECK(round % 16 != 0 || (msync(mapped, 4096, MS_SYNC) == 0 && fsync(log) == 0));
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    printf("%ld.%09ld\n", (long)now.tv_sec, now.tv_nsec);
    fflush(stdout);
    usleep(2000);
  }
  CHECK(msync(mapped, 4096, MS_SYNC) == 0 && fsync(plain) == 0 && fsync(ringed) == 0 && fsync(log) == 0);
  return 0;
}
