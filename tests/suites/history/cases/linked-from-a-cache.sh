# A file that is linked from a cache into a fileset, as uv does, is in its snapshots and its trash (protocol VO2).
up --storage 1
mkdir cache lab; penstock fileset set /cache --cache 1GiB; penstock fileset set lab --trash 1d
for f in a b; do echo data > cache/$f; ln cache/$f lab/$f; done
rm cache/b; echo 'a day of work' >> lab/b; sync lab/b
penstock snapshot create lab s
[ -e lab/.snapshots/s/a ] && [ -e lab/.snapshots/s/b ] || wrong "the snapshot lacks the files"
rm lab/a; penstock trash restore lab/a || wrong "the trash lacks the file"
penstock snapshot restore lab s
[ -e lab/b ] || wrong "a restore of the snapshot that was just taken has deleted the file"
