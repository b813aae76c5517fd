"""What the core knows of the task `pictures` without loading it: its traits, its words, and its defaults."""

from p2ptrain.protocol import limits
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.manifest import Manifest, Settings
from p2ptrain.protocol.traits import Summaries, Traits
from p2ptrain.protocol.types import clean
from p2ptrain.trainer.data import folders
from p2ptrain.trainer.file_tasks import FileTask, Names

FEATURES_MAX = 4096
"""The widest input of a head: that of VGG. Its matrix takes 134 MB while a summary is made."""

DIRECTIONS_MAX = 64
"""More directions reveal more, and have not made a head more accurate (measured)."""

CLASS_MIN = 3
"""The mean of one picture is that picture's features, and whoever has one of two can work out the other."""

STATISTICS_STEPS = 100
"""A new model's batch norm follows its batches for so long, even if members' data differ."""

FROM_SCRATCH: Settings = {"optimizer": "muon"}
"""Chosen on validation data."""


def summary_bytes_max(classes: int) -> int:
    """Return the size of the largest summary: a row of float32 for each class and direction, and one more."""
    return 2 * limits.KIB + 4 * (FEATURES_MAX + 2) * (classes + DIRECTIONS_MAX + 1)


def _classes(settings: Settings) -> list[str]:
    return str(settings.get("classes", "")).splitlines()


def _traits(manifest: Manifest) -> Traits:
    settings = manifest.task_config
    solved = Summaries.SOLVED if settings.get("freeze") else Summaries.TUNED
    return Traits(
        examples="pictures",
        summaries=solved if settings.get("head") == "solved" else Summaries.NONE,
        summary_bytes=summary_bytes_max(len(_classes(settings))),
        has_base=bool(settings.get("model")),
        fine_tunes=manifest.reads_files and bool(settings.get("freeze")),
        statistics_steps=0 if settings.get("model") or settings.get("start") else STATISTICS_STEPS,
    )


def _summary_reveals(settings: Settings) -> list[str]:
    least = settings.get("class_min", CLASS_MIN)
    small = f"a class with under {clean(str(least))} training pictures is left out"
    if not isinstance(least, int) or least < CLASS_MIN:
        small = "even a class of one or two pictures is in it, and shows roughly what they look like"
    return [
        "it has the size of each class, its average look to the model, and the main ways in which they vary",
        "whoever has one of your pictures can guess, better than by chance, whether you used it",
        "two of your summaries together show the average of a batch of pictures that you added or removed",
        small,
    ]


def _recipe(typed: Settings) -> Settings:
    has_its_own = typed.get("model") or typed.get("schema") or typed.get("edition") == 1
    return {} if has_its_own else FROM_SCRATCH


def _founding(manifest: Manifest) -> Settings:
    """Solve the head, unless another choice of the founder's rules that out."""
    settings = manifest.task_config
    is_plain = manifest.strategy == "gossip" and not manifest.has_race and manifest.objective == "all"
    is_plain &= "unlike" not in manifest.strategy_config
    is_own = settings.get("data", "own") == "own" and not folders.hub_data()
    if is_plain and is_own and settings.get("model"):
        return {"head": "auto", **settings}
    if settings.get("head", "trained") == "trained":
        return settings
    raise ConfigError(
        "a solved head needs `model`, each member's own pictures, and `gossip` with its usual objective",
        "leave out `head`",
    )


ABOUT = FileTask(
    traits=_traits,
    model="a classifier of pictures",
    files="pictures",
    shared="all the pictures in {}, at the size that the model sees, and their classes",
    learnt="It can tell what your pictures show.",
    summary="a summary of your pictures",
    summary_hint="hints at your pictures",
    summary_reveals=_summary_reveals,
    names=lambda settings: Names(_classes(settings)),
    ledgers={"pictures": "checksums of your pictures, and tiny grey copies of the held-out ones"},
    cache="pictures",
    samples="own",
    offers=("try --sort", "swarm add"),
    hub_pipeline="image-classification",
    hub_form=lambda settings: "timm" if settings.get("model") else "state_dict",
    recipe=_recipe,
    founding=_founding,
    widened=("schema", "about", "classes", "start"),
)
