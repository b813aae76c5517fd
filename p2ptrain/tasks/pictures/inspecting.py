"""Derives a new swarm's settings from the founder's pictures.

Importing torch takes seconds, so only a solved head and shared pictures do that.
"""

from collections import Counter
from dataclasses import replace
from typing import Any

from p2ptrain.data import base_model
from p2ptrain.data.additions import typed_classes, with_names
from p2ptrain.data.sources import hub_files
from p2ptrain.data.sources.reading_report import detail, listed, notify
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.manifest import SHARED, Settings
from p2ptrain.tasks.pictures.about import FEATURES_MAX
from p2ptrain.tasks.pictures.classes import class_settings, small_classes, small_warning
from p2ptrain.tasks.pictures.config import EDITION, SCORED_MAX, Config, Preprocessing
from p2ptrain.tasks.pictures.index import LAYOUT_HINT, ImageIndex, album_of, digest, has_classes
from p2ptrain.tasks.pictures.pretrained import format_of
from p2ptrain.trainer import swarm_files
from p2ptrain.trainer.data import folders
from p2ptrain.trainer.libraries import check_installed

TUNING_RATE = 1e-4
"""The learning rate below a solved head. It is lower, as the model must stay fit for that head (guess)."""


def inspect(cfg: Config) -> Settings:
    """Read the founder's pictures, and return the settings that every member gets."""
    root = hub_files.download_pictures(cfg.source, str(cfg.subset)) if cfg.source else folders.user_data()
    # A hopeless folder is refused before a download. Otherwise photos are decoded as the model needs them.
    early = _format(cfg) if has_classes(root) else {}
    index, groups, caveats, _ = album = album_of(cfg, root, read_as=replace(cfg, **early))
    for caveat in caveats:
        notify(caveat)
    counts = Counter(name for _, name, _ in index)
    names = with_names(sorted(counts), typed_classes(cfg.classes))
    if len(names) < 2:
        raise ConfigError(f"{root} has only one class: {listed(counts)}", LAYOUT_HINT)
    found = early or _format(cfg)
    size = found["size"]
    counted = listed(f"{one} ({counts[one]})" for one in names)
    notify(f"{len(index):,} images in {len(names)} classes: {counted}")
    detail(f"for example, {index[0][0].relative_to(root)} is `{index[0][1]}`, cut to {size} by {size} pixels")
    found |= class_settings(names, size) | {"digest": digest(index) if cfg.data == "same" else ""}
    found |= cfg.pinned_groups("both", are_held=bool(groups))
    if cfg.data == "same" and len(index) > min(SCORED_MAX.values()):
        found["holds_few"] = True
    if cfg.head != "trained":
        found["head"] = _choose_head(replace(cfg, **found), index)
    rate = 3e-3 if cfg.freeze else TUNING_RATE if found.get("head") == "solved" else 3e-4
    found["lr"] = cfg.lr or (rate if cfg.model else 0.0)
    if cfg.data == SHARED:
        from p2ptrain.tasks.pictures.examples import share

        found |= share(replace(cfg, **found), album)
    return found


def _format(cfg: Config) -> dict[str, Any]:
    """Pin the model, if there is one, and return the settings that say how it takes its pictures."""
    found: dict[str, Any] = {"edition": EDITION} if cfg.has_second_edition else {}
    preprocessing, size = Preprocessing(), cfg.size or 64
    if cfg.model:
        check_installed("timm")
        found |= base_model.pin(cfg)
        preprocessing, size = format_of(replace(cfg, **found))
    return found | {"schema": swarm_files.current().put_json(preprocessing), "size": size}


def _choose_head(cfg: Config, index: ImageIndex) -> str:
    """Return `solved` if that is possible. Otherwise raise ConfigError if the founder has asked for it."""
    from p2ptrain.tasks.pictures.model import new_head, new_model

    small = small_classes(cfg, index)
    if len(small) == len({name for _, name, _ in index}):
        problem = f"no class has {cfg.class_min} training pictures"
    elif not new_head(cfg).is_solvable(new_model(cfg)):
        problem = f"{listed([cfg.model])} does not end in one linear layer of up to {FEATURES_MAX:,} inputs"
    else:
        if small:
            notify(small_warning(cfg, small))
        return "solved"
    if cfg.head == "solved":
        raise ConfigError(f"the head cannot be solved: {problem}", "leave out `head`")
    notify(f"the head is trained, and not solved: {problem}")
    return "trained"
