"""Brings a swarm's folder to today's form, by an ordered list of steps.

The file `version` says that all steps up to a number are done, and is written last. Any step can be run
again. Most find out from the files what they have to do, so they also mend files that were copied in later.

To change a stored form, append a step and raise `VERSION`.
"""

from collections.abc import Iterator
from pathlib import Path

from p2ptrain.migrations.step import Change, Folder, Step
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.system import durable, portable

FILE = "version"
VERSION = 2


def _steps(version: int) -> Iterator[Step]:
    """Import the steps only when they are needed, since every command opens a folder."""
    from p2ptrain.migrations import (
        fetched_weights,
        first_rounds,
        first_server,
        goals,
        score_files,
        settled_result,
        text_scores,
    )

    if version < 1:  # a loss does not show how it was measured
        yield text_scores.score_again
    yield first_rounds.place_in_history
    yield first_server.keep_as_history
    yield settled_result.settle
    yield fetched_weights.join_kept
    yield score_files.join
    yield goals.name_by_digest


def is_current(path: Path) -> bool:
    """Return whether a folder has today's number. Raises ConfigError if it has a later one."""
    refuse_later(path)
    return _version(path) == VERSION


def refuse_later(path: Path) -> None:
    if _version(path) > VERSION:
        raise ConfigError(f"a later version of p2ptrain has written {path}", "run `p2ptrain update`")


def _version(path: Path) -> int:
    try:
        return int(portable.retry_while_locked((path / FILE).read_bytes))
    except OSError, ValueError:
        return 0


def mark_current(path: Path) -> None:
    durable.write(path / FILE, str(VERSION).encode())


def has_older_files(folder: Folder) -> bool:
    """Return whether a step has anything to change. This writes nothing, so it needs no lock."""
    return any(_changes(folder))


def migrate(folder: Folder) -> None:
    """Run all steps. The caller keeps daemons out of the folder. Raises OSError or P2PTrainError."""
    for change in _changes(folder):
        change()
    mark_current(folder.path)


def _changes(folder: Folder) -> Iterator[Change]:
    for step in _steps(_version(folder.path)):
        yield from step(folder)
