# A file that is coded after a backup survives its restore, and one that was copied and then written is listed (protocol HI8).
# Only on the chains, because FoundationDB has its own backups.
up --storage 3
penstock admin chain create --code 2+1 --table 2; head -c 2M /dev/urandom > "$T/old"; head -c 2M /dev/urandom > "$T/new"
mkdir archive; cp "$T/old" archive/f; cp "$T/old" db; sync archive/f db; penstock admin backup create "$T/monday"
cp db db.copy; dd if="$T/new" of=db bs=1M conv=notrunc,fsync
penstock fileset set archive --table 2 --after 1s; within 60 'penstock admin file show /archive/f | grep "coded with"'
penstock admin backup create "$T/tuesday"; sleep 15
go_back "$T/monday"
cmp -s "$T/old" archive/f || wrong "a file that no program has changed is lost, because it was coded"
cmp -s "$T/new" db || penstock admin file lost 2>&1 | grep "/db is possibly outdated" || wrong "a file that was copied and then written has its old content, and no command says so"
