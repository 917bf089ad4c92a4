/* What each function returns, for right and for wrong arguments. */
#include "check.h"

#define SIZE ((size_t)1 << 20)
#define ENTRIES 8

static const char *mount;

static void finds_mounts(void) {
  char point[256];
  int length = (int)strlen(mount) + 1;
  const char *path = in_mount(mount, "rules.bin");
  int fd = make_file(path, 10, O_RDONLY);
  CHECK(hf3fs_is_hf3fs(fd));
  EQUAL(close(fd), 0);
  fd = open("/proc/self/exe", O_RDONLY);
  CHECK(!hf3fs_is_hf3fs(fd));
  EQUAL(hf3fs_reg_fd(fd, 0), EBADF);
  EQUAL(close(fd), 0);
  CHECK(!hf3fs_is_hf3fs(-1));

  EQUAL(hf3fs_extract_mount_point(point, sizeof point, path), length);
  CHECK(strcmp(point, mount) == 0);
  EQUAL(hf3fs_extract_mount_point(point, sizeof point, in_mount(mount, "")), length);
  CHECK(strcmp(point, mount) == 0);
  /* The file need not exist. */
  EQUAL(hf3fs_extract_mount_point(point, sizeof point, in_mount(mount, "new/file")), length);
  CHECK(strcmp(point, mount) == 0);
  /* A buffer that is too small stays unchanged. */
  strcpy(point, "x");
  EQUAL(hf3fs_extract_mount_point(point, length - 1, path), length);
  CHECK(strcmp(point, "x") == 0);
  EQUAL(hf3fs_extract_mount_point(point, length, path), length);
  EQUAL(hf3fs_extract_mount_point(point, sizeof point, "/proc/self"), -1);
  EQUAL(hf3fs_extract_mount_point(point, sizeof point, "/no/such/path"), -1);
  EQUAL(hf3fs_extract_mount_point(NULL, 0, path), length);
  EQUAL(hf3fs_extract_mount_point(point, sizeof point, NULL), -1);

  /* The mount point is named as in the path, even if that leads through a symbolic link. */
  char alias[] = "/tmp/penstock-capi.XXXXXX", below[64];
  CHECK(mkdtemp(alias));
  snprintf(below, sizeof below, "%s/alias", alias);
  EQUAL(symlink(mount, below), 0);
  EQUAL(hf3fs_extract_mount_point(point, sizeof point, below), strlen(below) + 1);
  CHECK(strcmp(point, below) == 0);
  EQUAL(unlink(below), 0);
  EQUAL(rmdir(alias), 0);
}

static void refuses_impossible_arguments(void) {
  struct hf3fs_iov iov;
  struct hf3fs_ior ior;
  struct hf3fs_cqe cqe;
  uint8_t id[16] = {0};
  char too_long[300];
  memset(too_long, 'x', sizeof too_long - 1);
  too_long[sizeof too_long - 1] = 0;
  too_long[0] = '/';

  EQUAL(hf3fs_iovcreate(NULL, mount, SIZE, 0, -1), -EINVAL);
  EQUAL(hf3fs_iovcreate(&iov, NULL, SIZE, 0, -1), -EINVAL);
  EQUAL(hf3fs_iovcreate(&iov, mount, 0, 0, -1), -EINVAL);
  EQUAL(hf3fs_iovcreate(&iov, too_long, SIZE, 0, -1), -EINVAL);
  CHECK(hf3fs_iovcreate(&iov, "/proc", SIZE, 0, -1) < 0);
  EQUAL(hf3fs_iovopen(NULL, id, mount, SIZE, 0, -1), -EINVAL);
  EQUAL(hf3fs_iovopen(&iov, NULL, mount, SIZE, 0, -1), -EINVAL);
  CHECK(hf3fs_iovopen(&iov, id, mount, SIZE, 0, -1) < 0);
  EQUAL(hf3fs_iovwrap(NULL, &ior, id, mount, SIZE, 0, -1), -EINVAL);
  EQUAL(hf3fs_iovwrap(&iov, NULL, id, mount, SIZE, 0, -1), -EINVAL);
  EQUAL(hf3fs_iovwrap(&iov, &ior, NULL, mount, SIZE, 0, -1), -EINVAL);
  EQUAL(hf3fs_iorcreate(NULL, mount, ENTRIES, true, 0, -1), -EINVAL);
  EQUAL(hf3fs_iorcreate(&ior, NULL, ENTRIES, true, 0, -1), -EINVAL);
  EQUAL(hf3fs_iorcreate(&ior, mount, 0, true, 0, -1), -EINVAL);
  EQUAL(hf3fs_iorcreate(&ior, mount, -1, true, 0, -1), -EINVAL);
  EQUAL(hf3fs_iorcreate3(&ior, mount, ENTRIES, true, 0, 0, -1, -1), -EINVAL);

  /* Structs that no function has filled in, and null pointers. */
  memset(&iov, 0x5a, sizeof iov);
  memset(&ior, 0x5a, sizeof ior);
  EQUAL(hf3fs_io_entries(&ior), -EINVAL);
  EQUAL(hf3fs_io_entries(NULL), -EINVAL);
  EQUAL(hf3fs_prep_io(&ior, &iov, true, iov.base, 0, 0, 1, NULL), -EINVAL);
  EQUAL(hf3fs_prep_io(NULL, &iov, true, iov.base, 0, 0, 1, NULL), -EINVAL);
  EQUAL(hf3fs_submit_ios(&ior), -EINVAL);
  EQUAL(hf3fs_submit_ios(NULL), -EINVAL);
  EQUAL(hf3fs_wait_for_ios(&ior, &cqe, 1, 0, NULL), -EINVAL);
  EQUAL(hf3fs_wait_for_ios(NULL, &cqe, 1, 0, NULL), -EINVAL);
  hf3fs_iordestroy(&ior);
  hf3fs_iordestroy(NULL);
  hf3fs_iovdestroy(&iov);
  hf3fs_iovdestroy(NULL);
  hf3fs_iovunlink(&iov);
  hf3fs_iovunlink(NULL);
  EQUAL(hf3fs_reg_fd(-1, 0), EBADF);
  hf3fs_dereg_fd(-1);
  hf3fs_dereg_fd(12345);
}

