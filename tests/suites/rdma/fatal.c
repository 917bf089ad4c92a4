// With this in LD_PRELOAD, an RDMA device reports a fatal event when the file $FATAL_EVENT appears.
// Soft-RoCE cannot fail by itself.
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

// `struct ib_uverbs_async_event_desc` of Linux, with IB_EVENT_DEVICE_FATAL.
static const struct { uint64_t element; uint32_t type, reserved; } event = {0, 8, 0};

static int has_events(int descriptor) {
  char path[32], name[64] = "";
  snprintf(path, sizeof path, "/proc/self/fd/%d", descriptor);
  return readlink(path, name, sizeof name - 1) > 0 && strstr(name, "infinibandevent");
}

// A completion channel has the same name, but its events are shorter.
ssize_t read(int descriptor, void *into, size_t length) {
  if (length == sizeof event && has_events(descriptor) && unlink(getenv("FATAL_EVENT")) == 0) {
    memcpy(into, &event, length);
    return length;
  }
  return syscall(SYS_read, descriptor, into, length);
}
