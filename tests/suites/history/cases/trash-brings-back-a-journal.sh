# After each kind of removal, the trash gives a project back as it was, without the journals and lock files that its programs had removed (protocol HI2).
up --storage 1
mkdir home "$T/empty"
penstock fileset set home --trash 1d
sql() { python3 -c 'import sqlite3, sys; db = sqlite3.connect(sys.argv[1]); db.executescript(sys.argv[2]); print(*db.execute("select count(*) from t").fetchone()); db.close()' "$@"; }
commit() { git -C "$1" -c user.name=a -c user.email=a@example.org -c maintenance.auto=false commit -qm text --allow-empty; }

# This mount cannot see the threads of programs, like one in a container.
mkdir "$T/blind"
unshare --pid --fork penstock mount --foreground "$T/blind" 2>"$T/blind.log" &
within 60 '[ -d "$T/blind/home" ]'
removers=('rm -rf $p' 'python3 -c "import shutil; shutil.rmtree(\"$p\")"' 'find $p -depth -print0 | xargs -0 -n 5 rm -df' 'rsync -r --delete $T/empty/ $p && rmdir $p')
for point in "$M" "$T/blind"; do
  for remover in "${removers[@]}"; do
    export p=$(mktemp -d -p "$point/home")
    git init -q --template= "$p"
    echo pass >"$p/train.py"
    ln "$p/train.py" "$p/same.py"
    git -C "$p" add .
    commit "$p"
    sql "$p/study.db" 'pragma journal_mode = wal; create table t(x); insert into t values (1), (2)'
    sql "$p/runs.db" 'create table t(x); insert into t values (1), (2), (3)'
    # No pause, because time alone must not decide.
    contained "$remover && penstock trash restore $M/home/${p##*/}"
    [ "$(sql "$p/study.db" '') $(sql "$p/runs.db" '')" = '2 3' ] || wrong "rows are lost after $remover"
    [ "$p/train.py" -ef "$p/same.py" ] && [ "$(ls "$p" | xargs)" = 'runs.db same.py study.db train.py' ] || wrong "$(ls "$p") after $remover"
    commit "$p"
    git -C "$p" fsck
  done
done
# This mount cannot read the mount table of a command (protocol HI11).
fails_with 'PID namespace' contained "penstock trash list $T/blind/home"

# An earlier run of removals stays, until the user chooses it.
mkdir home/job
touch home/job/step-{1,2}
rm home/job/*1
sleep 11
rm -r home/job
penstock trash restore home/job | grep 'left 1 names'
[ "$(ls home/job)" = step-2 ]
penstock trash restore home/job $(penstock trash restore home/job 2>&1 | grep -o -- '--since .*')
[ -e home/job/step-1 ]
