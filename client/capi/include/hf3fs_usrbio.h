/*
 * The ring interface of Penstock for C and C++.
 *
 * A program prepares reads and writes in a ring, which is memory that it shares with the mount process. Many requests
 * need only one or two system calls. The data is in shared memory too.
 *
 * Names, layouts and constants are those of 3FS's header of the same name, so that programs for 3FS work unchanged.
 * Link with -lpenstock. Programs that are linked with -lhf3fs_api_shared find the same library under that name.
 *
 *   struct hf3fs_iov  shared memory for the data ("iov")
 *   struct hf3fs_ior  a ring, either for reads or for writes ("ior")
 *   struct hf3fs_cqe  the result of one request
 *
 * Errors: unless it is said otherwise, a function returns a negative errno. Null pointers and impossible arguments give
 * -EINVAL.
 *
 * Threads: one thread at a time may prepare and submit in a ring, and one other thread may wait for its results. All other
 * functions can be called at any time.
 *
 * After fork(2), the child process must create its own rings. It can use the memory and the registered files of its
 * parent, under two conditions. When a ring of the child uses memory for the first time, the parent must still be running
 * and have the memory, and must not have called hf3fs_iovunlink. When the child uses a file for the first time, its
 * descriptor must be open.
 */
#ifndef HF3FS_USRBIO_H
#define HF3FS_USRBIO_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>
#include <sys/types.h>
#include <time.h>

