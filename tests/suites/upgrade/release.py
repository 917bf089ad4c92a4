"""Provides the programs of the last release. They are compiled once from its commit, and kept."""

import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from suite import TARGET, TOP, run

VERSION, COMMIT = "0.3.0", "6271282528f7862465e638d103cb26be3c6b5c48"
PROGRAMS = ["penstock", "penstock-mover", "penstock-meta-fdb"]
KEPT = TARGET / "suites/upgrade" / COMMIT[:8]


def build():
    if subprocess.run(["git", "-C", TOP, "cat-file", "-e", f"{COMMIT}^{{commit}}"], capture_output=True).returncode:
        sys.exit(
            f"these sources lack commit {COMMIT[:8]} of release {VERSION}; run `git fetch --unshallow` in a clone, "
            "or name the program of that release in SUITE_OLD"
        )
    print(f"compiling release {VERSION} into {KEPT}", flush=True)
    KEPT.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=KEPT.parent) as work:
        tree, programs = Path(work, "tree"), Path(work, "programs")
        tree.mkdir()
        programs.mkdir()
        run("bash", "-o", "pipefail", "-c", 'git -C "$0" archive "$1" | tar x -C "$2"', TOP, COMMIT, tree)
        plain = ["env", "-u", "CARGO_TARGET_DIR", "-u", "PENSTOCK_PROFILE", "-u", "PENSTOCK_ARCH"]
        subprocess.run([*plain, tree / "scripts/build", *PROGRAMS], check=True)
        for name in PROGRAMS:
            shutil.copy(tree / "target/release" / name, programs)
        # An interrupted build leaves nothing that a later run could take for a complete one.
        programs.rename(KEPT)


def program():
    """Returns the path of the old `penstock`. SUITE_OLD can name that program or its directory."""
    named = os.environ.get("SUITE_OLD")
    if not named and not KEPT.exists():
        build()
    path = Path(named or KEPT).resolve()
    directory = path.parent if path.is_file() else path
    remedy = "correct SUITE_OLD, or unset it to compile that release" if named else "remove this directory to compile it again"
    if missing := [name for name in PROGRAMS if not os.access(directory / name, os.X_OK)]:
        sys.exit(f"{directory} lacks {', '.join(missing)} of release {VERSION}; {remedy}")
    if VERSION not in (said := run(directory / "penstock", "--version")).split():
        sys.exit(f"{directory} has {said.strip()} instead of release {VERSION}; {remedy}")
    return directory / "penstock"
