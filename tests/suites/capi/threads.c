/* One thread prepares requests while another one fetches their results. The ring is small, so that each index is used again
 * as early as possible. Each result must come exactly once, with the userdata of its request. */
#include <pthread.h>

#include "check.h"

#define ENTRIES 4
#define REQUESTS 5000
#define RINGS 3
#define LENGTH 512
#define FILE_SIZE ((size_t)1 << 20)

static const char *mount;
static int fd;

struct request {
  uint8_t *memory;
  size_t position;
  int index;
  bool done;
};

struct work {
  struct hf3fs_ior ior;
  struct hf3fs_iov iov;
  struct request *requests;
};

static void *wait_for_all(void *argument) {
  struct work *work = argument;
  for (int fetched = 0; fetched < REQUESTS;) {
    struct hf3fs_cqe cqes[ENTRIES];
    /* Waits for one result, or sometimes for two. */
    int min_results = fetched % 2 == 1 && fetched < REQUESTS - 1 ? 2 : 1;
    int count = hf3fs_wait_for_ios(&work->ior, cqes, ENTRIES, min_results, NULL);
    CHECK(count > 0);
    for (int i = 0; i < count; i++) {
      struct request *request = (struct request *)cqes[i].userdata;
      CHECK(request >= work->requests && request < work->requests + REQUESTS);
      CHECK(!request->done);
      request->done = true;
      EQUAL(cqes[i].result, LENGTH);
      CHECK(matches(request->memory, request->position, LENGTH));
    }
    fetched += count;
  }
  return NULL;
}

static void *use_one_ring(void *unused) {
  (void)unused;
  struct work work;
  EQUAL(hf3fs_iorcreate(&work.ior, mount, ENTRIES, true, 0, -1), 0);
  /* Each request has memory of its own, because a result can be checked after the next request has started. */
  EQUAL(hf3fs_iovcreate(&work.iov, mount, (size_t)REQUESTS * LENGTH, 0, -1), 0);
  work.requests = calloc(REQUESTS, sizeof *work.requests);
  pthread_t waiter;
  EQUAL(pthread_create(&waiter, NULL, wait_for_all, &work), 0);
  for (size_t i = 0; i < REQUESTS; i++) {
    struct request *request = &work.requests[i];
    request->memory = work.iov.base + i * LENGTH;
    request->position = i * 4099 % (FILE_SIZE - LENGTH);
    int index;
    do {
      index = hf3fs_prep_io(&work.ior, &work.iov, true, request->memory, fd, request->position, LENGTH, request);
    } while (index == -EAGAIN);
    CHECK(index >= 0);
    EQUAL(hf3fs_submit_ios(&work.ior), 0);
  }
  EQUAL(pthread_join(waiter, NULL), 0);
  free(work.requests);
  hf3fs_iovdestroy(&work.iov);
  hf3fs_iordestroy(&work.ior);
  return NULL;
}

int main(int count, char **arguments) {
  EQUAL(count, 2);
  mount = arguments[1];
  fd = make_file(in_mount(mount, "threads.bin"), FILE_SIZE, O_RDONLY);
  CHECK(hf3fs_reg_fd(fd, 0) <= 0);
  pthread_t threads[RINGS];
  for (int i = 0; i < RINGS; i++) EQUAL(pthread_create(&threads[i], NULL, use_one_ring, NULL), 0);
  for (int i = 0; i < RINGS; i++) EQUAL(pthread_join(threads[i], NULL), 0);
  hf3fs_dereg_fd(fd);
  return 0;
}
