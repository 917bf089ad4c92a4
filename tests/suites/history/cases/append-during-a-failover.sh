# Two mounts append records to one file while storage nodes die. No record is split (protocol HI10).
up --storage 3
mkdir "$T/other" "$M/d"; penstock mount "$T/other" --log-file "$T/other.log"; penstock admin file set-layout /d --chunk-size 64KiB; touch "$M/d/log"
append() { python3 -c 'import os, sys, time
log = os.open(sys.argv[1] + "/d/log", os.O_WRONLY | os.O_APPEND)
for _ in range(500):
    if os.path.exists(sys.argv[3]): break
    assert os.write(log, sys.argv[2].encode() * 299999 + b"\n") == 300000; os.fsync(log)' "$1" $2 "$T/stop"; }
for node in 1 2 3; do
    append "$M" a & first=$!; append "$T/other" b &
    for n in $(seq 600); do [ $(stat -c %s "$M/d/log") -lt 2000000 ] || break; sleep .05; done
    penstock dev kill storage-$node; sleep 6; touch "$T/stop"; wait $first; wait $!; rm "$T/stop"
    ! grep -qE 'ab|ba' "$M/d/log" || wrong "a record was split when node $node died"
    : > "$M/d/log"; "$PENSTOCK_BIN" dev start storage-$node; within 90 'penstock status'
done
