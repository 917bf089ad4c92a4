# On a full disk, the largest trash loses its oldest files, and a small one keeps its own (protocol HI7).
# Only on the chains, because it takes long and does not depend on the store.
up --storage 1
setting storage capacity_bytes $((256 << 20)); mkdir large small
for top in large small; do penstock fileset set $top --trash 3d; done
echo thesis >small/thesis; rm small/thesis
for n in $(seq 60); do dd if=/dev/zero of=large/$n bs=1M count=4 conv=fsync; rm large/$n; done
within 150 '! penstock fileset show large | grep "240"' || wrong "the trash keeps $(used) MiB"
penstock trash restore small/thesis; penstock trash restore large/60; fails_with "does not have" penstock trash restore large/1
