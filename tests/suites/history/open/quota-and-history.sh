# A user exceeds a quota without bound: in bytes with one snapshot for each subdirectory, and in files with clones, which the server fills by itself.
# Each further clone doubles the files. Right: all that a user makes the cluster keep is bounded by a small multiple of the quota.
up --storage 1
setting meta cleanup_delay_s 2; mkdir a b; chown 1000 a b
penstock admin quota set /a --bytes 10MiB; penstock admin quota set /b --files 1000
as 1000 'cd b; touch $(seq 10); for n in $(seq 10); do penstock clone . c$n; done; true'
as 1000 'cd a; for n in $(seq 10); do mkdir $n; head -c 8M /dev/zero > $n/f; penstock snapshot create $n s; rm $n/f; sleep 3; done; true'
within 10 '[ $(used) -le 40 ]' || wrong "a quota of 10 MiB holds $(used) MiB"
files=$(df --output=iused . | tail -1); [ $files -le 4000 ] || wrong "a quota of 1,000 files holds" $files
