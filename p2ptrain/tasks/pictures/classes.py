"""Compares the classes of a member's folders with the swarm's, and finds those that are too small."""

import difflib
import unicodedata
from collections import Counter
from collections.abc import Sequence

from p2ptrain.data import own_files
from p2ptrain.data.additions import NewClassesError
from p2ptrain.data.sources.reading_report import LISTED, listed, notify
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.manifest import SHARED, Settings
from p2ptrain.protocol.types import clean
from p2ptrain.tasks.pictures.config import Config
from p2ptrain.tasks.pictures.index import ImageIndex, digest, find_pictures
from p2ptrain.trainer.libraries import check_installed

NEAR = 0.75
"""Names with this share of letters in common may be one class, as `box` and `boxes` are."""


def small_classes(cfg: Config, index: ImageIndex) -> list[str]:
    """Return the classes with too few training pictures to be in a summary."""
    counts = Counter(name for _, name, split in index if split == "train")
    return sorted({name for _, name, _ in index if counts[name] < cfg.class_min})


def small_warning(cfg: Config, small: list[str]) -> str:
    return (
        f"your summary leaves out {listed(small)}: the mean of fewer than {cfg.class_min} training pictures "
        "would reveal them; add pictures, or create the swarm with `--set class_min=1`"
    )


def class_settings(names: Sequence[str], size: int) -> Settings:
    return {
        "about": f"{len(names)} classes at {size} pixels: {listed(names)}",
        "classes": own_files.joined(names, "classes"),
    }


def near_name(name: str, known: Sequence[str]) -> str | None:
    """Return the class that a name may be another spelling of. Other digits make another class."""

    def letters(text: str) -> str:
        return "".join(filter(str.isalnum, unicodedata.normalize("NFKD", text.casefold())))

    def digits(text: str) -> str:
        return "".join(filter(str.isdigit, text))

    by_letters = {letters(one): one for one in known if letters(one) and digits(one) == digits(name)}
    return next(map(by_letters.get, difflib.get_close_matches(letters(name), by_letters, 1, NEAR)), None)


def compare(cfg: Config) -> None:
    """Raise ConfigError if this member's pictures do not fit the swarm, and say what differs otherwise."""
    check_installed(*(["timm"] if cfg.model else []))
    if cfg.data == SHARED:
        return
    index = find_pictures(cfg)
    own = {name.casefold(): name for _, name, _ in index}
    known = {name.casefold(): name for name in cfg.names}
    lacking = listed(known[one] for one in known if one not in own)
    if extra := [own[one] for one in own if one not in known]:
        problem = f"the classes differ: only here: {listed(extra)}; only in the swarm: {lacking or 'none'}"
        hint = "rename those folders, or move them away"
        for name in extra[:LISTED]:
            if near := near_name(name, cfg.names):
                notify(f"did you mean `{clean(near)}`? If so, rename your folder `{clean(name)}` to that")
        raise NewClassesError(problem, hint, extra) if cfg.data == "own" else ConfigError(problem, hint)
    if lacking:
        notify(f"the classes differ: you have no images of {lacking}, so other members must supply them")
    if cfg.head == "solved" and (small := small_classes(cfg, index)):
        notify(small_warning(cfg, small))
    if cfg.data == "same":
        own_files.check_same(cfg, digest(index))
