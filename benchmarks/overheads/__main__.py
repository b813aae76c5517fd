"""Times a transfer against a plain TLS socket.

python -m benchmarks.overheads
"""

import tempfile
from pathlib import Path

from benchmarks.store import store
from lab.net import transfer


def main() -> None:
    with tempfile.TemporaryDirectory() as folder:
        moved = transfer.measure(Path(folder, "transfer"), size_bytes=100_000_000, rounds=5)
    store({"transfer": moved})


if __name__ == "__main__":
    main()
