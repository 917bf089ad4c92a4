# What a user makes the cluster keep is bounded by a small multiple of the quota (protocol HI6).
up --storage 1
setting meta cleanup_delay_s 2; mkdir a b; chown 1000 a b
penstock fileset set /a --max-bytes 10MiB; penstock fileset set /b --max-files 1000
as 1000 'cd b; touch $(seq 10); for n in $(seq 10); do penstock clone --lazy . c$n; done; true'
as 1000 'cd a; for n in $(seq 10); do mkdir $n; head -c 8M /dev/zero > $n/f; penstock snapshot create $n s; rm $n/f; sleep 3; done; true'
within 10 '[ $(used) -le 40 ]' || wrong "a quota of 10 MiB holds $(used) MiB"
files=$(df --output=iused . | tail -1); [ $files -le 4000 ] || wrong "a quota of 1,000 files holds" $files
mkdir c; chown 1000 c; penstock fileset set c --max-files 20; penstock fileset set . --trash 1d
as 1000 'for n in $(seq 100); do touch c/$n; rm c/$n; done'
within 30 '[ $(penstock trash list c | wc -l) -le 22 ]' || wrong "the trash exceeds the quota"
penstock trash restore c/100
penstock fileset set c --max-files 5; within 30 '[ $(penstock trash list c | wc -l) -le 7 ]'
mkdir $'\xff'
fails_with UTF-8 penstock fileset set $'\xff' --max-files 5
