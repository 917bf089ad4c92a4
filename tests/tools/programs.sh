# Installs the programs that the Rust tests with clusters start. Source it from the top of the repository.
scripts/packages g++:g++ strace:strace fio:fio git:git diff:diffutils timeout:coreutils ip:iproute2 rsync:rsync \
  mkfs.ext4:e2fsprogs unshare:util-linux mount:mount systemd-analyze:systemd faketime:faketime
# A bucket that others have written, for the tests of data sets.
PENSTOCK_MOTO=$(tests/tools/moto)
export PENSTOCK_MOTO
