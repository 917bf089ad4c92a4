# What all cases share. $T is an empty directory, and $M the mount point. Each command that fails ends the case.
set -E
trap 'echo "failed in line $LINENO: ${BASH_COMMAND:0:80}" >&2; exit 2' ERR

wrong() {
  echo "wrong: $*" >&2
  exit 1
}

# Starts the cluster, and enters its mount.
up() {
  "$PENSTOCK_BIN" dev up --mount "$M" --kv "$STORE" --timeout 120 "$@" >/dev/null
  cd "$M"
}

# setting ROLE KEY VALUE: starts the cluster again with this setting.
setting() {
  cd /
  penstock dev down >/dev/null
  sed -i -e "1i $2 = $3" -e "/^$2 =/d" "$T"/data/"$1"-*/config.toml
  up
}

# Replaces the namespace by this backup.
go_back() {
  cd /
  penstock umount "$M"
  penstock dev kill meta-1
  rm -r "$T/data/meta-1/data"
  within 30 "penstock admin backup restore $1 --to $T/data/meta-1"
  penstock admin backup continue "$T/data/meta-1"
  up
}

# as USER SCRIPT
as() { setpriv --reuid "$1" --regid "$1" --clear-groups sh -c "$2"; }

# Runs a script as root in most containers.
contained() { setpriv --bounding-set=-sys_admin --inh-caps=-all sh -c "$1"; }

# within SECONDS CONDITION
within() {
  local end=$((SECONDS + $1))
  until eval "$2"; do
    [ $SECONDS -lt $end ] || return 1
    sleep 1
  done
}

# fails_with TEXT COMMAND...
fails_with() {
  local said
  ! said=$("${@:2}" 2>&1) || wrong "${*:2} has worked"
  [[ $said == *"$1"* ]] || wrong "${*:2} says: $said"
}

# The MiB on all disks.
used() { penstock admin disk list --json | python3 -c 'import json, sys; print(sum(it["used_bytes"] for it in json.load(sys.stdin)) >> 20)'; }

# Compares two trees with their links, attributes and times.
same() {
  local differences
  differences=$(rsync -naHAXci --delete --exclude=/.penstock-copy "$1/" "$2/")
  [ -z "$differences" ] || wrong "$1 and $2 differ: $differences"
}
