"""Deletes the cached copies of the user's files."""

import os
import shutil
from contextlib import suppress
from pathlib import Path

from filelock import FileLock

from p2ptrain.system import caches
from p2ptrain.trainer import file_tasks


def delete() -> list[Path]:
    """Delete all copies, and return the folders that stay because they are in use.

    A copy does not say which swarms read it. So those of other swarms go too, and are made again when they
    are needed.
    """
    cache = caches.folder() / "datasets"
    read_on_demand = [task.cache for task in file_tasks.built_in().values() if task.cache]
    for name in read_on_demand:
        shutil.rmtree(cache / name, ignore_errors=True)
    texts = [one for one in cache.glob("text/*") if one.is_dir()]
    for text in texts:
        with suppress(OSError), FileLock(text / "lock"):
            for mark in text.glob(f"*/{os.getpid()}.user"):
                mark.unlink()
            caches.delete_unused(text)
    left = [one for text in texts for one in text.iterdir() if one.is_dir()]
    return [*left, *filter(Path.exists, (cache / name for name in read_on_demand))]
