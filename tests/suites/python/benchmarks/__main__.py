"""Runs parts of the benchmark on the development cluster in PENSTOCK_DATA, and prints a table in Markdown."""

import importlib
import os
import pkgutil
import sys
import tempfile
from pathlib import Path

import benchmarks

parts = [module.name for module in pkgutil.iter_modules(benchmarks.__path__) if module.name != "__main__"]
if unknown := set(sys.argv[1:]) - set(parts):
    sys.exit(f"there is no part {min(unknown)}; the parts are {', '.join(parts)}")

data = Path(os.environ["PENSTOCK_DATA"])
print("| job | Penstock | compared with | ratio | goal |\n| --- | --- | --- | --- | --- |", flush=True)
for part in sys.argv[1:] or parts:
    with tempfile.TemporaryDirectory(dir=data / "mnt") as mounted, tempfile.TemporaryDirectory(dir=data.parent) as local:
        bench = benchmarks.Bench(str(data / "cluster.toml"), f"/{Path(mounted).name}", Path(mounted), Path(local))
        importlib.import_module(f"benchmarks.{part}").run(bench)
