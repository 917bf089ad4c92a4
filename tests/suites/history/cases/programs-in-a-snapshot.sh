# Ordinary programs work on snapshots, and an open file outlives its snapshot (protocol HI5).
up --storage 1 --meta 2
mkdir -p lab/a/b "$T"/{other,upper,work,merged}; penstock mount "$T/other" --log-file "$T/other.log"
head -c 8M /dev/urandom >"$T/large"; cp "$T/large" /bin/echo lab; echo one >lab/a/b/f; ln lab/a/b/f lab/link; ln -s a lab/symlink
python3 -c 'import os; os.setxattr("lab/link", "user.a", b"1"); os.setxattr("lab/a", "user.b", b"2")'
penstock clone --lazy lab/a lab/lazy | grep 'hard link'; penstock snapshot create lab one; same lab lab/.snapshots/one
rsync -aHAX lab/.snapshots/one/ "$T/copy"; [ "$T/copy/link" -ef "$T/copy/a/b/f" ]
echo two >lab/link; penstock snapshot create lab two; same "$T/copy" lab/.snapshots/one
fails_with a/b/f diff -r lab/.snapshots/{one,two}
find lab/.snapshots; lab/.snapshots/one/echo runs
python3 -c 'import os; assert all(it.inode() == it.stat(follow_symlinks=False).st_ino for it in os.scandir("lab/.snapshots/one"))'
flock lab/.snapshots/one/link sh -c '! flock -n "$T/other/lab/.snapshots/one/link" true'
for command in "touch link" "rm link" "mkdir a/new" "chmod 0 a" "mv link other"; do fails_with Read-only sh -c "cd lab/.snapshots/one; $command"; done
cp lab/.snapshots/one/link lab/link; grep one lab/a/b/f
cp lab/.snapshots/one/large copied; echo x | dd of=lab/large conv=notrunc,fsync; cmp copied "$T/large"; rm copied lab/large
mount -t tmpfs none "$T/upper"; mkdir "$T"/upper/{files,work}
mount -t overlay none -o "lowerdir=$M/lab/.snapshots/one,upperdir=$T/upper/files,workdir=$T/upper/work" "$T/merged"
echo more >>"$T/merged/a/b/f"; grep one "$T/merged/a/b/f"; umount "$T/merged"
exec 3<"$T/other/lab/.snapshots/one/large"
penstock snapshot remove lab one two
within 20 'penstock snapshot list lab | grep "1 removed"'
penstock dev kill meta-1; "$PENSTOCK_BIN" dev start meta-1 3<&-; sleep 40
cmp - "$T/large" <&3 || wrong "an open file has lost its content"
exec 3<&-
within 90 '[ $(used) -lt 6 ]' || wrong "$(used) MiB stay"
penstock admin check
