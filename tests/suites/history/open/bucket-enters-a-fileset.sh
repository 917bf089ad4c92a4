# In a data set with --upload, a refresh takes over the directories of programs, also filesets and the directories in their snapshots.
# Right: a snapshot that was taken never changes and can be restored. (Or no fileset can be made there.) Needs penstock-mover.
up --storage 1 --bucket
B=$T/data/bucket/run; mkdir "$B"; echo x > "$B/x"; penstock admin dataset add s3://local/run /run --upload
mkdir -p run/out/sub; echo one > run/out/sub/a; penstock snapshot create run/out s || exit 0
mkdir -p "$B/out"; echo 'of another cluster' > "$B/out/b"; penstock admin dataset refresh /run
penstock snapshot restore run/out s || wrong "after a refresh, the snapshot cannot be restored"
mkdir -p "$B/out/.snapshots/s"; echo planted > "$B/out/.snapshots/s/planted"; penstock admin dataset refresh /run
[ ! -e run/out/.snapshots/s/planted ] || wrong "an object has changed the snapshot"