static void checks_each_request(void) {
  struct hf3fs_iov iov;
  struct hf3fs_ior reads, writes;
  const char *path = in_mount(mount, "rules.bin");
  EQUAL(hf3fs_iovcreate(&iov, mount, SIZE, SIZE / 4, -1), 0);
  EQUAL(hf3fs_iorcreate(&reads, mount, ENTRIES, true, 0, -1), 0);
  EQUAL(hf3fs_iorcreate2(&writes, mount, ENTRIES, false, 0, -1, -1), 0);
  EQUAL(hf3fs_io_entries(&reads), ENTRIES);
  int fd = make_file(path, SIZE, O_RDONLY), write_only = open(path, O_WRONLY);

  EQUAL(hf3fs_prep_io(&reads, &iov, true, iov.base, fd, 0, 1, NULL), -EBADF);
  int registered = hf3fs_reg_fd(fd, 0);
  CHECK(registered <= 0);
  EQUAL(hf3fs_reg_fd(fd, 0), EINVAL);
  CHECK(hf3fs_reg_fd(write_only, 0) <= 0);

  EQUAL(hf3fs_prep_io(&reads, NULL, true, iov.base, fd, 0, 1, NULL), -EINVAL);
  EQUAL(hf3fs_prep_io(&reads, &iov, false, iov.base, fd, 0, 1, NULL), -EINVAL);
  EQUAL(hf3fs_prep_io(&writes, &iov, true, iov.base, write_only, 0, 1, NULL), -EINVAL);
  EQUAL(hf3fs_prep_io(&reads, &iov, true, NULL, fd, 0, 1, NULL), -EINVAL);
  EQUAL(hf3fs_prep_io(&reads, &iov, true, iov.base, fd, 0, 0, NULL), -EINVAL);
  EQUAL(hf3fs_prep_io(&reads, &iov, true, iov.base - 1, fd, 0, 1, NULL), -EINVAL);
  EQUAL(hf3fs_prep_io(&reads, &iov, true, iov.base + SIZE, fd, 0, 1, NULL), -EINVAL);
  EQUAL(hf3fs_prep_io(&reads, &iov, true, iov.base + SIZE - 1, fd, 0, 2, NULL), -EINVAL);
  EQUAL(hf3fs_prep_io(&reads, &iov, true, iov.base, fd, 0, UINT64_MAX, NULL), -EINVAL);
  EQUAL(hf3fs_prep_io(&reads, &iov, true, iov.base, fd, SIZE_MAX, 1, NULL), -EINVAL);
  EQUAL(hf3fs_prep_io(&reads, &iov, true, iov.base + SIZE / 4 - 1, fd, 0, 2, NULL), -EINVAL);
  EQUAL(hf3fs_prep_io(&reads, &iov, true, iov.base, write_only, 0, 1, NULL), -EACCES);
  EQUAL(hf3fs_prep_io(&writes, &iov, false, iov.base, fd, 0, 1, NULL), -EACCES);

  /* The number that hf3fs_reg_fd returned stands for the file, too. */
  CHECK(hf3fs_prep_io(&reads, &iov, true, iov.base + SIZE / 4, registered, 1000, SIZE / 4, NULL) >= 0);
  EQUAL(result_of_one(&reads), SIZE / 4);
  CHECK(matches(iov.base + SIZE / 4, 1000, SIZE / 4));

  hf3fs_dereg_fd(fd);
  hf3fs_dereg_fd(write_only);
  EQUAL(hf3fs_prep_io(&reads, &iov, true, iov.base, fd, 0, 1, NULL), -EBADF);
  close(fd);
  close(write_only);

  /* Copies of a struct that was destroyed are refused. */
  struct hf3fs_ior copy = reads;
  hf3fs_iordestroy(&reads);
  EQUAL(hf3fs_submit_ios(&reads), -EINVAL);
  EQUAL(hf3fs_submit_ios(&copy), -EINVAL);
  hf3fs_iordestroy(&copy);
  hf3fs_iordestroy(&writes);
  hf3fs_iovdestroy(&iov);
  hf3fs_iovdestroy(&iov);
}

