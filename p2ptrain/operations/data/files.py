"""Resolves the user's files, checks that they fit a swarm, and asks before they are shared."""

import os
import re

from p2ptrain.data.storage import hub
from p2ptrain.data.storage.index import REPOSITORY
from p2ptrain.home.swarms import OwnData
from p2ptrain.migrations.data import migrated_for_a_while
from p2ptrain.operations import frontend
from p2ptrain.operations.data import sample_text
from p2ptrain.operations.frontend import confirm, warn
from p2ptrain.operations.tasks.loading import load_torch
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.manifest import SHARED, Manifest
from p2ptrain.system.portable import checked_name
from p2ptrain.trainer.data import folders, mix
from p2ptrain.trainer.file_tasks import about
from p2ptrain.trainer.task import find

SHARING = f"data={SHARED}"
"""The setting for which `--share-data` stands."""


def resolve_data_path(data: str | None) -> str:
    """Return the absolute path, hub address or mix of `--data`, or "". Raise ConfigError if it is missing."""
    if data and mix.is_mix(data):
        choices = [one._replace(place=resolve_data_path(one.place)) for one in mix.choices(data)]
        if len({one.place for one in choices if one.place}) < len(choices):
            raise ConfigError("a --data is empty, or is given twice", "name each text once")
        return mix.encode(choices)
    data = sample_text.resolved(data)
    if data and (address := hub.address_of(data)):
        return address
    if data and not folders.parse_path(data).exists():
        hint = "check the path given to --data"
        if re.fullmatch(REPOSITORY, data):
            hint += f"; for a data set on Hugging Face, write {folders.HUB_PREFIX}{data}"
        raise ConfigError(f"there is no file or folder {data}", hint)
    return checked_name(os.path.abspath(folders.parse_path(data))) if data else ""


def typed_settings(settings: tuple[str, ...], path: str, *, shares: bool) -> tuple[str, ...]:
    """Return the settings of `--set`, with the one for `--share-data`. Data on the hub is shared anyway."""
    is_implied = SHARING in settings or mix.is_on_hub(path)
    return (*settings, SHARING) if shares and not is_implied else settings


def confirm_sharing(task: str, path: str, yes: bool) -> None:
    """Say what `--share-data` sends, and ask. Raises unless the user agrees."""
    if not path:
        raise ConfigError("there is no data to share", "add `--data FILE_OR_FOLDER`")
    sent = about(task).shared.format(" and ".join(mix.local_paths(path)))
    warn(f"Everyone who joins this swarm gets a copy of {sent}.")
    warn("They can keep it and pass it on, and you cannot take it back. Share only what you may publish.")
    confirm("Share it?", yes)


def check_compatible(manifest: Manifest, path: str, *, yes: bool = False) -> None:
    """Raise ConfigError if the files, or the libraries here, do not fit the swarm. Nothing is downloaded.

    If columns seem to be in another unit, this raises unless the user agrees, or has said `yes` beforehand.
    """
    if mix.is_on_hub(path) or mix.is_mix(path):
        raise ConfigError(
            "only a swarm's founder can choose a data set on the hub, or several sources",
            "give --data a file or folder",
        )
    is_needed = path or (manifest.shares_data and manifest.task_config.get("model"))
    if manifest.reads_files and is_needed and ":" not in manifest.task:  # never run an untrusted module
        load_torch()
        folders.set_user_data(path)
        task = find(manifest.task, manifest.format)
        from p2ptrain.data.additions import NewClassesError

        try:
            with migrated_for_a_while(manifest, path):
                differences = task.compare and task.compare(task.configure(manifest.task_config))
        except NewClassesError as error:
            warn("\n".join(f"the model lacks {one}" for one in error.additions.lines()))
            warn("if all members may know your classes, have the founder run this, and then try again:")
            frontend.current().suggest(error.command)
            raise
        if isinstance(differences, list) and differences:
            warn("\n".join(f"another unit or scale? {one}" for one in differences))
            warn("a column in another unit spoils the model for all members: convert it first")
            confirm("Are your values truly so different?", yes)


def require_data(manifest: Manifest, own: OwnData) -> None:
    """Raise ConfigError if the swarm needs the user's files and they are missing."""
    if manifest.needs_files and not os.path.exists(own.path):
        problem = f"{own.path} no longer exists" if own.path else "none were given"
        raise ConfigError(
            f"`{manifest.name}` trains on each member's files, but {problem}",
            "`p2ptrain start --data FILE_OR_FOLDER`",
        )
