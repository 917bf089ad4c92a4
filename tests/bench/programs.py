"""The work of tests/suites/programs/run.

usage: programs.py SOURCE_DIR DIR...
"""

import mmap, os, random, shutil, sqlite3, subprocess, sys, tempfile, time

from suite import run

source, directories = sys.argv[1], sys.argv[2:]
FILES = int(os.environ.get("FILES", 5000))
TRANSACTIONS = int(os.environ.get("TRANSACTIONS", 10_000))
MODEL_MIB = int(os.environ.get("MODEL_MIB", 1024))
PACKAGE = os.environ.get("PACKAGE", "scipy")
COPIED = 763
MIB = 1 << 20


def make_tree(path, files, seed):
    """Text files of up to 30 KB, most of them small, with 20 in each directory."""
    words = random.Random(seed)
    for number in range(files):
        directory = f"{path}/part-{number // 400}/module-{number // 20}"
        os.makedirs(directory, exist_ok=True)
        length = int(min(30_000, words.expovariate(1 / 4000)))
        with open(f"{directory}/file-{number}.txt", "w") as file:
            file.write(words.randbytes(length // 2).hex())


def sync(directory):
    run("sync", "--file-system", directory)


def drop_caches():
    run("sync")
    try:
        open("/proc/sys/vm/drop_caches", "w").write("3")
    except PermissionError:
        sys.exit("this needs root to empty the caches before the model is read")


def clone(directory):
    run("git", "clone", "--quiet", "--no-hardlinks", f"{source}/repository", f"{directory}/clone")


def unpack(directory):
    run("tar", "--extract", "--file", f"{source}/tree.tar", "--directory", directory)


def install(directory):
    run(sys.executable, "-m", "pip", "install", "--quiet", "--disable-pip-version-check", "--root-user-action=ignore", "--no-index",
        "--no-deps", "--target", f"{directory}/packages", *wheels)


def transactions(directory):
    database = sqlite3.connect(f"{directory}/test.db", isolation_level=None)
    database.execute("create table t (id integer primary key, word text)")
    for number in range(TRANSACTIONS):
        database.execute("insert into t values (?, ?)", (number, "w" * (number % 300)))
    database.close()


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


make_tree(f"{source}/repository", FILES, 1)
make_tree(f"{source}/small", COPIED, 2)
git = ["git", "-C", f"{source}/repository", "-c", "user.name=test", "-c", "user.email=test@localhost"]
run("git", "init", "--quiet", f"{source}/repository")
run(*git, "add", ".")
run(*git, "commit", "--quiet", "--message", "all files")
run("tar", "--create", "--exclude=.git", "--file", f"{source}/tree.tar", "--directory", f"{source}/repository", ".")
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
    measure(f"SQLite, {TRANSACTIONS} transactions", transactions)
    measure(f"cp -r, {COPIED} small files", copy)
    measure(f"write a model, {MODEL_MIB} MiB", write_model)
    measure("read it with dd, cold", dd, is_reading=True)
    measure("load it with mmap, cold", load_mapped, is_reading=True)
finally:
    for directory in work:
        shutil.rmtree(directory)
