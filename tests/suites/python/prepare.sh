# Sourced by the tests and benchmarks of the wheel, with a name for their files as "$1", and `python` or `torch` as "$2". Does what
# tests/tools/prepare.sh does, builds the wheel unless SUITE_WHEEL names one, and installs it in the environment $suite.
"$top/scripts/packages" gcc:gcc fusermount3:fuse3
suite=$("$top/scripts/environment" "$2")
source "$top/tests/tools/prepare.sh" "${CARGO_TARGET_DIR:-$top/target}/$1"
# Without compiled modules, each process would need ten seconds to import PyTorch.
unset PYTHONDONTWRITEBYTECODE
export PYTHONPYCACHEPREFIX=$suite/compiled

wheel=${SUITE_WHEEL:-$("$top/client/python/build" "$work/wheels")}
"$suite/bin/python" -m pip --quiet --disable-pip-version-check install --force-reinstall --no-deps "$wheel"

# Each test fails after two minutes, with the stacks of all threads.
pytest() { timeout 1800 "$suite/bin/python" -m pytest --rootdir "$top/tests/suites/python" -p no:cacheprovider -q "$@"; }
