"""Puts the libraries of scripts/build into the wheel, and gives it a tag that PyPI accepts.

A tool that calls Cargo by itself would select other features, and so compile the client again.
"""

import os
import platform
import re
import subprocess
import tempfile
from pathlib import Path

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

TOP = Path(__file__).resolve().parents[2]
BUILT = Path(subprocess.check_output([TOP / "scripts/build", "--directory"], text=True).strip(), "examples")
ARCH = os.environ.get("PENSTOCK_ARCH") or platform.machine()
STRIP = "strip" if ARCH == platform.machine() else f"{ARCH}-linux-gnu-strip"
# The files that describe an interface of Python have the tags of their wheels as names.
ABI = Path(os.environ.get("PYO3_CONFIG_FILE", "cp311-abi3")).name
PATHS_IN_WHEEL = {
    "libpenstock_python.so": "penstock/_core.abi3.so" if ABI.endswith("abi3") else "penstock/_core.so",
    # Extensions for 3FS search for the C library there.
    "libpenstock.so": "hf3fs_py_usrbio.libs/libhf3fs_api_shared.so",
}
# Each system that accepts a manylinux wheel has these libraries.
SYSTEM_LIBRARIES = ("ld-linux", "libc.so", "libdl.so", "libgcc_s.so", "libm.so", "libpthread.so", "librt.so", "libutil.so")


def platform_tag(libraries):
    """The tag of PEP 600, which names the oldest glibc that can load the libraries."""
    headers = subprocess.check_output(["objdump", "--private-headers", *libraries], text=True)
    for needed in re.findall(r"NEEDED +(\S+)", headers):
        if not needed.startswith(SYSTEM_LIBRARIES):
            raise RuntimeError(f"a manylinux wheel must not need {needed}; load it at run time instead")
    minor = max(map(int, re.findall(r"GLIBC_2\.(\d+)", headers)))
    return f"manylinux_2_{minor}_{ARCH}"


class Libraries(BuildHookInterface):
    def initialize(self, version, build_data):
        subprocess.run([TOP / "scripts/build", "libraries"], check=True)
        self.stripped = tempfile.TemporaryDirectory()
        for name, path in PATHS_IN_WHEEL.items():
            copy = os.path.join(self.stripped.name, name)
            subprocess.run([STRIP, "-o", copy, BUILT / name], check=True)
            build_data["force_include"][copy] = path
        if licences := os.environ.get("PENSTOCK_LICENCES"):
            build_data["extra_metadata"][licences] = Path(licences).name
        build_data["pure_python"] = False
        build_data["tag"] = f"{ABI}-{platform_tag(BUILT / name for name in PATHS_IN_WHEEL)}"

    def finalize(self, version, build_data, artifact_path):
        self.stripped.cleanup()
