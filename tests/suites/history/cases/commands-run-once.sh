# Commands succeed and run once while the serving process of their mount dies or is replaced (protocol HD3).
up --storage 1
mkdir snapshots trash clones
penstock fileset set trash --trash 1d
echo data > clones/source
chown -R 1000:1000 snapshots trash clones
holder=$(penstock dev status --json | python3 -c 'import json, sys; print(next(it["pid"] for it in json.load(sys.stdin) if it["kind"] == "mount"))')

repeat() { as 1000 "n=0; until [ -e $T/stop ]; do n=\$((n + 1)); $1 || exit 1; done" >/dev/null; }
repeat 'penstock snapshot create snapshots $n && penstock snapshot remove snapshots $n' & loops=$!
repeat 'touch trash/$n && rm trash/$n && penstock trash restore trash/$n' & loops+=" $!"
repeat 'penstock clone clones/source clones/$n' & loops+=" $!"
# On a busy machine, the commands need more rounds. The suite limits the time.
rounds=0
until [ $((++rounds)) -gt 15 ] && [ "$(ls clones | wc -l)" -gt 30 ]; do
  for loop in $loops; do kill -0 "$loop" || wrong "a command has failed"; done
  sleep .7
  penstock mount --replace "$M"
  sleep .7
  kill -KILL $(cat "/proc/$holder"/task/*/children)
done
touch "$T/stop"
for loop in $loops; do wait "$loop" || wrong "a command has failed"; done
