"""Shares a pretrained model from Hugging Face or a local folder as swarm files.

The founder pins each file by its digest. Members download it from the hub, or failing that from each other.
Only JSON, safetensors, a chat template and the licence are read.
"""

import json
import re
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec

from p2ptrain.data import licence, other_members
from p2ptrain.data.loaders import files
from p2ptrain.data.own_files import PretrainedConfig
from p2ptrain.data.sources.reading_report import notify
from p2ptrain.protocol.errors import ConfigError, ManifestError
from p2ptrain.system import full_disk, hub_client, portable
from p2ptrain.trainer import swarm_files
from p2ptrain.trainer.data.folders import parse_path

WEIGHTS = re.compile(r"model((\.safetensors)?-\d+-of-\d+)?\.safetensors")
INDEX = "model.safetensors.index.json"
GENERATION = "generation_config.json"
CONFIG_FILES = (
    *("config.json", INDEX, GENERATION),
    *("tokenizer.json", "tokenizer_config.json", "special_tokens_map.json"),
    *("chat_template.jinja", "chat_template.json"),
)

REPOSITORY = re.compile(r"\w[\w.-]*(/\w[\w.-]*)?")
CARD = "README.md"
LICENCE = licence.LICENCE


def pin(
    cfg: PretrainedConfig, check: Callable[[dict[str, Any]], None] | None = None, *, with_weights: bool = True
) -> dict[str, Any]:
    """Fetch the configured model, and return the settings that pin it. `check` sees its config first.

    Without its weights, it can only be planned for.

    Raises:
        ConfigError: the model is unavailable or has no safetensors.
    """
    store, local = swarm_files.current(), parse_path(cfg.model)
    is_local = local.is_dir()
    if check and not is_local:  # before gigabytes are downloaded
        check(read_json(_snapshot(cfg, ["config.json"]) / "config.json"))
    wanted = [*CONFIG_FILES, CARD, *licence.PATTERNS]
    if with_weights:
        wanted += ["model.safetensors", "model*-*-of-*.safetensors"]
    folder = local if is_local else _snapshot(cfg, wanted)
    names = sorted(
        one.name for one in folder.iterdir() if one.name in CONFIG_FILES or WEIGHTS.fullmatch(one.name)
    )
    if "config.json" not in names or ((with_weights or is_local) and not any(map(WEIGHTS.fullmatch, names))):
        raise ConfigError(
            f"the model {cfg.model} lacks config.json or model.safetensors",
            "only safetensors are supported: save the model with `save_pretrained` and use that folder",
        )
    if not with_weights:
        names = [name for name in names if name != INDEX and not WEIGHTS.fullmatch(name)]
    stated = licence.stated_in(folder / CARD)
    names += [one.name for one in licence.files_in(folder)]
    index = {}
    for name in names:
        pieces = swarm_files.pieces_of(folder / name)
        index[name] = store.put(pieces) if is_local else swarm_files.reference_of(pieces)
        if not is_local:  # files in the hub's cache never change, unlike the user's
            swarm_files.link(folder / name, store.path(index[name]))
    return {
        "model": local.resolve().name if is_local else _repository(cfg),
        "revision": "" if is_local else folder.name,
        "base": store.put_json(index),
        "base_bytes": sum(swarm_files.parse(one)[1] for one in index.values()),
        **stated,
    }


def has_weights(cfg: PretrainedConfig) -> bool:
    return any(folder_of(cfg).glob("*.safetensors"))


def weights_bytes(cfg: PretrainedConfig) -> int:
    """Return the size of a model's weights without downloading them, or 0 if the hub does not tell."""
    folder = config_folder(cfg)
    if stated := read_json(folder / INDEX).get("metadata", {}).get("total_size"):
        return int(stated)
    if size := sum(one.stat().st_size for one in folder.iterdir() if WEIGHTS.fullmatch(one.name)):
        return size
    with suppress(Exception):  # see `hub_client.api`
        return hub_client.size_of(_repository(cfg), folder.name, "model.safetensors", is_typed=_is_typed(cfg))
    return 0


def licence_files(cfg: PretrainedConfig) -> list[Path]:
    """Return the terms of a pinned model. If its swarm has pinned none, the hub is asked."""
    found = licence.files_in(folder_of(cfg))
    if found or not cfg.revision:
        return found
    try:
        return licence.files_in(_snapshot(cfg, ["config.json", *licence.PATTERNS]))
    except ConfigError:
        notify(f"the hub cannot be asked whether {cfg.model} has a licence file; look before you publish")
        return []


