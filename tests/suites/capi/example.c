// Prints the first 16 MiB of a file. Reads them with 16 requests at the same time.
#include <fcntl.h>
#include <hf3fs_usrbio.h>
#include <unistd.h>

int main(int count, char **arguments) {
  char mount[256];
  struct hf3fs_ior ring;
  struct hf3fs_iov memory;
  struct hf3fs_cqe results[16];
  int file = count == 2 ? open(arguments[1], O_RDONLY) : -1;
  if (hf3fs_reg_fd(file, 0) > 0 || hf3fs_extract_mount_point(mount, sizeof mount, arguments[1]) < 0 ||
      hf3fs_iorcreate(&ring, mount, 16, true, 0, -1) < 0 || hf3fs_iovcreate(&memory, mount, 16 << 20, 0, -1) < 0)
    return 1;
  for (size_t at = 0; at < memory.size; at += 1 << 20)
    hf3fs_prep_io(&ring, &memory, true, memory.base + at, file, at, 1 << 20, NULL);
  hf3fs_submit_ios(&ring);
  size_t length = 0;
  for (int left = hf3fs_wait_for_ios(&ring, results, 16, 16, NULL); left > 0; left--) {
    if (results[left - 1].result < 0) return 1;
    length += results[left - 1].result;
  }
  return write(1, memory.base, length) != (ssize_t)length;
}
