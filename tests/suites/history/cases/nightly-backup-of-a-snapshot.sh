# Incremental backups of snapshots read only the files that have changed (protocol HI5).
up --storage 1
mkdir -p lab/{1..4}
echo data | tee lab/{1..4}/file-{1..10}
export RESTIC_REPOSITORY=$T/restic RESTIC_PASSWORD=x BORG_REPO=$T/borg HOME=$T
restic init; borg init --encryption none
# borg always reads the newest file again.
sleep 0.1; echo newest >>lab/1/file-1
for night in 1 2; do
  sleep 1.1
  penstock snapshot create lab nightly
  saved=$(tar -cv -f "$T/$night.tar" --listed-incremental "$T/known" --no-check-device -C lab/.snapshots/nightly . | grep -c /file-)
  restic backup lab/.snapshots/nightly >"$T/restic.out"
  borg create --list ::$night lab/.snapshots/nightly 2>"$T/borg.out"
  stat -c '%i %z %y %s' lab/.snapshots/nightly/*/* >"$T/stat-$night"
  penstock snapshot remove lab nightly
  echo more >>lab/1/file-1
done
[ "$saved" = 1 ] && [ "$(grep -cvxFf "$T/stat-1" "$T/stat-2")" = 1 ] || wrong "one file has changed, and tar has saved $saved"
grep "0 new, *1 changed, *39 unmodified" "$T/restic.out"
[ "$(grep -c "^U " "$T/borg.out")" = 39 ]
