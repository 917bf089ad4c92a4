"""Measures programs that make and remove many small files in a directory of any file system. Needs root.

usage: scripts/bench small-files DIR [--copies N] [--scale N] [--rounds N] [--environment DIR] [--json]

Each load prints the median of its seconds, and of the CPU seconds of the whole machine. The CPU time includes what the
file system does in the next two seconds. With --copies, so many copies of each load run at once, each in a directory of
its own. --scale multiplies the number of files, except those of the environment.
"""

import argparse
import json
import os
import random
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from multiprocessing import Process
from pathlib import Path
from statistics import median

FILES, IN_DIRECTORY, FILE_BYTES_MAX = 3000, 20, 16_000
SAMPLES, SAMPLE_BYTES, SAMPLE_DIRECTORIES, WORKERS = 4000, 110_000, 40, 4
SETTLE_SECONDS = 2

Load = Callable[[Path], object]


def run(*command: str | Path) -> None:
    subprocess.run(command, check=True)


def at_once(work: Callable[[int], object], count: int) -> None:
    processes = [Process(target=work, args=(number,)) for number in range(count)]
    for process in processes:
        process.start()
    for process in processes:
        process.join()
    if any(process.exitcode for process in processes):
        sys.exit("a load has failed")


def make_sources(source: Path, files: int) -> None:
    """Makes the same files as an archive and as a repository."""
    tree, choices = source / "tree", random.Random(1)
    for number in range(files):
        directory = tree / f"p{number // IN_DIRECTORY // 10}" / f"d{number // IN_DIRECTORY}"
        directory.mkdir(parents=True, exist_ok=True)
        (directory / f"f{number}.py").write_text(choices.randbytes(choices.randrange(FILE_BYTES_MAX // 2)).hex())
    run("tar", "cf", source / "tree.tar", "-C", tree, ".")
    for command in ["init --quiet", "add .", "commit --quiet --message files", "gc --quiet"]:
        run("git", "-C", tree, "-c", "user.name=test", "-c", "user.email=test@localhost", "-c", "gc.auto=0", *command.split())


def create_empty(directory: Path, files: int) -> None:
    for number in range(files):
        os.close(os.open(f"{directory}/{number}", os.O_CREAT | os.O_WRONLY | os.O_EXCL))


def write_samples(directory: Path, samples: int) -> None:
    content = os.urandom(SAMPLE_BYTES)

    def work(worker: int) -> None:
        for number in range(worker, samples, WORKERS):
            with open(f"{directory}/{number % SAMPLE_DIRECTORIES}/{number}.jpg", "wb") as file:
                file.write(content)

    at_once(work, WORKERS)


def cpu_seconds() -> float:
    user, nice, system, _idle, _waiting, interrupts, soft = map(int, Path("/proc/stat").read_text().split()[1:8])
    return (user + nice + system + interrupts + soft) / os.sysconf("SC_CLK_TCK")


def measure(load: Load, tops: list[Path], is_cold: bool) -> tuple[float, float]:
    os.sync()
    if is_cold:
        Path("/proc/sys/vm/drop_caches").write_text("2")
    began, cpu = time.monotonic(), cpu_seconds()
    at_once(lambda copy: load(tops[copy]), len(tops))
    seconds = time.monotonic() - began
    time.sleep(SETTLE_SECONDS)
    return seconds, cpu_seconds() - cpu


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("directory", type=Path)
    parser.add_argument("--copies", type=int, default=1)
    parser.add_argument("--scale", type=int, default=1)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--environment", type=Path, default=Path(sys.prefix), help="the Python environment to copy")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    files, samples = FILES * options.scale, SAMPLES * options.scale
    with tempfile.TemporaryDirectory() as source, tempfile.TemporaryDirectory(dir=options.directory) as target:
        make_sources(Path(source), files)
        subprocess.run(["tar", "cf", "-", "-C", options.environment, "."], check=True, stdout=subprocess.PIPE)
        loads: dict[str, Load] = {
            "tar x": lambda top: run("tar", "xf", f"{source}/tree.tar", "-C", top / "tar"),
            "rm -rf": lambda top: run("rm", "-rf", top / "tar"),
            "git clone": lambda top: run("git", "clone", "--quiet", f"file://{source}/tree", top / "git"),
            "create and close": lambda top: create_empty(top / "empty", files),
            "cp -a of an environment": lambda top: run("cp", "-a", options.environment, top / "job/environment"),
            "write samples": lambda top: write_samples(top / "job/samples", samples),
            "remove a job's files": lambda top: shutil.rmtree(top / "job"),
        }
        measured: dict[str, list[tuple[float, float]]] = {name: [] for name in loads}
        for round_number in range(options.rounds):
            tops = [Path(target) / f"{round_number}-{copy}" for copy in range(options.copies)]
            for top in tops:
                for name in ["tar", "empty", *(f"job/samples/{it}" for it in range(SAMPLE_DIRECTORIES))]:
                    (top / name).mkdir(parents=True)
            for name, load in loads.items():
                measured[name].append(measure(load, tops, is_cold=name.startswith(("rm", "remove"))))
    medians = {name: [round(median(column), 3) for column in zip(*rows, strict=True)] for name, rows in measured.items()}
    if options.json:
        print(json.dumps({name: {"seconds": seconds, "cpu_seconds": cpu} for name, (seconds, cpu) in medians.items()}))
    else:
        for name, (seconds, cpu) in medians.items():
            print(f"{name:26} {seconds:7.2f} s   CPU {cpu:7.2f} s")


if __name__ == "__main__":
    main()