static void reads_ends_and_holes(void) {
  struct hf3fs_iov iov;
  struct hf3fs_ior ior, strict;
  const char *path = in_mount(mount, "holes.bin");
  EQUAL(hf3fs_iovcreate(&iov, mount, SIZE, 0, -1), 0);
  EQUAL(hf3fs_iorcreate(&ior, mount, 1, true, 0, -1), 0);
  EQUAL(hf3fs_iorcreate4(&strict, mount, 1, true, 0, 0, -1, HF3FS_IOR_FORBID_READ_HOLES), 0);
  int fd = make_file(path, 1000, O_RDWR);
  EQUAL(ftruncate(fd, 4 * SIZE + 10), 0);
  CHECK(hf3fs_reg_fd(fd, 0) <= 0);

  CHECK(hf3fs_prep_io(&ior, &iov, true, iov.base, fd, 4 * SIZE, 4096, NULL) >= 0);
  EQUAL(result_of_one(&ior), 10);
  CHECK(hf3fs_prep_io(&ior, &iov, true, iov.base, fd, 4 * SIZE + 10, 4096, NULL) >= 0);
  EQUAL(result_of_one(&ior), 0);

  memset(iov.base, 1, SIZE);
  CHECK(hf3fs_prep_io(&ior, &iov, true, iov.base, fd, 2 * SIZE, SIZE, NULL) >= 0);
  EQUAL(result_of_one(&ior), SIZE);
  for (size_t i = 0; i < SIZE; i++) CHECK(iov.base[i] == 0);
  CHECK(hf3fs_prep_io(&strict, &iov, true, iov.base, fd, 2 * SIZE, SIZE, NULL) >= 0);
  EQUAL(result_of_one(&strict), -ENODATA);

  hf3fs_dereg_fd(fd);
  close(fd);
  hf3fs_iordestroy(&ior);
  hf3fs_iordestroy(&strict);
  hf3fs_iovdestroy(&iov);
}

/* A file can be used after its descriptor was closed, and after its registration ended if a request was prepared before. */
static void keeps_closed_files(void) {
  struct hf3fs_iov iov;
  struct hf3fs_ior ior;
  EQUAL(hf3fs_iovcreate(&iov, mount, SIZE, 0, -1), 0);
  EQUAL(hf3fs_iorcreate(&ior, mount, 1, true, 0, -1), 0);
  int fd = make_file(in_mount(mount, "closed.bin"), SIZE, O_RDONLY);
  CHECK(hf3fs_reg_fd(fd, 0) <= 0);
  close(fd);
  EQUAL(unlink(in_mount(mount, "closed.bin")), 0);
  CHECK(hf3fs_prep_io(&ior, &iov, true, iov.base, fd, 0, SIZE, NULL) >= 0);
  hf3fs_dereg_fd(fd);
  EQUAL(result_of_one(&ior), SIZE);
  CHECK(matches(iov.base, 0, SIZE));
  hf3fs_iordestroy(&ior);
  hf3fs_iovdestroy(&iov);
}

static void links_and_punches(void) {
  const char *path = in_mount(mount, "rules.bin"), *link = in_mount(mount, "link.bin");
  int fd = make_file(path, 3 * 4096, O_RDWR);
  unlink(link);
  EQUAL(hf3fs_hardlink(path, link), 0);
  EQUAL(hf3fs_hardlink(path, link), EEXIST);
  EQUAL(hf3fs_hardlink(NULL, link), EINVAL);
  struct stat status;
  EQUAL(stat(link, &status), 0);
  EQUAL(status.st_nlink, 2);

  size_t start[] = {0, 2 * 4096}, end[] = {4096, 3 * 4096}, wrong[] = {4096, 0};
  uint8_t bytes[3 * 4096];
  EQUAL(hf3fs_punchhole(fd, 2, start, wrong, 0), EINVAL);
  EQUAL(pread(fd, bytes, sizeof bytes, 0), sizeof bytes);
  CHECK(matches(bytes, 0, sizeof bytes));
  EQUAL(hf3fs_punchhole(fd, 2, start, end, 0), 0);
  EQUAL(pread(fd, bytes, sizeof bytes, 0), sizeof bytes);
  for (size_t i = 0; i < sizeof bytes; i++) CHECK(bytes[i] == (i / 4096 == 1 ? content(i) : 0));
  EQUAL(hf3fs_punchhole(fd, 1, NULL, end, 0), EINVAL);
  EQUAL(hf3fs_punchhole(fd, -1, start, end, 0), EINVAL);
  EQUAL(hf3fs_punchhole(fd, 0, NULL, NULL, 0), 0);
  EQUAL(hf3fs_punchhole(-1, 1, start, end, 0), EBADF);
  close(fd);
}

int main(int count, char **arguments) {
  EQUAL(count, 2);
  mount = arguments[1];
  finds_mounts();
  refuses_impossible_arguments();
  checks_each_request();
  reads_ends_and_holes();
  keeps_closed_files();
  links_and_punches();
  return 0;
}
