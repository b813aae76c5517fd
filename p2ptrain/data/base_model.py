"""Shares a pretrained model from Hugging Face or a local folder as swarm files.

The founder pins each file by its digest. Members download it from the hub, or failing that from each other.
Only JSON, safetensors, a chat template and the licence are read.
"""

import json
import os
import re
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec

from p2ptrain.data import licence
from p2ptrain.data.loaders import files
from p2ptrain.data.loaders.download import OFFLINE
from p2ptrain.data.own_files import PretrainedConfig
from p2ptrain.data.sources.reading_report import notify
from p2ptrain.protocol.errors import ConfigError, ManifestError
from p2ptrain.system import full_disk, portable, proxies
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
    repository = cfg.model.removeprefix("https://huggingface.co/").strip("/")
    is_local = local.is_dir()
    if check and not is_local:  # before gigabytes are downloaded
        check(read_json(_snapshot(repository, cfg.revision, ["config.json"]) / "config.json"))
    wanted = [*CONFIG_FILES, CARD, *licence.PATTERNS]
    if with_weights:
        wanted += ["model.safetensors", "model*-*-of-*.safetensors"]
    folder = local if is_local else _snapshot(repository, cfg.revision, wanted)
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
        "model": local.resolve().name if is_local else repository,
        "revision": "" if is_local else folder.name,
        "base": store.put_json(index),
        "base_bytes": sum(swarm_files.parse(one)[1] for one in index.values()),
        **stated,
    }


def has_weights(cfg: PretrainedConfig) -> bool:
    return any(folder_of(cfg).glob("*.safetensors"))


def weights_bytes(cfg: PretrainedConfig) -> int:
    """Return the size of a model's weights without downloading them, or 0 if the hub does not tell."""
    from huggingface_hub import get_hf_file_metadata, hf_hub_url

    folder = config_folder(cfg)
    if stated := read_json(folder / INDEX).get("metadata", {}).get("total_size"):
        return int(stated)
    if size := sum(one.stat().st_size for one in folder.iterdir() if WEIGHTS.fullmatch(one.name)):
        return size
    if not os.environ.get(OFFLINE):
        with suppress(Exception):  # huggingface_hub lets its HTTP client's errors through
            address = hf_hub_url(cfg.model, "model.safetensors", revision=folder.name)
            return get_hf_file_metadata(address).size or 0
    return 0


def licence_files(cfg: PretrainedConfig) -> list[Path]:
    """Return the terms of a pinned model. If its swarm has pinned none, the hub is asked."""
    found = licence.files_in(folder_of(cfg))
    if found or not cfg.revision:
        return found
    try:
        return licence.files_in(_snapshot(cfg.model, cfg.revision, ["config.json", *licence.PATTERNS]))
    except ConfigError:
        notify(f"the hub cannot be asked whether {cfg.model} has a licence file; look before you publish")
        return []


def config_folder(cfg: PretrainedConfig) -> Path:
    """Return a folder with the model's config and tokeniser, without downloading its weights."""
    if cfg.base:
        return folder_of(cfg)
    local, repository = parse_path(cfg.model), cfg.model.removeprefix("https://huggingface.co/").strip("/")
    return local if local.is_dir() else _snapshot(repository, cfg.revision, ["config.json", "tokenizer.json"])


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


def _snapshot(repository: str, revision: str, wanted: list[str]) -> Path:
    from huggingface_hub import constants, snapshot_download

    if not REPOSITORY.fullmatch(repository):
        raise ConfigError(f"there is no folder {repository}", "give a model folder or a repository name")
    if "model.safetensors" in wanted:
        notify(f"downloading {repository} from Hugging Face")
    proxies.prepare()
    try:
        offline = bool(os.environ.get(OFFLINE))
        found = snapshot_download(
            repository, revision=revision or None, allow_patterns=wanted, local_files_only=offline
        )
    except Exception as error:  # huggingface_hub lets its HTTP client's errors through
        if full_disk.is_cause_of(error):
            raise full_disk.DiskFullError(Path(constants.HF_HUB_CACHE), "HF_HOME") from error
        if type(error).__name__ == "IncompleteSnapshotError" and CARD in wanted:  # transformers caches none
            notify(f"the hub is offline, so the licence of {repository} may be unknown")
            return _snapshot(
                repository, revision, [name for name in wanted if name not in (CARD, *licence.PATTERNS)]
            )
        why, hint = explain(error, repository)
        raise ConfigError(
            f"the model {repository} cannot be fetched from Hugging Face: {why}",
            f"{hint}; or put its config.json, model.safetensors and, for text, tokenizer.json into a "
            "folder, and give `--set model=FOLDER`",
        ) from error
    return Path(found)


def explain(error: BaseException, repository: str) -> tuple[str, str]:
    """Return the cause of a failed request to the hub, and what to do."""
    causes = [error]
    while (cause := causes[-1].__cause__) is not None and cause not in causes:
        causes.append(cause)
    kinds, log_in = {type(one).__name__ for one in causes}, "log in with `hf auth login` or HF_TOKEN"
    status = max(getattr(getattr(one, "response", None), "status_code", 0) for one in causes)
    if "GatedRepoError" in kinds:
        return "it is gated", f"accept its licence at https://huggingface.co/{repository}, and {log_in}"
    if "RevisionNotFoundError" in kinds:
        return "it has no such revision", "check `revision`"
    if status == 429 or status >= 500:
        return (
            f"the hub {'limits requests' if status == 429 else 'has a fault'} (HTTP {status})",
            "try again later",
        )
    if status:
        return f"it is missing, or you have no access (HTTP {status})", f"check its name, or {log_in}"
    if getattr(error, "errno", None):
        return str(error), "check the free space and the permissions of HF_HOME"
    return f"the hub cannot be reached ({type(causes[-1]).__name__})", proxies.hint()


def _download(cfg: PretrainedConfig, name: str, reference: str) -> bool:
    """Try to download one file from the hub, and return whether it matches the pinned digest."""
    from huggingface_hub import get_hf_file_metadata, hf_hub_download, hf_hub_url, try_to_load_from_cache

    if not (REPOSITORY.fullmatch(cfg.model) and re.fullmatch("[0-9a-f]{40}", cfg.revision)):
        return False
    proxies.prepare()
    try:
        is_cached = isinstance(try_to_load_from_cache(cfg.model, name, revision=cfg.revision), str)
        offline = is_cached or bool(os.environ.get(OFFLINE))
        stated = (
            None if offline else get_hf_file_metadata(hf_hub_url(cfg.model, name, revision=cfg.revision)).size
        )
        if (stated or 0) > cfg.base_bytes:
            return False
        file = Path(hf_hub_download(cfg.model, name, revision=cfg.revision, local_files_only=offline))
    except Exception as error:  # noqa: BLE001 - on any failure, fall back to other members
        notify(
            f"cannot download {cfg.model} from Hugging Face: {explain(error, cfg.model)[0]}; asking members"
        )
        return False
    is_pinned = swarm_files.reference_of(swarm_files.pieces_of(file)) == reference
    if is_pinned:
        swarm_files.link(file, swarm_files.current().path(reference))
    return is_pinned
