"""What the core asks of a built-in task that trains on the user's files, without loading it or torch.

Each package in `tasks/` is such a task, and has an `about.py` with its `ABOUT`. That of `text` is here.
"""

import importlib
import pkgutil
import sys
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import cache, lru_cache
from importlib.metadata import EntryPoint, entry_points
from typing import Literal

from msgspec import Struct
from msgspec.structs import replace

from p2ptrain.protocol import limits
from p2ptrain.protocol.manifest import SHARED, Manifest, Settings
from p2ptrain.protocol.summaries import ADAPTER_DIRECTIONS
from p2ptrain.protocol.traits import Summaries, Traits

PACKAGE = ENTRY_POINTS = "p2ptrain.tasks"


class Names(Struct, frozen=True):
    """What every member gets of the founder's files, word for word; see `privacy/disclosure.py`."""

    classes: list[str] = []
    categories: dict[str, list[str]] = {}
    numbers: dict[str, tuple[float, float] | None] = {}


@dataclass(frozen=True, kw_only=True)
class FileTask:
    """A task's words for the screens, and its answers from settings alone. The defaults fit any other task.

    model, files: what it trains, and on what.
    shared: what `--share-data` sends of the files `{}`.
    learnt: what the model can reveal of them.
    to_hide_more: what a founder can do about that.
    summary, summary_hint, summary_reveals: what a summary is, and what it shows, in brief and in full.
    names: see `Names`. The swarm's files are in use.
    ledgers: what each of its ledgers holds of the files, by the end of the ledger's name.
    cache: the folder of its copies of the files, which a trainer makes again when they have gone.
    samples: whether a sample is the `model`'s writing, or shows the member's `own` examples.
    offers: the commands and options that work only for some tasks.
    hub_pipeline, hub_form: its tag on the hub, and the form of export that is uploaded.
    shareable: the settings that may stand on a card or in a report.

    recipe: the defaults of a new run, given the settings that were typed.
    founding: a new swarm's settings, before any file is read.
    usual_steps: each member's steps in a swarm without a goal; 0 trains until the loss stops falling.
    widened, read: the settings that `swarm add` changes, and those that say what is read of a member's files.
    more_needed: what a stage after `swarm add` needs more of, given the settings before and after.
    """

    traits: Callable[[Manifest], Traits] = lambda _: Traits()

    model: str = ""
    files: str = "files"
    shared: str = ""
    learnt: str = "It can reveal what your files hold."
    to_hide_more: str = ""
    summary: str = "a summary of your files"
    summary_hint: str = "hints at your files"
    summary_reveals: Callable[[Settings], list[str]] = lambda _: ["its task decides what it shows of them"]
    names: Callable[[Settings], Names] = lambda _: Names()
    ledgers: Mapping[str, str] = field(default_factory=dict)
    cache: str = ""
    samples: Literal["", "model", "own"] = ""
    offers: tuple[str, ...] = ()
    hub_pipeline: str | None = None
    hub_form: Callable[[Settings], str] = lambda _: "state_dict"
    shareable: Callable[[Settings], Settings] = lambda settings: settings

    recipe: Callable[[Settings], Settings] = lambda _: {}
    founding: Callable[[Manifest], Settings] = lambda manifest: manifest.task_config
    usual_steps: Callable[[Settings], int] = lambda _: 0
    widened: tuple[str, ...] = ()
    read: tuple[str, ...] = ()
    more_needed: Callable[[Settings, Settings], list[str]] = lambda before, after: []


def _traits_of_text(manifest: Manifest) -> Traits:
    settings = manifest.task_config
    rank = settings.get("lora")
    directions = ADAPTER_DIRECTIONS // max(1, rank if isinstance(rank, int) else 0)
    is_combined = settings.get("combine") is True
    return Traits(
        examples="chats" if is_combined else "examples",
        summaries=Summaries.COMBINED if is_combined else Summaries.NONE,
        summary_bytes=limits.MIB,
        summary_bytes_per_parameter=2 * (2 + directions) * is_combined,  # a value takes two bytes
        has_base=bool(settings.get("model")),
        fine_tunes=manifest.reads_files and bool(rank),
        pretrains=manifest.has_own_data and not settings.get("model"),
        divides_data=manifest.reads_files and settings.get("data") == SHARED,
    )


TEXT = FileTask(
    traits=_traits_of_text,
    model="a language model",
    files="texts",
    shared="all the text in {}",
    learnt="It can recite what your files repeat, such as names and facts.",
    summary="your adapter",
    summary_hint="holds your answers",
    summary_reveals=lambda _: [
        "it gives your answers to whoever asks, and shows which words your chats mostly use"
    ],
    ledgers={
        **dict.fromkeys(("text", "blocks"), "the held-out passages of your own text, word for word"),
        "examples": "checksums of your conversations, and which are held out",
    },
    samples="model",
    hub_pipeline="text-generation",
    hub_form=lambda _: "transformers",
)


@cache
def built_in() -> dict[str, FileTask]:
    """Return all of them by their names, even one that an installed task has replaced."""
    modules = pkgutil.iter_modules(importlib.import_module(PACKAGE).__path__)
    names = [module.name for module in modules if module.ispkg]
    return {"text": TEXT} | {name: importlib.import_module(f"{PACKAGE}.{name}.about").ABOUT for name in names}


def installed() -> dict[str, EntryPoint]:
    """Return the tasks that other packages offer, by their names."""
    return _installed(tuple(sys.path))


@lru_cache(maxsize=1)
def _installed(_search_path: tuple[str, ...]) -> dict[str, EntryPoint]:
    """It reads every package's metadata, which takes too long for each screen."""
    return {entry.name: entry for entry in entry_points(group=ENTRY_POINTS)}


def is_file_task(reference: str) -> bool:
    """Return whether a name means one of them. An installed task of the same name takes precedence."""
    return reference in built_in() and reference not in installed()


def about(reference: str) -> FileTask:
    """Return what is known of a task, which for any other is the defaults."""
    return built_in()[reference] if is_file_task(reference) else FileTask()


def offering(command: str) -> list[str]:
    """Return the tasks that offer a command or an option."""
    return [name for name, one in built_in().items() if command in one.offers]


def with_traits(manifest: Manifest) -> Manifest:
    """Make the traits follow the settings. Those of a user's task are set when it is pinned."""
    if manifest.is_attached:
        is_tuned = manifest.has_own_data and "frozen" in manifest.task_config
        return replace(manifest, traits=Traits(fine_tunes=is_tuned))
    if is_file_task(manifest.task):
        return replace(manifest, traits=built_in()[manifest.task].traits(manifest))
    return manifest
