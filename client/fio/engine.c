/* An external I/O engine for fio that reads and writes through rings. See docs/use/fio.md.
 *
 * It calls only functions that 3FS has too, so the same engine and the same jobs can measure both systems. fio's buffers are
 * the shared memory of the rings: the engine copies nothing. */

#include <errno.h>
#include <limits.h>
#include <stdlib.h>
#include <time.h>

#include <hf3fs_usrbio.h>

#include "fio.h"

/* A ring is for reads or for writes, and a thread can wait for only one. With both in use, it changes after this time. */
#define TURN_NS 50000L
#define SECOND_NS 1000000000L

struct ring {
  struct hf3fs_ior ior;
  bool exists;
  /* Requests whose results were not fetched, and whether some were prepared since the last submission. */
  unsigned under_way;
  bool has_new;
};

struct job {
  char mount_point[PATH_MAX];
  struct hf3fs_iov memory;
  /* By DDIR_READ and DDIR_WRITE. */
  struct ring rings[2];
  struct hf3fs_cqe *results;
};

static int fail(struct thread_data *td, int error, const char *call) {
  td_verror(td, error, call);
  return -error;
}

static int find_mount_point(struct thread_data *td, struct job *job) {
  char path[PATH_MAX];
  const char *name = td->files[0]->file_name;
  /* fio creates a file that is only written when it opens it. */
  if (!realpath(name, path)) snprintf(path, sizeof path, "%s", name);
  int length = hf3fs_extract_mount_point(job->mount_point, sizeof job->mount_point, path);
  if (length > 0 && length <= (int)sizeof job->mount_point) return 0;
  log_err("fio: %s is not in a mount that has rings; set `directory` to an absolute path in one\n", name);
  return fail(td, EINVAL, "hf3fs_extract_mount_point");
}

static int begin_job(struct thread_data *td) {
  struct job *job = td->io_ops_data = calloc(1, sizeof *job);
  if (!job || !(job->results = calloc(td->o.iodepth, sizeof *job->results))) return fail(td, ENOMEM, "calloc");
  return find_mount_point(td, job);
}

static void end_job(struct thread_data *td) {
  struct job *job = td->io_ops_data;
  if (!job) return;
  for (int direction = DDIR_READ; direction <= DDIR_WRITE; direction++)
    if (job->rings[direction].exists) hf3fs_iordestroy(&job->rings[direction].ior);
  free(job->results);
  free(job);
  td->io_ops_data = NULL;
}

static int allocate_buffers(struct thread_data *td, size_t bytes) {
  struct job *job = td->io_ops_data;
  int result = hf3fs_iovcreate(&job->memory, job->mount_point, bytes, 0, -1);
  if (result < 0) return fail(td, -result, "hf3fs_iovcreate");
  td->orig_buffer = (char *)job->memory.base;
  return 0;
}

static void free_buffers(struct thread_data *td) {
  struct job *job = td->io_ops_data;
  if (job && job->memory.base) hf3fs_iovdestroy(&job->memory);
}

static int open_file(struct thread_data *td, struct fio_file *file) {
  if (generic_open_file(td, file)) return 1;
  int result = hf3fs_reg_fd(file->fd, 0);
  if (result <= 0) return 0;
  fail(td, result, "hf3fs_reg_fd");
  return generic_close_file(td, file) | 1;
}

static int close_file(struct thread_data *td, struct fio_file *file) {
  hf3fs_dereg_fd(file->fd);
  return generic_close_file(td, file);
}

/* Returns 0 or a negative errno. A ring is created when it is needed, because a job that writes can also verify. */
static int prepare(struct thread_data *td, struct job *job, struct io_u *io) {
  struct ring *ring = &job->rings[io->ddir];
  bool reads = io->ddir == DDIR_READ;
  if (!ring->exists) {
    int result = hf3fs_iorcreate4(&ring->ior, job->mount_point, td->o.iodepth, reads, 0, 0, -1, 0);
    if (result < 0) return result;
    ring->exists = true;
  }
  int index = hf3fs_prep_io(&ring->ior, &job->memory, reads, io->xfer_buf, io->file->fd, io->offset, io->xfer_buflen, io);
  if (index < 0) return index;
  ring->under_way++;
  ring->has_new = true;
  return 0;
}

