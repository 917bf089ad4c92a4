/* When requests start, and how long hf3fs_wait_for_ios waits. */
#include "check.h"

#define ENTRIES 8
#define LENGTH 4096

static const char *mount;
static struct hf3fs_iov iov;
static int fd;

static int prepare(const struct hf3fs_ior *ior, size_t number) {
  return hf3fs_prep_io(ior, &iov, true, iov.base + number * LENGTH, fd, number * LENGTH, LENGTH, (void *)(number + 1));
}

/* The number of results that are there after this time. */
static int wait_for(const struct hf3fs_ior *ior, int min_results, long milliseconds) {
  struct hf3fs_cqe cqes[ENTRIES];
  struct timespec deadline = after(milliseconds);
  int count = hf3fs_wait_for_ios(ior, cqes, ENTRIES, min_results, &deadline);
  for (int i = 0; i < count; i++) EQUAL(cqes[i].result, LENGTH);
  return count;
}

/* Waits never last longer than the caller allows. */
static void waits(void) {
  struct hf3fs_ior ior;
  struct hf3fs_cqe cqes[ENTRIES];
  EQUAL(hf3fs_iorcreate(&ior, mount, ENTRIES, true, 0, -1), 0);
  EQUAL(hf3fs_wait_for_ios(&ior, cqes, ENTRIES, 0, NULL), 0);
  EQUAL(wait_for(&ior, 1, 50), 0);
  struct timespec past = {1, 0};
  EQUAL(hf3fs_wait_for_ios(&ior, cqes, ENTRIES, 1, &past), 0);
  EQUAL(hf3fs_wait_for_ios(&ior, cqes, 0, 0, NULL), -EINVAL);
  EQUAL(hf3fs_wait_for_ios(&ior, NULL, 1, 0, NULL), -EINVAL);

  /* The ring is full until a result was fetched. */
  for (size_t i = 0; i < ENTRIES; i++) CHECK(prepare(&ior, i) >= 0);
  EQUAL(prepare(&ior, 0), -EAGAIN);
  EQUAL(hf3fs_submit_ios(&ior), 0);
  EQUAL(hf3fs_wait_for_ios(&ior, cqes, 1, 1, NULL), 1);
  CHECK(prepare(&ior, 0) >= 0);
  EQUAL(prepare(&ior, 0), -EAGAIN);
  EQUAL(hf3fs_submit_ios(&ior), 0);
  /* `min_results` above the size of the array means the size of the array. */
  EQUAL(hf3fs_wait_for_ios(&ior, cqes, ENTRIES, 1000, NULL), ENTRIES);
  hf3fs_iordestroy(&ior);
}

static void whole_batches_only(void) {
  struct hf3fs_ior ior;
  EQUAL(hf3fs_iorcreate(&ior, mount, ENTRIES, true, 3, -1), 0);
  CHECK(prepare(&ior, 0) >= 0);
  CHECK(prepare(&ior, 1) >= 0);
  EQUAL(hf3fs_submit_ios(&ior), 0);
  EQUAL(wait_for(&ior, 1, 300), 0);
  CHECK(prepare(&ior, 2) >= 0);
  CHECK(prepare(&ior, 3) >= 0);
  EQUAL(hf3fs_submit_ios(&ior), 0);
  EQUAL(wait_for(&ior, 3, 10000), 3);
  EQUAL(wait_for(&ior, 1, 300), 0);
  hf3fs_iordestroy(&ior);
}

static void partial_batches_after_the_timeout(void) {
  struct hf3fs_ior ior;
  EQUAL(hf3fs_iorcreate3(&ior, mount, ENTRIES, true, -4, 1, 300, -1), 0);
  struct timespec begin = after(0);
  CHECK(prepare(&ior, 0) >= 0);
  EQUAL(hf3fs_submit_ios(&ior), 0);
  EQUAL(wait_for(&ior, 1, 10000), 1);
  struct timespec end = after(0);
  long took = (end.tv_sec - begin.tv_sec) * 1000 + (end.tv_nsec - begin.tv_nsec) / 1000000;
  CHECK(took >= 250 && took < 5000);
  /* A full batch does not wait. */
  for (size_t i = 0; i < 4; i++) CHECK(prepare(&ior, i) >= 0);
  EQUAL(hf3fs_submit_ios(&ior), 0);
  EQUAL(wait_for(&ior, 4, 250), 4);
  hf3fs_iordestroy(&ior);
}

int main(int count, char **arguments) {
  EQUAL(count, 2);
  mount = arguments[1];
  fd = make_file(in_mount(mount, "batches.bin"), ENTRIES * LENGTH, O_RDONLY);
  CHECK(hf3fs_reg_fd(fd, 0) <= 0);
  EQUAL(hf3fs_iovcreate(&iov, mount, ENTRIES * LENGTH, 0, -1), 0);
  waits();
  whole_batches_only();
  partial_batches_after_the_timeout();
  hf3fs_iovdestroy(&iov);
  hf3fs_dereg_fd(fd);
  return 0;
}
