# The excess in the trash of one user does not empty that of the team, and hard links count once (protocol HI6).
up --storage 1
mkdir -p team/{guests/ann,bob/env,eve}; penstock fileset set team --max-bytes 30MiB --trash 3d
for user in guests/ann eve; do penstock fileset set team/$user --max-bytes 9MiB; done
penstock fileset set team/bob --max-files 10
echo thesis >team/bob/thesis; touch team/bob/env/0 team/eve/{1..1200}
for n in $(seq 30); do ln team/bob/env/{0,$n}; done
sleep 2; rm -r team/bob/{thesis,env}; sleep 12
penstock trash restore team/bob/env; [ "$(stat -c %h team/bob/env/0)" = 31 ]
rm team/eve/*
for n in $(seq 20); do within 20 "head -c 4M /dev/zero >team/guests/ann/$n"; rm team/guests/ann/$n; done
within 30 '[ "$(penstock trash list team/guests/ann | grep -c "4.0 MiB")" = 2 ]'
penstock trash restore team/bob/thesis; grep thesis team/bob/thesis
