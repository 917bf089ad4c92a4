# A server finishes the count of a quota inside of a quota after its command was killed (protocol QU4).
up --storage 1
mkdir -p team/ann seed/0; touch seed/0/{1..500}; penstock fileset set team --max-files 10100
for n in $(seq 20); do penstock clone seed/0 team/ann/$n; done
penstock fileset set team/ann --max-files 20000 &
until penstock fileset show team/ann 2>/dev/null; do :; done
kill -9 $!; penstock fileset show team/ann | grep "being counted"
within 120 'penstock fileset show team/ann | grep "10021 of 20000 files$"'
fails_with quota touch team/ann/new-{1..100}
penstock fileset show team | grep "10100 of 10100"
penstock admin check
