"""A text that every computer with Python has, for a first run without a download."""

import os
from pathlib import Path

from p2ptrain.system import caches, durable, full_disk

NAME = "python-docs"


def resolved(data: str | None) -> str | None:
    """Return a file with the pages of Python's `help()` if `--data` asks for them, or else `data`."""
    if data != NAME or os.path.exists(NAME):
        return data
    _write_unless_whole()
    return str(_file())


def repair(path: str) -> None:
    """Write the text again, if a swarm reads it at this path and it has been damaged or deleted."""
    if path == str(_file()):
        _write_unless_whole()


def _file() -> Path:
    return caches.path() / f"{NAME}.txt"


def _write_unless_whole() -> None:
    file = _file()
    seal = file.with_suffix(".seal")
    if caches.unseal(seal) is not None:
        return
    from pydoc_data.topics import topics

    # The pages overlap, and repeated text would be both trained on and held out.
    paragraphs = dict.fromkeys(one for page in topics.values() for one in page.split("\n\n"))
    text = "\n\n".join(paragraphs).replace("\n", os.linesep).encode()
    with full_disk.filling(caches.folder(), cleans=True):
        if not file.exists() or file.read_bytes() != text:  # a new time would have the text read again
            durable.write(file, text)
        caches.seal(seal, [file])
