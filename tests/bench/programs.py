"""The work of tests/suites/programs/run.

usage: programs.py SOURCE_DIR DIR...
"""

import mmap, os, random, shutil, subprocess, sys, tempfile, time

from everyday import drop_caches, make_sources, make_tree, transactions
from suite import run

source, directories = sys.argv[1], sys.argv[2:]
FILES = int(os.environ.get("FILES", 5000))
TRANSACTIONS = int(os.environ.get("TRANSACTIONS", 10_000))
MODEL_MIB = int(os.environ.get("MODEL_MIB", 1024))
PACKAGE = os.environ.get("PACKAGE", "scipy")
COPIED = 763
MIB = 1 << 20


def sync(directory):
    run("sync", "--file-system", directory)
    # Linux 7.3 and older pass only this one to a FUSE mount.
    run("sync", directory)


def clone(directory):
    run("git", "clone", "--quiet", "--no-hardlinks", f"{source}/repository", f"{directory}/clone")


def unpack(directory):
    run("tar", "--extract", "--file", f"{source}/tree.tar", "--directory", directory)


def install(directory):
    run(sys.executable, "-m", "pip", "install", "--quiet", "--disable-pip-version-check", "--root-user-action=ignore", "--no-index",
        "--no-deps", "--target", f"{directory}/packages", *wheels)


def copy(directory):
    run("cp", "-r", f"{source}/small", f"{directory}/small")


def dd(directory):
    run("dd", f"if={directory}/model", "of=/dev/null", "bs=1M")


def load_mapped(directory):
    """Reads one tensor after the other from a mapping, as the loaders of safetensors files do."""
    with open(f"{directory}/model", "rb") as file, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as mapping:
        tensor, view = bytearray(16 * MIB), memoryview(mapping)
        for start in range(0, len(mapping), len(tensor)):
            part = view[start:start + len(tensor)]
            tensor[:len(part)] = part
            part.release()
        view.release()


def write_model(directory):
    piece = random.Random(1).randbytes(16 * MIB)
    with open(f"{directory}/model", "wb") as file:
        for _ in range(MODEL_MIB // 16):
            file.write(piece)


def measure(name, program, is_reading=False):
    """Runs the program in each directory, and prints one line."""
    figures = []
    for directory in work:
        if is_reading:
            drop_caches()
        begin = time.perf_counter()
        program(directory)
        ended = time.perf_counter()
        figure = f"{ended - begin:8.2f} s"
        if not is_reading:
            sync(directory)
            figure += f" + {time.perf_counter() - ended:5.2f} s"
        figures.append(figure)
    print(f"{name:34s}" + "".join(f" {figure:>22s}" for figure in figures), flush=True)


make_sources(source, FILES)
make_tree(f"{source}/small", COPIED, 2)
download = [sys.executable, "-m", "pip", "download", "--quiet", "--disable-pip-version-check", "--no-deps", "--only-binary=:all:"]
downloaded = subprocess.run([*download, "--dest", f"{source}/wheels", PACKAGE], capture_output=True, text=True)
wheels = [entry.path for entry in os.scandir(f"{source}/wheels")] if downloaded.returncode == 0 else []

work = [tempfile.mkdtemp(prefix="programs.", dir=directory) for directory in directories]
try:
    run("sync")
    print(f"{'':34s}" + "".join(f" {directory[-22:]:>22s}" for directory in directories))
    measure(f"git clone, {FILES} files", clone)
    measure(f"tar x, {FILES} files", unpack)
    if wheels:
        measure(f"pip install {PACKAGE}", install)
    else:
        print(f"SKIPPED: pip install {PACKAGE}: the package cannot be downloaded: {downloaded.stderr.strip()[-200:]}")
    measure(f"SQLite, {TRANSACTIONS} transactions", lambda directory: transactions(directory, TRANSACTIONS))
    measure(f"cp -r, {COPIED} small files", copy)
    measure(f"write a model, {MODEL_MIB} MiB", write_model)
    measure("read it with dd, cold", dd, is_reading=True)
    measure("load it with mmap, cold", load_mapped, is_reading=True)
finally:
    for directory in work:
        shutil.rmtree(directory)
