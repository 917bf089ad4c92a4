/* The sizes and offsets of all structs, as programs that were compiled for 3FS have them. This file is compiled as C and as
 * C++. */
#include <assert.h>
#include <hf3fs_usrbio.h>
#include <stddef.h>

#define AT(type, field, offset) static_assert(offsetof(struct type, field) == offset, #type "." #field)

static_assert(sizeof(struct hf3fs_iov) == 312, "hf3fs_iov");
AT(hf3fs_iov, base, 0);
AT(hf3fs_iov, iovh, 8);
AT(hf3fs_iov, id, 16);
AT(hf3fs_iov, mount_point, 32);
AT(hf3fs_iov, size, 288);
AT(hf3fs_iov, block_size, 296);
AT(hf3fs_iov, numa, 304);

static_assert(sizeof(struct hf3fs_ior) == 600, "hf3fs_ior");
AT(hf3fs_ior, iov, 0);
AT(hf3fs_ior, iorh, 312);
AT(hf3fs_ior, mount_point, 320);
AT(hf3fs_ior, for_read, 576);
AT(hf3fs_ior, io_depth, 580);
AT(hf3fs_ior, priority, 584);
AT(hf3fs_ior, timeout, 588);
AT(hf3fs_ior, flags, 592);

static_assert(sizeof(struct hf3fs_cqe) == 24, "hf3fs_cqe");
AT(hf3fs_cqe, index, 0);
AT(hf3fs_cqe, reserved, 4);
AT(hf3fs_cqe, result, 8);
AT(hf3fs_cqe, userdata, 16);

static_assert(HF3FS_SUPER_MAGIC == 0x8f3f5fff, "HF3FS_SUPER_MAGIC");
static_assert(HF3FS_IOR_ALLOW_READ_UNCOMMITTED == 1, "HF3FS_IOR_ALLOW_READ_UNCOMMITTED");
static_assert(HF3FS_IOR_FORBID_READ_HOLES == 2, "HF3FS_IOR_FORBID_READ_HOLES");

int main(void) { return 0; }
