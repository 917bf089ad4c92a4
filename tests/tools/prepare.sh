# Sourced by the long tests, with DIR as "$1". Adds `penstock` to the PATH (PENSTOCK_BIN, or a new build). Sets $work to an empty
# directory and $data to the directory of the cluster in it. At the end, it stops the cluster and removes its files.
if [ -n "${PENSTOCK_BIN:-}" ]; then
  PATH=$(cd "$(dirname "$PENSTOCK_BIN")" && pwd):$PATH
else
  "$top/scripts/build"
  PATH=${CARGO_TARGET_DIR:-$top/target}/release:$PATH
fi
unset PENSTOCK_DATA PENSTOCK_CLUSTER

# by_effort USUAL LONG prints the second value with PENSTOCK_EFFORT=long.
by_effort() { [ "${PENSTOCK_EFFORT:-}" = long ] && echo "$2" || echo "$1"; }

work=$1
mkdir -p "$work"
if [ -n "$(ls -A "$work")" ]; then
  echo "$work is not empty; name another directory, or remove the files of an earlier run" >&2
  exit 2
fi
work=$(cd "$work" && pwd)
data=$work/cluster
export PENSTOCK_DATA=$data PENSTOCK_CLUSTER=$data/cluster.toml
export PYTHONPATH=$top/tests/tools PYTHONDONTWRITEBYTECODE=1

# finish [EXIT_CODE] stops the cluster at the end. Removes its files unless something failed.
finish() {
  local code=${1:-$?}
  penstock dev down >/dev/null 2>&1 || true
  if [ "$code" -ne 0 ]; then
    [ ! -d "$data/logs" ] || echo "it failed; the logs are in $data/logs" >&2
  else
    rm -rf "$work"
  fi
}
trap finish EXIT