static enum fio_q_status queue(struct thread_data *td, struct io_u *io) {
  struct job *job = td->io_ops_data;
  fio_ro_check(td, io);
  if (io->ddir == DDIR_READ || io->ddir == DDIR_WRITE) {
    io->error = -prepare(td, job, io);
    if (!io->error) return FIO_Q_QUEUED;
  } else if (job->rings[DDIR_WRITE].under_way > 0) {
    /* A sync covers only writes that have ended. */
    return FIO_Q_BUSY;
  } else if (ddir_sync(io->ddir)) {
    do_io_u_sync(td, io);
  } else {
    io->error = EOPNOTSUPP;
  }
  if (io->error) fail(td, io->error, "queue");
  return FIO_Q_COMPLETED;
}

static int submit(struct thread_data *td) {
  struct job *job = td->io_ops_data;
  for (int direction = DDIR_READ; direction <= DDIR_WRITE; direction++) {
    struct ring *ring = &job->rings[direction];
    int result = ring->has_new ? hf3fs_submit_ios(&ring->ior) : 0;
    if (result < 0) return fail(td, -result, "hf3fs_submit_ios");
    ring->has_new = false;
  }
  return 0;
}

static long long now_ns(void) {
  struct timespec now;
  clock_gettime(CLOCK_REALTIME, &now);
  return now.tv_sec * SECOND_NS + now.tv_nsec;
}

static int wait_for_results(struct thread_data *td, unsigned least, unsigned most, const struct timespec *limit) {
  struct job *job = td->io_ops_data;
  long long end = limit ? now_ns() + limit->tv_sec * SECOND_NS + limit->tv_nsec : LLONG_MAX;
  unsigned found = 0;
  do {
    for (int direction = DDIR_READ; direction <= DDIR_WRITE; direction++) {
      struct ring *ring = &job->rings[direction];
      if (ring->under_way == 0 || found == most) continue;
      unsigned wanted = min(least - min(least, found), ring->under_way);
      long long until = job->rings[!direction].under_way > 0 ? min(end, now_ns() + TURN_NS) : end;
      struct timespec at = {until / SECOND_NS, until % SECOND_NS};
      int count = hf3fs_wait_for_ios(&ring->ior, job->results + found, most - found, wanted, until < LLONG_MAX ? &at : NULL);
      if (count < 0) return fail(td, -count, "hf3fs_wait_for_ios");
      ring->under_way -= count;
      found += count;
    }
  } while (found < least && job->rings[DDIR_READ].under_way + job->rings[DDIR_WRITE].under_way > 0 && now_ns() < end);
  return found;
}

static struct io_u *result_of(struct thread_data *td, int index) {
  struct job *job = td->io_ops_data;
  struct io_u *io = (struct io_u *)job->results[index].userdata;
  int64_t result = job->results[index].result;
  io->error = result < 0 ? -result : 0;
  io->resid = result < 0 ? io->xfer_buflen : io->xfer_buflen - result;
  return io;
}

/* fio looks for this name. */
struct ioengine_ops ioengine = {
    .name = "penstock",
    .version = FIO_IOOPS_VERSION,
    .flags = FIO_NODISKUTIL,
    .init = begin_job,
    .cleanup = end_job,
    .iomem_alloc = allocate_buffers,
    .iomem_free = free_buffers,
    .open_file = open_file,
    .close_file = close_file,
    .get_file_size = generic_get_file_size,
    .queue = queue,
    .commit = submit,
    .getevents = wait_for_results,
    .event = result_of,
};
