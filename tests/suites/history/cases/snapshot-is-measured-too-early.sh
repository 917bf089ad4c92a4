# A file that is removed after its snapshot was measured still counts (protocol HI6).
up --storage 1
mkdir home; chown 1000 home; penstock fileset set home --max-bytes 10MiB
as 1000 'cd home; for n in $(seq 10); do mkdir $n empty$n; head -c 8M /dev/urandom >$n/f
  penstock snapshot create $n s; for k in 1 2 3; do penstock snapshot create empty$n s$k; done; rm $n/f; done' || true
kept=$(cat home/*/.snapshots/s/f | wc -c)
[ "$kept" -gt 0 ] && [ "$kept" -le $((30 << 20)) ] || wrong "snapshots keep $kept bytes in a quota of 10 MiB"
