"""The files of scripts/release (protocol HS10, HS17, PF4)."""

import os
import re
import subprocess
import tempfile
import zipfile
from pathlib import Path

from suite import TARGET, TOP, run, script, seconds

FILES = TARGET / "release-files"
# The rpm is all that this system has besides glibc, and the mount is only visible in it.
CLUSTER = """
set -e; root=$1
mkdir -p $root/{proc,dev,tmp}; mount -t proc proc $root/proc; mount --rbind /dev $root/dev
chroot $root /usr/bin/penstock dev up --data /tmp/cluster
cp $2 $root/tmp/cluster/mnt/copy; cmp $2 $root/tmp/cluster/mnt/copy
chroot $root /usr/bin/penstock dev down --data /tmp/cluster
chroot $root /lib64/ld-linux-x86-64.so.2 --list /usr/lib64/libpenstock.so
"""


def one(pattern):
    found = list(FILES.glob(pattern))
    assert len(found) == 1, f"{FILES} has {len(found)} files like {pattern}; scripts/release makes them"
    return found[0]


def from_conda(name, package):
    prefix = TARGET / "suites" / name
    if not prefix.exists():
        run("micromamba", "create", "--yes", "--quiet", "--prefix", prefix, "--channel", "conda-forge", package)
    return prefix


def all_files_need_only_old_libraries(work):
    run("env", "-C", FILES, "sha256sum", "--check", "SHA256SUMS")
    assert "package_name: tokio" in one("THIRD-PARTY-*").read_text() and "Chart.yaml" in run("tar", "tf", one("*.tgz"))
    for arch, debian, machine in ("x86_64", "amd64", "X86-64"), ("aarch64", "arm64", "AArch64"):
        (top := work / arch).mkdir()
        run("tar", "xf", one(f"*-linux-{arch}.tar.gz"), "-C", top)
        run("dpkg-deb", "--extract", one(f"*_{debian}.deb"), top / "deb")
        run("rpm", "--install", "--nodeps", "--noscripts", "--ignorearch", "--root", top / "rpm", one(f"*.{arch}.rpm"))
        for abi in "cp310-cp310", "cp311-abi3":
            zipfile.ZipFile(one(f"*-{abi}-manylinux_2_28_{arch}.whl")).extractall(top / abi)
        for package in top.iterdir():
            files = [it for it in package.rglob("*") if it.is_file() and not it.is_symlink()]
            compiled = [it for it in files if it.read_bytes().startswith(b"\x7fELF")]
            assert len(compiled) == (2 if package.name.startswith("cp") else 5), compiled
            assert any(it.name.startswith("THIRD-PARTY") for it in files), package
            for file in compiled:
                headers = run("readelf", "--file-header", "--version-info", "--wide", file)
                assert machine in headers and max(map(int, re.findall(r"GLIBC_2\.(\d+)", headers))) <= 28, file


def the_rpm_runs_a_cluster_with_glibc_2_28(work):
    run("cp", "-a", from_conda("glibc-2.28", "sysroot_linux-64=2.28") / "x86_64-conda-linux-gnu/sysroot", work / "root")
    run("rpm", "--install", "--nodeps", "--noscripts", "--root", work / "root", one("*.x86_64.rpm"))
    run("unshare", "--mount", "--pid", "--fork", "--kill-child", "bash", "-c", CLUSTER, "bash", work / "root", one("*.x86_64.rpm"))


def the_images_run(work):
    for arch in "x86_64", "aarch64":
        buildah = lambda *words: run("buildah", "--storage-driver=vfs", f"--root={work}/images", f"--runroot={work}/run", *words).strip()
        container = buildah("from", "--quiet", f"oci-archive:{one(f'*-image-{arch}.tar')}")
        for command in "penstock --help", "penstock mover --print-config", "penstock-csi --help":
            assert buildah("run", "--isolation=chroot", container, *command.split())


def the_wheel_works_with_python_3_10(_):
    settings = {"PYTHON": str(from_conda("python-3.10", "python=3.10") / "bin/python"), "SUITE_WHEEL": str(one("*-cp310-*x86_64.whl"))}
    subprocess.run(TOP / "tests/suites/python/run", env=os.environ | settings, check=True)


def check():
    if "PENSTOCK_IS_RELEASED" not in os.environ:
        script("release")
    for step in all_files_need_only_old_libraries, the_rpm_runs_a_cluster_with_glibc_2_28, the_images_run, the_wheel_works_with_python_3_10:
        with tempfile.TemporaryDirectory(dir="/var/tmp") as work:
            print(f"{step.__name__:40} ok {seconds(step, Path(work)):5.0f} s")
