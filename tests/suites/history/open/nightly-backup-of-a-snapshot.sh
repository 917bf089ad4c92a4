# The files of each snapshot have new inode numbers, so incremental backups read all of them each night. Right: only changed files differ.
up --storage 1
mkdir -p lab/{1..4}
echo data | tee lab/{1..4}/file-{1..10}
for night in 1 2; do
  sleep 1.1
  penstock snapshot create lab nightly
  saved=$(tar -cv -f "$T/$night.tar" --listed-incremental "$T/known" --no-check-device -C lab/.snapshots/nightly . | grep -c /file-)
  # restic and borg read a file again if one of these differs.
  stat -c '%i %z %y %s' lab/.snapshots/nightly/*/* >"$T/stat-$night"
  penstock snapshot remove lab nightly
  echo more >>lab/1/file-1
done
[ "$saved" = 1 ] && [ "$(grep -cvxFf "$T/stat-1" "$T/stat-2")" = 1 ] || wrong "one file has changed, and tar has saved $saved"
