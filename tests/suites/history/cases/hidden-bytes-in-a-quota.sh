# What a truncate cuts off from a shared layer stays neither in the trash, nor in an open file, nor in many snapshots (protocol RW1, HI6).
up --storage 1
mkdir ann bob; chown 1000 bob; penstock fileset set ann --max-bytes 20MiB --trash 3d; penstock fileset set bob --max-bytes 10MiB
for n in {1..6}; do within 20 "yes | head -c 8M >ann/$n"; cp ann/{$n,copy}; truncate -s 1 ann/{$n,copy}; rm ann/{$n,copy}; done
yes | head -c 8M >ann/f; cp ann/{f,g}; penstock snapshot create ann s; truncate -s 1 ann/{f,g}; sleep 3; penstock snapshot remove ann s
yes | head -c 8M >ann/open; cp ann/{open,copy}; exec 3>>ann/open; truncate -s 1 ann/{open,copy}; echo e >&3
within 90 '[ $(used) -le 7 ]' || wrong "a few bytes keep $(used) MiB"
echo s >&3; exec 3>&-; penstock trash restore ann/3; [ "$(cat ann/{3,open})" = $'yye\ns' ]
as 1000 'cd bob; for n in $(seq 25); do head -c 4M /dev/zero >f; cp f g; rm g; truncate -s 1 f; penstock snapshot create . $n || break; rm f; done'
within 60 '[ $(used) -le 40 ]' || wrong "a quota of 10 MiB holds $(used) MiB"
penstock admin check
