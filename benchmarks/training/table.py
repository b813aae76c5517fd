"""Times a daemon's way from a large CSV file to its first step, beside a small one and `pandas.read_csv`.

    python -m benchmarks.training.table

The result is printed as JSON. Memory is the peak of all the daemon's processes together.
"""

import os
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

import click
import numpy as np
import psutil

from benchmarks.store import store
from p2ptrain._bench.local_swarm import LocalDaemon
from p2ptrain.cli._common.progress import poll


def write(file: Path, size_bytes: float) -> Path:
    """Eight numbers, a category, a date and the target."""
    rng = np.random.default_rng(0)
    with file.open("w") as out:
        out.write("a,b,c,d,e,f,g,h,plan,day,y\n")
        while out.tell() < size_bytes:
            for at, row in enumerate((1000 * rng.normal(size=(2000, 8))).tolist()):
                rest = f"p{at % 5},2025-{at % 12 + 1:02}-{at % 28 + 1:02},{'yes' if row[0] > 0 else 'no'}\n"
                out.write("%.3f," * 8 % tuple(row) + rest)
    return file


def pandas_s(file: Path) -> float:
    """In a new process, as the daemon's are, but without the import."""
    code = "import sys, timeit, pandas; print(timeit.timeit(lambda: pandas.read_csv(sys.argv[1]), number=1))"
    return float(subprocess.check_output([sys.executable, "-c", code, file]))


def first_step_s(daemon: LocalDaemon, file: Path) -> float:
    began = time.monotonic()
    try:
        daemon.start("start", "--task", "table", "--data", str(file), "--set", "target=y")
        if not poll(lambda: daemon.refresh() and daemon.step > 0, 300):
            raise click.ClickException("no step was taken")
        return time.monotonic() - began
    finally:
        daemon.stop()


def measure(file: Path) -> tuple[float, float]:
    """Return seconds and megabytes, with an empty cache."""
    with TemporaryDirectory() as folder, ThreadPoolExecutor(1) as thread:
        os.environ["XDG_CACHE_HOME"], peak = folder, 0
        run = thread.submit(first_step_s, LocalDaemon(Path(folder, "home")), file)
        while not run.done():
            with suppress(psutil.Error):
                peak = max(peak, sum(one.memory_info().rss for one in psutil.Process().children(True)))
            time.sleep(0.1)
        return run.result(), peak / 1e6


@click.command()
@click.option("--megabytes", default=100)
@click.option("--turns", default=3)
def main(megabytes: int, turns: int) -> None:
    with TemporaryDirectory() as folder:
        small, large = (
            write(Path(folder, "small.csv"), 1e5),
            write(Path(folder, "large.csv"), 1e6 * megabytes),
        )
        rows = [(pandas_s(large), *measure(small), *measure(large)) for _ in range(turns)]
    names = "pandas_s", "small_s", "small_mb", "large_s", "large_mb"
    store({name: round(median(found), 2) for name, *found in zip(names, *rows, strict=True)})


if __name__ == "__main__":
    main()
