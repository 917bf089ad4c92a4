// With this in LD_PRELOAD, a program sees 200 processors.
#include <string.h>

int sched_getaffinity(int process, size_t size, void *mask) {
  memset(mask, 0, size);
  memset(mask, 0xff, 200 / 8);
  return 0;
}
