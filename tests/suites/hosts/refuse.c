// usage: refuse CALL COMMAND...   Runs a command on which a seccomp filter lets one call fail.
#include <errno.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <stddef.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <unistd.h>

static const struct { const char *name; unsigned number, option, error; } CALLS[] = {
    {"SO_PASSRIGHTS", SYS_setsockopt, 83, ENOPROTOOPT},
    {"pidfd_open", SYS_pidfd_open, 0, EPERM},
    {"io_uring_setup", SYS_io_uring_setup, 0, EPERM},
    {"io_uring_register", SYS_io_uring_register, 0, EPERM},
};

int main(int count, char **words) {
  for (size_t at = 0; count > 2 && at < sizeof CALLS / sizeof *CALLS; at++) {
    if (strcmp(words[1], CALLS[at].name)) continue;
    struct sock_filter filter[] = {
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, nr)),
        BPF_JUMP(BPF_JMP | BPF_JEQ, CALLS[at].number, 0, 3),
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, args[2])),
        BPF_JUMP(BPF_JMP | BPF_JEQ, CALLS[at].option, 0, CALLS[at].option ? 1 : 0),
        BPF_STMT(BPF_RET, SECCOMP_RET_ERRNO | CALLS[at].error),
        BPF_STMT(BPF_RET, SECCOMP_RET_ALLOW),
    };
    struct sock_fprog program = {sizeof filter / sizeof *filter, filter};
    if (!prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, &program)) execvp(words[2], words + 2);
  }
  return 126;
}
