/* Written from the documentation of 3FS (UsrbIo.md) alone: writes a file in one batch, and reads it in another one. */
#include "check.h"

#define NUM_IOS 64
#define BLOCK_SIZE ((size_t)256 << 10)

/* Performs all requests of a ring, and checks the result of each. */
static void transfer(const char *mount, struct hf3fs_iov *iov, int fd, bool read) {
  struct hf3fs_ior ior;
  EQUAL(hf3fs_iorcreate4(&ior, mount, NUM_IOS, read, 0, 0, -1, 0), 0);
  CHECK(hf3fs_reg_fd(fd, 0) <= 0);

  static size_t numbers[NUM_IOS];
  for (size_t i = 0; i < NUM_IOS; i++) {
    numbers[i] = i;
    CHECK(hf3fs_prep_io(&ior, iov, read, iov->base + i * BLOCK_SIZE, fd, i * BLOCK_SIZE, BLOCK_SIZE, &numbers[i]) >= 0);
  }
  EQUAL(hf3fs_submit_ios(&ior), 0);

  struct hf3fs_cqe cqes[NUM_IOS];
  EQUAL(hf3fs_wait_for_ios(&ior, cqes, NUM_IOS, NUM_IOS, NULL), NUM_IOS);
  bool seen[NUM_IOS] = {false};
  for (int i = 0; i < NUM_IOS; i++) {
    EQUAL(cqes[i].result, BLOCK_SIZE);
    size_t number = *(const size_t *)cqes[i].userdata;
    CHECK(!seen[number]);
    seen[number] = true;
  }

  hf3fs_dereg_fd(fd);
  hf3fs_iordestroy(&ior);
}

int main(int count, char **arguments) {
  EQUAL(count, 2);
  const char *mount = arguments[1];
  const char *path = in_mount(mount, "documented.bin");

  struct hf3fs_iov iov;
  EQUAL(hf3fs_iovcreate(&iov, mount, NUM_IOS * BLOCK_SIZE, 0, -1), 0);
  for (size_t i = 0; i < iov.size; i++) iov.base[i] = content(i);
  int fd = open(path, O_WRONLY | O_CREAT | O_TRUNC, 0644);
  CHECK(fd >= 0);
  transfer(mount, &iov, fd, false);
  EQUAL(close(fd), 0);

  struct stat status;
  EQUAL(stat(path, &status), 0);
  EQUAL(status.st_size, NUM_IOS * BLOCK_SIZE);

  memset(iov.base, 0, iov.size);
  fd = open(path, O_RDONLY);
  CHECK(fd >= 0);
  transfer(mount, &iov, fd, true);
  CHECK(matches(iov.base, 0, iov.size));

  /* The kernel sees the same bytes. */
  uint8_t *bytes = malloc(BLOCK_SIZE);
  for (size_t i = 0; i < NUM_IOS; i++) {
    EQUAL(pread(fd, bytes, BLOCK_SIZE, (off_t)(i * BLOCK_SIZE)), BLOCK_SIZE);
    CHECK(matches(bytes, i * BLOCK_SIZE, BLOCK_SIZE));
  }
  free(bytes);
  EQUAL(close(fd), 0);
  hf3fs_iovdestroy(&iov);
  return 0;
}
