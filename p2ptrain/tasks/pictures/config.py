"""The settings of the task `pictures`, and the format of the pictures that its model takes."""

from dataclasses import dataclass
from functools import lru_cache
from typing import Annotated, Any, Literal

from msgspec import Meta, Struct

from p2ptrain.data import base_model, own_files
from p2ptrain.data.own_files import HasGroups, PretrainedConfig
from p2ptrain.data.sources.reading_report import listed
from p2ptrain.protocol.errors import ConfigError, ManifestError
from p2ptrain.tasks.pictures.about import CLASS_MIN
from p2ptrain.trainer import swarm_files
from p2ptrain.trainer.task import Predicted, added_setting

Colours = tuple[float, float, float]

SCORED_MAX = {"validation": 256, "test": 2048}

EDITION = 2
RECOMMENDED = "--set model=timm/vit_small_patch14_dinov2.lvd142m --set size=224"


@dataclass(frozen=True, kw_only=True)
class Config(HasGroups, PretrainedConfig):
    """Settings of the model.

    size: side length in pixels; 0 uses the size that `model` was trained on, or 64 from scratch.
    freeze: change only the head of `model`, which is faster and sends far less data.
    head: `solved` from summaries of the members' pictures, or `trained`. A new swarm solves it if it can.
    class_min: a member's class needs this many training pictures to be in its summary.
    groups: which pictures are held out together: `auto` for bursts, `folders` for subfolders, `both` (the
        default) or `none`.
    classes: those of the founder's folders, one per line. Name others that members bring, with commas.
    start: the weights with which a later stage begins; see `p2ptrain swarm add`.
    edition: of the rules for pictures and their head; 2, or 1 if you name a `reader`.
    holds_few: derived for `data=same`, whose members must agree to hold out only as many as are scored.
    """

    size: int = 0
    freeze: bool = False
    classes: str = ""
    optimizer: str = "adamw"
    batch_size: int = 16
    augment: bool = True
    warmup: int = 10
    start: str = added_setting("")
    head: str = added_setting("trained")
    class_min: int = added_setting(CLASS_MIN)
    groups: str | int | bool = added_setting("")
    edition: int = added_setting(0)
    holds_few: bool = added_setting(False)

    def __post_init__(self) -> None:
        super().__post_init__()
        own_files.check_range("size", self.size or 16, 16, 1024)
        if self.freeze and not self.model:
            raise ManifestError("`freeze` needs a pretrained model", f"add `{RECOMMENDED}`")
        own_files.check_range("edition", self.edition, 0, EDITION)
        own_files.check_choice("head", self.head, ("solved", "trained", "auto"))
        if self.groups and not self.has_no_groups:
            own_files.check_choice("groups", str(self.groups), ("auto", "folders", "both", "none"))
        own_files.check_range("class_min", self.class_min, 1, 1000)
        if self.head != "trained" and not (self.model and self.data == "own"):
            raise ManifestError(
                "a solved head needs a pretrained model, and pictures that stay with their owners",
                "leave out `head`",
            )

    @property
    def has_second_edition(self) -> bool:
        """Whether it reads phones' photos, follows all of a model's config, and fits its percentages.

        An existing swarm that names no edition has the first.
        """
        return self.edition == EDITION or not (self.edition or self.schema)

    @property
    def named_edition(self) -> int:
        """A file of weights names it, so that it can be used rightly without its swarm."""
        return self.edition

    @property
    def names(self) -> list[str]:
        """The class names in label order."""
        return self.classes.split("\n")

    @property
    def predicted(self) -> Predicted:
        return Predicted(self.names)


class Preprocessing(Struct, frozen=True):
    """The model's preprocessing, with timm's field names. `crop_pct` is the centre crop's relative side."""

    mean: Colours = (0.5, 0.5, 0.5)
    std: Colours = (0.25, 0.25, 0.25)
    crop_pct: Annotated[float, Meta(ge=0.5, le=2)] = 0.875
    crop_mode: Literal["center", "squash", "border"] = "center"
    interpolation: Literal["nearest", "bilinear", "bicubic", "box", "hamming", "lanczos"] = "bicubic"


@lru_cache(maxsize=4)
def preprocessing_of(reference: str) -> Preprocessing:
    return swarm_files.current().get_json(reference, "the swarm's image format", Preprocessing)


def side_of(cfg: Config) -> int:
    """Return the side at which pictures are read, in pixels. The model sees a crop of `size`."""
    return max(cfg.size, int(cfg.size / preprocessing_of(cfg.schema).crop_pct))


def timm_config(cfg: Config) -> dict[str, Any]:
    """Return the pretrained model's `config.json`. Raises ConfigError unless it is timm's."""
    config = base_model.read_json(base_model.folder_of(cfg) / "config.json")
    if not str(config.get("architecture", "")).isidentifier() or "pretrained_cfg" not in config:
        raise ConfigError(f"{listed([cfg.model])} is not a timm model", f"try `{RECOMMENDED}`")
    return config
