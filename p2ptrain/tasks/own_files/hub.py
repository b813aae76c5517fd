"""Shares a pretrained model from Hugging Face or a local folder as swarm files.

The founder pins each file by its digest. Members download it from the hub, or failing that from each other.
Only JSON, safetensors and a chat template are read.
"""

import json
import os
import re
from pathlib import Path
from typing import Any

import msgspec

from p2ptrain.protocol.errors import ConfigError, ManifestError
from p2ptrain.tasks.loaders import files
from p2ptrain.tasks.loaders.download import OFFLINE
from p2ptrain.tasks.own_files import PretrainedConfig, notify
from p2ptrain.trainer import swarm_files
from p2ptrain.trainer.data.folders import parse_path

WEIGHTS = re.compile(r"model(-\d+-of-\d+)?\.safetensors")
INDEX = "model.safetensors.index.json"
OTHERS = ("config.json", INDEX, "tokenizer.json", "tokenizer_config.json", "chat_template.jinja")
REPOSITORY = re.compile(r"\w[\w.-]*(/\w[\w.-]*)?")
LICENCE = re.compile(r"^license:\s*(?:- *)?['\"]?([\w.+-]{1,60})", re.M)


def pin(cfg: PretrainedConfig) -> dict[str, Any]:
    """Fetch the configured model, and return the settings that pin it.

    Raises:
        ConfigError: the model is unavailable or has no safetensors.
    """
    store, local = swarm_files.current(), parse_path(cfg.model)
    repository = cfg.model.removeprefix("https://huggingface.co/").strip("/")
    is_local = local.is_dir()
    folder = local if is_local else _snapshot(repository, cfg.revision)
    names = sorted(one.name for one in folder.iterdir() if one.name in OTHERS or WEIGHTS.fullmatch(one.name))
    if "config.json" not in names or not any(map(WEIGHTS.fullmatch, names)):
        raise ConfigError(
            f"the model {cfg.model} lacks config.json or model.safetensors",
            "only safetensors are supported: save the model with `save_pretrained` and use that folder",
        )
    index = {}
    for name in names:
        pieces = swarm_files.pieces_of(folder / name)
        index[name] = store.put(pieces) if is_local else swarm_files.reference_of(pieces)
        if not is_local:  # files in the hub's cache never change, unlike the user's
            swarm_files.link(folder / name, store.path(index[name]))
    card = folder / "README.md"
    stated = LICENCE.search(card.read_text("utf-8", "replace")) if card.is_file() else None
    return {
        "model": local.resolve().name if is_local else repository,
        "revision": "" if is_local else folder.name,
        "base": store.put_json(index),
        "base_bytes": sum(swarm_files.parse(one)[1] for one in index.values()),
        "licence": stated[1] if stated else "not stated",
    }


def folder_of(cfg: PretrainedConfig) -> Path:
    """Return a folder with the pinned files under their usual names, fetching any that are missing.

    Raises:
        ManifestError: the files do not match the manifest.
        ConfigError: the files are unavailable.
    """
    store = swarm_files.current()
    index = store.get_json(cfg.base, "the list of the model's files", dict[str, str])
    is_known = all(name in OTHERS or WEIGHTS.fullmatch(name) for name in index)
    if not is_known or sum(swarm_files.parse(one)[1] for one in index.values()) != cfg.base_bytes:
        raise ManifestError("the model's files do not match the swarm's manifest")
    folder, asks_hub = store.folder / f"model-{swarm_files.parse(cfg.base)[0][:16]}", bool(cfg.revision)
    for name, reference in index.items():
        if asks_hub and not store.path(reference).exists():
            asks_hub = _download(cfg, name, reference)
        if not (folder / name).exists():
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


def _snapshot(repository: str, revision: str) -> Path:
    from huggingface_hub import snapshot_download

    if not REPOSITORY.fullmatch(repository):
        raise ConfigError(f"there is no folder {repository}", "give a model folder or a repository name")
    notify(f"downloading {repository} from Hugging Face")
    wanted = [*OTHERS, "README.md", "model.safetensors", "model-*-of-*.safetensors"]
    try:
        offline = bool(os.environ.get(OFFLINE))
        found = snapshot_download(
            repository, revision=revision or None, allow_patterns=wanted, local_files_only=offline
        )
    except Exception as error:  # huggingface_hub lets its HTTP client's errors through
        raise ConfigError(
            f"the model {repository} cannot be fetched from Hugging Face ({type(error).__name__})",
            "check its name; or put its config.json, model.safetensors and, for text, tokenizer.json into a "
            "folder, and give `--set model=FOLDER`",
        ) from error
    return Path(found)


def _download(cfg: PretrainedConfig, name: str, reference: str) -> bool:
    """Try to download one file from the hub, and return whether it matches the pinned digest."""
    from huggingface_hub import get_hf_file_metadata, hf_hub_download, hf_hub_url

    if not (REPOSITORY.fullmatch(cfg.model) and re.fullmatch("[0-9a-f]{40}", cfg.revision)):
        return False
    offline = bool(os.environ.get(OFFLINE))
    try:
        stated = (
            None if offline else get_hf_file_metadata(hf_hub_url(cfg.model, name, revision=cfg.revision)).size
        )
        if (stated or 0) > cfg.base_bytes:
            return False
        file = Path(hf_hub_download(cfg.model, name, revision=cfg.revision, local_files_only=offline))
    except Exception as error:  # noqa: BLE001 - on any failure, fall back to other members
        notify(f"cannot download {cfg.model} from Hugging Face ({type(error).__name__}); asking members")
        return False
    is_pinned = swarm_files.reference_of(swarm_files.pieces_of(file)) == reference
    if is_pinned:
        swarm_files.link(file, swarm_files.current().path(reference))
    return is_pinned
