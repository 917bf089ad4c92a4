/* What the C programs of this directory share. A failed check prints its line and ends the program with exit code 1. */
#include <errno.h>
#include <fcntl.h>
#include <hf3fs_usrbio.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

#define CHECK(condition)                                                                     \
  do {                                                                                       \
    if (!(condition)) {                                                                      \
      fprintf(stderr, "%s:%d: this is not true: %s\n", __FILE__, __LINE__, #condition);      \
      exit(1);                                                                               \
    }                                                                                        \
  } while (0)

#define EQUAL(found, expected)                                                               \
  do {                                                                                       \
    long long found_ = (long long)(found), expected_ = (long long)(expected);                \
    if (found_ != expected_) {                                                               \
      fprintf(stderr, "%s:%d: %s is %lld, but %lld was expected\n", __FILE__, __LINE__,      \
              #found, found_, expected_);                                                    \
      exit(1);                                                                               \
    }                                                                                        \
  } while (0)

/* The byte at a position of the test files. */
static inline uint8_t content(size_t position) {
  return (uint8_t)(position * 31 + (position >> 8) * 7 + (position >> 16));
}

/* Whether `length` bytes are the content from a position on. */
static inline bool matches(const uint8_t *bytes, size_t position, size_t length) {
  for (size_t i = 0; i < length; i++) {
    if (bytes[i] != content(position + i)) return false;
  }
  return true;
}

/* The path of a file in the mount. */
static inline const char *in_mount(const char *mount, const char *name) {
  static char paths[4][512];
  static int next;
  char *path = paths[next++ % 4];
  snprintf(path, sizeof paths[0], "%s/%s", mount, name);
  return path;
}

/* Creates a file of this size with ordinary system calls, and opens it. */
static inline int make_file(const char *path, size_t size, int flags) {
  uint8_t *bytes = (uint8_t *)malloc(size);
  for (size_t i = 0; i < size; i++) bytes[i] = content(i);
  int fd = open(path, O_WRONLY | O_CREAT | O_TRUNC, 0644);
  CHECK(fd >= 0);
  for (size_t done = 0; done < size;) {
    ssize_t written = write(fd, bytes + done, size - done);
    CHECK(written > 0);
    done += (size_t)written;
  }
  free(bytes);
  EQUAL(close(fd), 0);
  fd = open(path, flags);
  CHECK(fd >= 0);
  return fd;
}

/* The time on CLOCK_REALTIME this many milliseconds from now. */
static inline struct timespec after(long milliseconds) {
  struct timespec time;
  clock_gettime(CLOCK_REALTIME, &time);
  time.tv_nsec += milliseconds % 1000 * 1000000;
  time.tv_sec += milliseconds / 1000 + time.tv_nsec / 1000000000;
  time.tv_nsec %= 1000000000;
  return time;
}

/* Submits, and waits for one result. */
static inline int64_t result_of_one(const struct hf3fs_ior *ior) {
  struct hf3fs_cqe cqe;
  EQUAL(hf3fs_submit_ios(ior), 0);
  EQUAL(hf3fs_wait_for_ios(ior, &cqe, 1, 1, NULL), 1);
  return cqe.result;
}