#ifdef __cplusplus
extern "C" {
#endif

/* Identifies the file system. */
#define HF3FS_SUPER_MAGIC 0x8f3f5fff

typedef void *hf3fs_iov_handle;
typedef void *hf3fs_ior_handle;

/* Shared memory. The caller provides the struct, and the functions fill it in. */
struct hf3fs_iov {
  uint8_t *base;            /* the first byte */
  hf3fs_iov_handle iovh;    /* private; null if the memory was wrapped */

  char id[16];              /* the id with which other processes can open the memory */
  char mount_point[256];
  size_t size;              /* in bytes */
  size_t block_size;        /* no request may cross a multiple of it; 0 means no limit */
  int numa;                 /* the NUMA node, or -1 */
};

/* A ring. The caller provides the struct, and the functions fill it in. */
struct hf3fs_ior {
  struct hf3fs_iov iov;     /* only `size` and `mount_point` are used: the mount process provides the memory of a ring */
  hf3fs_ior_handle iorh;    /* private */

  char mount_point[256];
  bool for_read;            /* true for reads, false for writes */
  int io_depth;             /* see hf3fs_iorcreate */
  int priority;
  int timeout;
  uint64_t flags;
};

/* The result of a request. */
struct hf3fs_cqe {
  int32_t index;            /* what hf3fs_prep_io has returned for the request */
  int32_t reserved;
  int64_t result;           /* the number of bytes, or a negative errno */
  const void *userdata;     /* what was passed to hf3fs_prep_io */
};

/* Whether an open file lies on a mount of Penstock. */
bool hf3fs_is_hf3fs(int fd);

/* Finds the mount point above `path` and writes it to the buffer of `size` bytes. Returns the length with the final null
 * byte; if this is larger than `size`, the buffer is unchanged. Returns -1 if `path` is not on a mount of Penstock. The
 * file need not exist. */
int hf3fs_extract_mount_point(char *hf3fs_mount_point, int size, const char *path);

/* Allocates shared memory. It is registered with the mount process until hf3fs_iovdestroy is called or this process ends.
 * `numa` is the preferred NUMA node, or -1. */
int hf3fs_iovcreate(struct hf3fs_iov *iov, const char *hf3fs_mount_point, size_t size, size_t block_size, int numa);

/* Maps memory that another process has created. Both processes must belong to the same user. */
int hf3fs_iovopen(struct hf3fs_iov *iov, const uint8_t id[16], const char *hf3fs_mount_point, size_t size,
                  size_t block_size, int numa);

/* Describes memory that is mapped at `base` already and was registered with this id. hf3fs_iovdestroy does not unmap it.
 * The mount process can keep the memory until all rings that have used it are destroyed. */
int hf3fs_iovwrap(struct hf3fs_iov *iov, void *base, const uint8_t id[16], const char *hf3fs_mount_point, size_t size,
                  size_t block_size, int numa);

/* Removes the id of the memory, so that no other process can open it. The memory stays usable. */
void hf3fs_iovunlink(struct hf3fs_iov *iov);

/* Unmaps the memory and ends its registration. Requests in progress keep the memory until their results were fetched or
 * the ring is destroyed. */
void hf3fs_iovdestroy(struct hf3fs_iov *iov);

/* The size of the memory for a ring. Rings need no memory of the caller; this exists for programs that allocate some. */
size_t hf3fs_ior_size(int entries);

/* Creates a ring with room for `entries` requests at a time.
 *
 * `io_depth` determines when requests are started:
 *   0   at once
 *   n   in groups of exactly n; a smaller group waits until it is complete, or for `timeout` milliseconds if that is not 0
 *   -n  in groups of n; a smaller group starts after `timeout` milliseconds
 * `priority` below 0 is urgent, above 0 is for work in the background. `numa` is ignored. */
int hf3fs_iorcreate(struct hf3fs_ior *ior, const char *hf3fs_mount_point, int entries, bool for_read, int io_depth,
                    int numa);
int hf3fs_iorcreate2(struct hf3fs_ior *ior, const char *hf3fs_mount_point, int entries, bool for_read, int io_depth,
                     int priority, int numa);
int hf3fs_iorcreate3(struct hf3fs_ior *ior, const char *hf3fs_mount_point, int entries, bool for_read, int io_depth,
                     int priority, int timeout, int numa);

/* Flags of a ring. The first one has no effect here. With the second one, reading a hole fails with ENODATA. */
#define HF3FS_IOR_ALLOW_READ_UNCOMMITTED 1
#define HF3FS_IOR_FORBID_READ_HOLES 2
int hf3fs_iorcreate4(struct hf3fs_ior *ior, const char *hf3fs_mount_point, int entries, bool for_read, int io_depth,
                     int timeout, int numa, uint64_t flags);

/* Creates a ring with as many entries as fit into `size` bytes (hf3fs_ior_size). The memory at `buf` is not used. */
int hf3fs_iorwrap(struct hf3fs_ior *ior, void *buf, const char *hf3fs_mount_point, size_t size, bool for_read,
                  int io_depth, int priority, int timeout, uint64_t flags);

/* Removes a ring. Requests that have been started continue, and their results are lost. Only a result says that
 * a write is done. */
void hf3fs_iordestroy(struct hf3fs_ior *ior);

/* Registers an open file, so that rings can use it. Returns a number from 0 downwards that hf3fs_prep_io accepts like the
 * descriptor itself, or a POSITIVE errno: EBADF if the file is not on a mount of Penstock, EINVAL if the descriptor is
 * registered already. `flags` is not used.
 *
 * Call hf3fs_dereg_fd before you close the descriptor. Until then, rings use the file that was registered, even if the
 * descriptor was closed or belongs to another file. */
int hf3fs_reg_fd(int fd, uint64_t flags);
void hf3fs_dereg_fd(int fd);

/* The number of requests that fit into a ring. */
int hf3fs_io_entries(const struct hf3fs_ior *ior);

/* Prepares the transfer of `len` bytes between `ptr`, which must be in `iov`, and the position `off` of a registered file.
 * The request may start at once. Returns its index, or
 *   -EINVAL  outside of the memory, across a block, or a read in a ring for writes and the reverse
 *   -EBADF   the file is not registered
 *   -EACCES  the file is not open for this
 *   -EAGAIN  the ring is full: fetch results first */
int hf3fs_prep_io(const struct hf3fs_ior *ior, const struct hf3fs_iov *iov, bool read, void *ptr, int fd, size_t off,
                  uint64_t len, const void *userdata);

/* Tells the mount process that there are new requests. This is also needed while another thread waits for results: a
 * thread that waits already does not start requests that are prepared later. */
int hf3fs_submit_ios(const struct hf3fs_ior *ior);

/* Fetches up to `cqec` results, in any order. Waits until there are at least `min_results`, but not longer than until
 * `abs_timeout` (CLOCK_REALTIME; null means no limit). Returns the number of results, which is smaller than `min_results`
 * only after the timeout. */
int hf3fs_wait_for_ios(const struct hf3fs_ior *ior, struct hf3fs_cqe *cqes, int cqec, int min_results,
                       const struct timespec *abs_timeout);

/* Creates another name for a file. Returns 0 or a POSITIVE errno. */
int hf3fs_hardlink(const char *target, const char *link_name);

/* Removes the data of `n` ranges of a file, from start[i] to before end[i]. They read as zeros afterwards. `flags` is
 * not used. Returns 0 or a POSITIVE errno. */
int hf3fs_punchhole(int fd, int n, const size_t *start, const size_t *end, size_t flags);

#ifdef __cplusplus
}
#endif

#endif
