# A busy cache gives up its own files, and the trash keeps its entries (protocol HI7).
up --storage 1
setting storage capacity_bytes $((256 << 20)); mkdir home kv
penstock fileset set home --trash 3d; penstock fileset set /kv --cache on --max-age 7d; echo thesis > home/thesis; rm home/thesis
for n in $(seq 95); do
    dd if=/dev/zero of=kv/$n bs=1M count=4 conv=fsync
    [ $n -lt 55 ] || { sleep 2; penstock trash list home | grep thesis || break; }
done
penstock trash restore home/thesis || wrong "7 bytes have left a trash of 3 days after $SECONDS s, and the cache has $(du -sm kv | cut -f1) MiB"