def config_folder(cfg: PretrainedConfig, *, is_ours: bool = False) -> Path:
    """Return a folder with the model's config and tokeniser, without downloading its weights.

    With `is_ours`, p2ptrain has chosen the model, and not the user.
    """
    if cfg.base:
        return folder_of(cfg)
    local = parse_path(cfg.model)
    return local if local.is_dir() else _snapshot(cfg, ["config.json", "tokenizer.json"], is_ours=is_ours)


def folder_of(cfg: PretrainedConfig) -> Path:
    """Return a folder with the pinned files under their usual names, fetching any that are missing.

    Raises:
        ManifestError: the files do not match the manifest.
        ConfigError: the files are unavailable.
    """
    store = swarm_files.current()
    index = store.get_json(cfg.base, "the list of the model's files", dict[str, str])
    is_known = all(
        name in CONFIG_FILES or WEIGHTS.fullmatch(name) or licence.FILES.fullmatch(name) for name in index
    )
    if not is_known or sum(swarm_files.parse(one)[1] for one in index.values()) != cfg.base_bytes:
        raise ManifestError("the model's files do not match the swarm's manifest")
    folder, asks_hub = store.folder / f"model-{swarm_files.parse(cfg.base)[0][:16]}", bool(cfg.revision)
    for name, reference in index.items():
        if asks_hub and not store.has(reference):
            asks_hub = _download(cfg, name, reference)
        if not (folder / name).exists() or (folder / name).stat().st_size != swarm_files.parse(reference)[1]:
            portable.discard(folder / name)
            swarm_files.link(store.get(reference, f"the model's {name}"), folder / name)
    if not all(str(name) in index and WEIGHTS.fullmatch(name) for name in _shards(folder)):
        raise ManifestError("the model's index refers to files other than its own safetensors")
    return folder


def read_json(file: Path) -> dict[str, Any]:
    """Read a model's JSON file, or return {} if it does not exist. Raises ConfigError."""
    with files.reading(file):
        # Unlike msgspec, json accepts the `Infinity` that transformers writes.
        found = json.loads(files.read(file, bytes_max=swarm_files.JSON_BYTES_MAX)) if file.exists() else {}
        return msgspec.convert(found, dict[str, Any])


def _shards(folder: Path) -> list[str]:
    return list(dict(read_json(folder / INDEX).get("weight_map", {})).values())


def _repository(cfg: PretrainedConfig) -> str:
    return cfg.model.removeprefix("https://huggingface.co/").strip("/")


def _is_typed(cfg: PretrainedConfig) -> bool:
    """Return whether this user has named the model: as a swarm's founder, or for one that is to come."""
    return other_members.is_founder() if other_members.is_member() else not cfg.base


def _snapshot(cfg: PretrainedConfig, wanted: list[str], *, is_ours: bool = False) -> Path:
    if not REPOSITORY.fullmatch(repository := _repository(cfg)):
        raise ConfigError(f"there is no folder {repository}", "give a model folder or a repository name")
    if "model.safetensors" in wanted:
        notify(f"downloading {repository} from Hugging Face")
    try:
        return hub_client.snapshot(repository, cfg.revision, wanted, is_typed=_is_typed(cfg) and not is_ours)
    except Exception as error:  # see `hub_client.api`
        if full_disk.is_cause_of(error):
            raise full_disk.DiskFullError(hub_client.cache_folder(), "HF_HOME") from error
        if type(error).__name__ == "IncompleteSnapshotError" and CARD in wanted:  # transformers caches none
            notify(f"the hub is offline, so the licence of {repository} may be unknown")
            return _snapshot(cfg, [name for name in wanted if name not in (CARD, *licence.PATTERNS)])
        why, hint = hub_client.explain(error, repository)
        raise ConfigError(
            f"the model {repository} cannot be fetched from Hugging Face: {why}",
            f"{hint}; or put its config.json, model.safetensors and, for text, tokenizer.json into a "
            "folder, and give `--set model=FOLDER`",
        ) from error


def _download(cfg: PretrainedConfig, name: str, reference: str) -> bool:
    """Try to download one file from the hub, and return whether it matches the pinned digest."""
    if not (REPOSITORY.fullmatch(cfg.model) and re.fullmatch("[0-9a-f]{40}", cfg.revision)):
        return False
    try:
        file = hub_client.model_file(cfg.model, cfg.revision, name, cfg.base_bytes, is_typed=_is_typed(cfg))
    except Exception as error:  # noqa: BLE001 - on any failure, fall back to other members
        why = hub_client.explain(error, cfg.model)[0]
        notify(f"cannot download {cfg.model} from Hugging Face: {why}; asking members")
        return False
    if file is None or swarm_files.reference_of(swarm_files.pieces_of(file)) != reference:
        return False
    swarm_files.link(file, swarm_files.current().path(reference))
    return True
