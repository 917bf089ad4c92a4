# Caches and the trash both give way at 90 % of a disk. So a busy cache directory empties every trash of the cluster, and keeps its own files.
# Right: data that can be made again goes first, and the trash loses only entries that free the space that is short.
up --storage 1
setting storage capacity_bytes $((256 << 20)); mkdir home kv
penstock fileset set home --trash 3d; penstock admin file set-cache /kv --max-age 7d; echo thesis > home/thesis; rm home/thesis
for n in $(seq 140); do
    dd if=/dev/zero of=kv/$n bs=1M count=4 conv=fsync || true
    [ $n -lt 55 ] || { sleep 2; penstock trash list home | grep thesis || break; }
done
penstock trash restore home/thesis || wrong "7 bytes have left a trash of 3 days after $SECONDS s, and the cache has $(du -sm kv | cut -f1) MiB"
