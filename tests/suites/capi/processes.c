/* Several processes: children after fork(2), memory that another process opens by its id, and memory that a program has
 * registered itself, as Python programs for 3FS do it. */
#include "check.h"

#define SIZE ((size_t)1 << 20)

static const char *mount;
static int fd;

/* Reads the start of the file into the start of the memory, with a new ring. */
static void read_with_new_ring(const struct hf3fs_iov *iov) {
  struct hf3fs_ior ior;
  EQUAL(hf3fs_iorcreate(&ior, mount, 1, true, 0, -1), 0);
  memset(iov->base, 0, iov->size);
  CHECK(hf3fs_prep_io(&ior, iov, true, iov->base, fd, 0, iov->size, NULL) >= 0);
  EQUAL(result_of_one(&ior), iov->size);
  CHECK(matches(iov->base, 0, iov->size));
  hf3fs_iordestroy(&ior);
}

static void wait_for_child(pid_t child) {
  int status;
  EQUAL(waitpid(child, &status, 0), child);
  CHECK(WIFEXITED(status) && WEXITSTATUS(status) == 0);
}

static void children_use_rings_of_their_own(void) {
  struct hf3fs_ior ior;
  struct hf3fs_iov iov;
  EQUAL(hf3fs_iorcreate(&ior, mount, 1, true, 0, -1), 0);
  EQUAL(hf3fs_iovcreate(&iov, mount, SIZE, 0, -1), 0);
  for (int i = 0; i < 3; i++) {
    pid_t child = fork();
    CHECK(child >= 0);
    if (child == 0) {
      /* The ring belongs to the parent. */
      CHECK(hf3fs_submit_ios(&ior) < 0);
      CHECK(hf3fs_prep_io(&ior, &iov, true, iov.base, fd, 0, SIZE, NULL) < 0);
      struct hf3fs_iov own;
      EQUAL(hf3fs_iovcreate(&own, mount, SIZE, 0, -1), 0);
      read_with_new_ring(&own);
      hf3fs_iovdestroy(&own);
      /* Memory and files of the parent can be used. */
      read_with_new_ring(&iov);
      /* What the child destroys stays there for the parent. */
      hf3fs_dereg_fd(fd);
      hf3fs_iordestroy(&ior);
      hf3fs_iovdestroy(&iov);
      exit(0);
    }
    wait_for_child(child);
    memset(iov.base, 0, SIZE);
    CHECK(hf3fs_prep_io(&ior, &iov, true, iov.base, fd, 0, SIZE, NULL) >= 0);
    EQUAL(result_of_one(&ior), SIZE);
    CHECK(matches(iov.base, 0, SIZE));
  }
  hf3fs_iovdestroy(&iov);
  hf3fs_iordestroy(&ior);
}

static void memory_is_opened_by_its_id(void) {
  struct hf3fs_iov iov;
  EQUAL(hf3fs_iovcreate(&iov, mount, SIZE, 0, -1), 0);
  pid_t child = fork();
  CHECK(child >= 0);
  if (child == 0) {
    struct hf3fs_iov opened;
    EQUAL(hf3fs_iovopen(&opened, (const uint8_t *)iov.id, mount, SIZE, 0, -1), 0);
    CHECK(opened.base != iov.base);
    read_with_new_ring(&opened);
    hf3fs_iovdestroy(&opened);
    exit(0);
  }
  wait_for_child(child);
  /* The child has written to the same memory. */
  CHECK(matches(iov.base, 0, SIZE));

  hf3fs_iovunlink(&iov);
  struct hf3fs_iov opened;
  CHECK(hf3fs_iovopen(&opened, (const uint8_t *)iov.id, mount, SIZE, 0, -1) < 0);
  read_with_new_ring(&iov);
  hf3fs_iovdestroy(&iov);
}

/* Creates memory, registers it with a symbolic link, and removes its name at once. */
static void programs_register_memory_themselves(void) {
  uint8_t id[16];
  int random = open("/dev/urandom", O_RDONLY);
  EQUAL(read(random, id, sizeof id), sizeof id);
  close(random);
  char uuid[37], name[64], target[128], link[512];
  char *end = uuid;
  for (int i = 0; i < 16; i++) {
    end += sprintf(end, i == 4 || i == 6 || i == 8 || i == 10 ? "-%02x" : "%02x", id[i]);
  }
  snprintf(name, sizeof name, "/penstock-test-%s", uuid);
  snprintf(target, sizeof target, "/dev/shm%s", name);
  snprintf(link, sizeof link, "%s/3fs-virt/iovs/%s", mount, uuid);
  int memory = shm_open(name, O_RDWR | O_CREAT | O_EXCL, 0600);
  CHECK(memory >= 0);
  EQUAL(ftruncate(memory, (off_t)SIZE), 0);
  uint8_t *base = (uint8_t *)mmap(NULL, SIZE, PROT_READ | PROT_WRITE, MAP_SHARED, memory, 0);
  CHECK(base != MAP_FAILED);
  close(memory);
  EQUAL(symlink(target, link), 0);
  EQUAL(shm_unlink(name), 0);

  struct hf3fs_iov iov;
  EQUAL(hf3fs_iovwrap(&iov, base, id, mount, SIZE, 0, -1), 0);
  CHECK(!iov.iovh);
  read_with_new_ring(&iov);
  /* Some programs pass the size of one request as the block size. It is not a limit for wrapped memory. */
  EQUAL(hf3fs_iovwrap(&iov, base, id, mount, SIZE, 5000, -1), 0);
  read_with_new_ring(&iov);
  /* This does not unmap the memory. */
  hf3fs_iovdestroy(&iov);
  CHECK(matches(base, 0, SIZE));

  EQUAL(unlink(link), 0);
  struct hf3fs_ior ior;
  EQUAL(hf3fs_iorcreate(&ior, mount, 1, true, 0, -1), 0);
  EQUAL(hf3fs_iovwrap(&iov, base, id, mount, SIZE, 0, -1), 0);
  int index = hf3fs_prep_io(&ior, &iov, true, base, fd, 0, SIZE, NULL);
  CHECK(index < 0 || result_of_one(&ior) < 0);
  hf3fs_iordestroy(&ior);
  EQUAL(munmap(base, SIZE), 0);
}

int main(int count, char **arguments) {
  EQUAL(count, 2);
  mount = arguments[1];
  fd = make_file(in_mount(mount, "processes.bin"), SIZE, O_RDONLY);
  CHECK(hf3fs_reg_fd(fd, 0) <= 0);
  children_use_rings_of_their_own();
  memory_is_opened_by_its_id();
  programs_register_memory_themselves();
  hf3fs_dereg_fd(fd);
  return 0;
}
