"""Turns the user's settings into a swarm's rules for replacing details in texts."""

import hashlib
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import msgspec

from p2ptrain.data.personal import rules
from p2ptrain.data.personal.rules import Rules
from p2ptrain.home.config import load_config
from p2ptrain.home.home import Home
from p2ptrain.home.swarms import SwarmFolder, own_identity
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.system import durable


def chosen(home: Home) -> Rules:
    """Raises ConfigError, since the defaults lack the words that damaged settings may have."""
    settings = load_config(home.config).privacy
    # It follows from the key, so that pseudonyms are the same in every stage, and after a backup is restored.
    secret = hashlib.sha256(b"pseudonyms " + own_identity(home).private_pem()).hexdigest()[:32]
    return Rules(settings.replace, settings.words, secret)


def begin(home: Home, manifest: Manifest, files: Path) -> None:
    """Put the rules among the files of a new membership."""
    if manifest.task == "text":
        _write(files, chosen(home))


def end_if_shared(manifest: Manifest, files: Path) -> None:
    """Shared data is read only once. The private words then need not lie beside files that are passed on."""
    if manifest.shares_data:
        (files / rules.FILE).unlink(missing_ok=True)


def refresh(home: Home, folder: SwarmFolder) -> None:
    """Make a membership's rules follow the settings."""
    if folder.manifest().task != "text" or folder.manifest().shares_data:
        return
    wanted = chosen(home)
    with suppress(ConfigError):
        if rules.read(folder.files) == wanted:
            return
    _write(folder.files, wanted)


@contextmanager
def before_joining(home: Home, manifest: Manifest) -> Iterator[Path]:
    """Yield a stand-in for the files of a swarm that this computer may join."""
    with durable.staging(home.path, "joining-") as files:
        begin(home, manifest, files)
        yield files


@contextmanager
def on_trial(home: Home, folder: SwarmFolder) -> Iterator[Path]:
    """Yield a stand-in for a swarm's files, so that data which is only looked at stays out of its ledger."""
    with durable.staging(home.path, "joining-") as files:
        begin(home, folder.manifest(), files)
        yield files


def _write(files: Path, wanted: Rules) -> None:
    durable.make_folder(files)
    durable.write(files / rules.FILE, msgspec.json.encode(wanted))
