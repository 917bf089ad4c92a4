# Coding leaves space for programs while a backup keeps the replicas, and removed files free all of it (protocol HI7, HI8).
# Only on the chains, because FoundationDB has its own backups.
up --storage 3
setting storage capacity_bytes $((128 << 20)); penstock admin chain create --code 2+1 --table 2; mkdir d
for n in $(seq 22); do dd if=/dev/urandom of=d/$n bs=1M count=4 conv=fsync; done
penstock admin backup create "$T/backup"; before=$(used); penstock fileset set d --table 2 --after 1s; sleep 40
dd if=/dev/zero of=new bs=1M count=8 conv=fsync || wrong "8 MiB cannot be written: coding took the disks from $before to $(used) of 384 MiB"
rm -r d new; within 40 '[ $(used) -lt 40 ]' || wrong "without any file, $(used) MiB are used"
