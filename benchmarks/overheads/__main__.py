"""Times a transfer against a plain TLS socket, and two daemons against two plain PyTorch loops.

python -m benchmarks.overheads
"""

import tempfile
from pathlib import Path

from benchmarks.overheads import training, transfer
from benchmarks.store import store


def main() -> None:
    with tempfile.TemporaryDirectory() as folder:
        moved = transfer.measure(Path(folder, "transfer"), size_bytes=100_000_000, rounds=5)
        models = {
            one.name: training.measure(Path(folder, one.name), one)
            for one in training.workloads(seconds=20.0, rounds=3)
        }
    store({"transfer": moved, "models": models})


if __name__ == "__main__":
    main()
