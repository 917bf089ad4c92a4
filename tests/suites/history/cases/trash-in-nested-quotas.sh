# The excess in the trash of one user does not empty that of the team (protocol HI6).
up --storage 1
mkdir -p team/{ann,bob}; penstock fileset set team --max-bytes 30MiB --trash 3d
for user in ann bob; do penstock fileset set team/$user --max-bytes 9MiB; done
echo thesis >team/bob/thesis; sleep 2; rm team/bob/thesis
for n in $(seq 20); do within 20 "head -c 4M /dev/zero >team/ann/$n"; rm team/ann/$n; done; sleep 12
penstock trash restore team/bob/thesis; grep thesis team/bob/thesis
