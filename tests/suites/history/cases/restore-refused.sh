# Root can restore a snapshot although the snapshots keep more than the quota (protocol SN10).
up --storage 1
setting meta cleanup_delay_s 2; mkdir lab; penstock fileset set /lab --max-bytes 10MiB
write() { dd if=/dev/urandom of=lab/f bs=1M count=7 conv=fsync; }
write; penstock snapshot create lab good; write; penstock snapshot create lab bad; write; sleep 20
penstock snapshot restore lab good || wrong "the restore is refused"
