# The commands of the page about teams work for the users that it names, and keep its promises.
up --storage 1
echo secret >of-others
cd "$T"; chmod 755 .
# step NUMBER prints a block of commands of the page.
step() { awk -v wanted="$1" '/^```/ { is_inside = /sh/ && ++count == wanted; next } is_inside' "$TOP/docs/operate/teams.md" | sed "s|/mnt/|$T/|"; }
# member USER SCRIPT runs without the cluster file of the operator.
member() { env -u PENSTOCK_CLUSTER -u PENSTOCK_DATA setpriv --reuid "$1" --regid "$1" --groups 2000 sh -ec "umask 022; $2"; }

bash -exc "$(step 1)"
bash -exc "$(step 2) --log-file $T/vision.log"
member 2000 "$(step 3)"
bash -exc "$(step 4)"
[ -z "$(step 5)" ] || wrong "the page has commands that this test does not run"

member 2001 'mkdir vision/run; echo first >vision/run/notes'
member 2002 'echo second >>vision/run/notes; touch vision/run/more'
[ "$(cat "$M/vision/run/notes")" = $'first\nsecond' ]
[ "$(member 2001 'ls vision')" = run ]
[ "$(member 2001 'df --output=size,itotal -BT vision | tail -1' | xargs)" = "50T 10000000" ]
member 2000 'penstock fileset show vision' | grep "7 daily"
member 2002 'rm vision/run/notes; penstock trash restore vision/run/notes; grep second vision/run/notes'
fails_with "Permission denied" ls vision
fails_with "Permission denied" as 3000 'ls vision'

mkdir ann; penstock mount ann --cluster ann.toml --log-file "$T/ann.log"
as 2001 'echo result >ann/run/result'
[ "$(stat -c %u:%g "$M/vision/run/result")" = 2001:2000 ]
