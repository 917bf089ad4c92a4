# Random changes are sent to a second cluster, while commands and servers are killed (protocol CP1, CP4).
up --storage 1
far() { PENSTOCK_DATA=$T/far-data PENSTOCK_CLUSTER=$T/far-data/cluster.toml "$PENSTOCK_BIN" "$@"; }
far dev up --storage 1 --mount "$T/far" --timeout 120; mkdir lab
export RESTIC_REPOSITORY=$T/restic RESTIC_PASSWORD=x HOME=$T
if [ -n "${SUITE_MINIO-}" ]; then
  export {MINIO_ROOT_USER,MINIO_ROOT_PASSWORD,AWS_ACCESS_KEY_ID,AWS_SECRET_ACCESS_KEY}=penstock RESTIC_REPOSITORY=s3:http://127.0.0.1:9000/lab
  ("$SUITE_MINIO" server --address 127.0.0.1:9000 "$T/objects" >/dev/null &)
fi
within 60 'restic init'
for round in $(seq "${SUITE_ROUNDS:-20}"); do
  python3 "$SUITE/changes.py" lab "$round"
  case $((round % 20)) in
  7) { sleep 0.1; penstock dev kill meta-1; "$PENSTOCK_BIN" dev start meta-1; } & ;;
  14) { sleep 0.1; far dev kill storage-1; far dev start storage-1; } & ;;
  esac
  if [ $((round % 3)) = 0 ]; then
    timeout -s KILL 0.$((round % 4))5 penstock snapshot send lab far -- penstock-rsync "$T/far/lab" || sleep 1
  else
    penstock snapshot send lab far -- penstock-rsync "$T/far/lab"; same lab "$T/far/lab"
  fi
  wait
  [ $((round % 10)) != 0 ] || penstock snapshot send lab archive -- penstock-restic
done
restic restore latest --target "$T/far/restored"
# restic does not save the directory in which it runs.
rsync -dptgoAX --existing --ignore-existing lab/ "$T/far/restored/"; same lab "$T/far/restored"
