"""Defines tasks, finds them by name and reports errors in their code. Does not import torch."""

import contextlib
import difflib
import hashlib
import importlib
import importlib.metadata
import os
import pkgutil
import sys
import traceback
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, fields, is_dataclass, replace
from functools import cache, lru_cache
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec
from msgspec import Struct

from p2ptrain.protocol.errors import ManifestError, P2PTrainError
from p2ptrain.protocol.manifest import ATTACHED, SHARED, Settings, read_settings
from p2ptrain.protocol.traits import Traits
from p2ptrain.trainer import swarm_files
from p2ptrain.trainer.data import folders
from p2ptrain.trainer.data.mix import Choice
from p2ptrain.trainer.file_tasks import built_in, installed, is_file_task

if TYPE_CHECKING:
    from torch import Tensor, nn
    from torch.optim import Optimizer
    from torch.utils.data import Dataset

    from p2ptrain.trainer.head import Head
    from p2ptrain.trainer.process.messages import LabelledImage

    Loss = Tensor | tuple[Tensor, dict[str, Tensor]]


LINE_CHARS_MAX = 300

CHECK_HINT = "run `p2ptrain task check` to find the cause"


class MissingTaskError(ManifestError):
    """The task's module is not on this computer."""


class OtherVersionError(ManifestError):
    """The task here is not in the swarm's version."""


class OtherCodeError(ManifestError):
    """The task's source files here are not the founder's."""


class OtherCodeAndDataError(OtherCodeError):
    """Nor is the data that they give."""


class OtherDataError(ManifestError):
    """The task's data here is not the founder's."""


def added_setting[T](default: T) -> T:
    """Declare a config field that is left out of checkpoints' fingerprints while it has its default."""
    return field(default=default, metadata={"added": True})


def settings_of(cfg: Any) -> Any:
    """Return a config as plain values, without the added settings that it does not use."""
    plain = msgspec.to_builtins(cfg)
    for one in fields(cfg) if is_dataclass(cfg) else ():
        if one.metadata.get("added") and getattr(cfg, one.name) == one.default:
            plain.pop(one.name, None)
    return plain


class Predicted(NamedTuple):
    """What a model predicts: one of `classes`, or else the column `name` in multiples of `scale`.

    inputs: if rows are predicted, the name of the column behind each of the model's inputs.
    """

    classes: Sequence[str] = ()
    name: str = ""
    scale: float = 1.0
    inputs: Sequence[str] = ()


@dataclass(frozen=True)
class Task:
    """A model, its data and its loss.

    All randomness must come from torch's global generator. It is seeded for each step, so that a run can be
    repeated and resumed exactly.

    Attributes:
        name: the task's name in manifests.
        version: peers train together only if their versions match.
        model: `model(cfg)` builds the model. The parameters that it trains are float32.
        data: `data(cfg, split)` returns a map-style dataset for "train" or "test". The training data must be
            the same on every peer; each takes a part and holds some of it out. `Examples` in
            `trainer/data/loader.py` lists optional extras.
        loss: `loss(net, batch)` returns a loss or (loss, metrics). The loss is a scalar or, preferably, one
            value per example, which makes its standard error exact. Metrics, in either form, are shown to the
            user.
        config: a frozen dataclass of bool, int, float and str, whose values go into the manifest. It may
            inherit the training settings from `Recipe`.
        optimizer: `optimizer(net, cfg)` builds the optimiser. Defaults to the one that the config names, with
            its `lr`, `momentum` and `weight_decay`, or else to SGD with momentum.
        evaluate: replaces `loss` during evaluation.
        sample: `sample(net, cfg, prompt)` returns example output for the user.
        collate: builds a batch from a list of examples. Defaults to torch's `default_collate`.
        features: `features(cfg)` returns each feature's width in the input's last dimension, so that vertical
            training keeps features whole. Defaults to one column per feature.
        prepare: `prepare(cfg, batch, training)` transforms a batch on the device before `loss`, for example
            to normalise bytes, augment images or smooth labels.
        validation: `validation(cfg)` returns validation data. No training data is then held out.
        inspect: `inspect(cfg)` reads the user's files when a swarm is created and returns settings for the
            manifest, including `schema`, a file reference (see `trainer/swarm_files.py`).
        compare: `compare(cfg)` raises if a member's files do not match those settings. It may return a list
            of sentences, to which their owner must agree.
        export: `export(net, cfg, form, folder)` writes the model for another library (see
            `trainer/result.py`) and returns Markdown for the model card.
        gallery: `gallery(net, cfg)` returns a few images with predictions, for the swarm's page.
        text: `text(cfg)` returns some of a language model's training text, by which its first whole sentence
            is recognised; empty for a pretrained model.
        predict: `predict(net, cfg, path)` yields a header, then a row for each example in a file or folder.
        token_bytes: `token_bytes(cfg, batches)` returns the mean bytes of the tokens that a language model
            predicts in these batches, which gives its bits per byte.
        head: `head(cfg)` returns the part of the model that is solved from summaries, or else None.
        traits: `traits(cfg)` says what the settings mean for training together, such as that members give
            summaries. A built-in task has them in its `about.py`.
        alone: `alone(task, cfg)` returns the task and the config that a member would have without the others,
            and what they predict. Its splits have the same examples.
        supply: `supply(net, cfg, examples)` gives the training data what it needs of the model, which still
            has its first weights.
        best_by: the metric whose highest value chooses a swarm's result, or with a leading `-` its lowest.
        commands: a `Commands` of `trainer/commands.py`, with what the task does in its own way.
    """

    name: str
    version: str
    model: Callable[[Any], nn.Module]
    data: Callable[[Any, str], Dataset[Any]]
    loss: Callable[[nn.Module, Any], Loss]
    config: type
    optimizer: Callable[[nn.Module, Any], Optimizer] | None = None
    evaluate: Callable[[nn.Module, Any], Loss] | None = None
    sample: Callable[[nn.Module, Any, str], Any] | None = None
    collate: Callable[[list[Any]], Any] | None = None
    features: Callable[[Any], Sequence[int]] | None = None
    prepare: Callable[[Any, Any, bool], Any] | None = None
    validation: Callable[[Any], Dataset[Any]] | None = None
    inspect: Callable[[Any], Settings] | None = None
    compare: Callable[[Any], object] | None = None
    export: Callable[[nn.Module, Any, str, Path], str] | None = None
    gallery: Callable[[nn.Module, Any], Sequence[LabelledImage]] | None = None
    text: Callable[[Any], str] | None = None
    predict: Callable[[nn.Module, Any, Path], Iterable[Sequence[Any]]] | None = None
    token_bytes: Callable[[Any, Iterable[Any]], float] | None = None
    head: Callable[[Any], Head | None] | None = None
    alone: Callable[[Task, Any], tuple[Task, Any, Any]] | None = None
    supply: Callable[[nn.Module, Any, Any], None] | None = None
    best_by: str = ""
    traits: Callable[[Any], Traits] | None = None
    commands: object = None

    def completed(self, settings: Settings) -> Settings:
        """Add the results of `inspect` to the settings, unless they already have a schema."""
        return _completed(self.name, self.config, self.inspect, settings)

    def prepared(self, cfg: Any, batch: Any, training: bool) -> Any:
        """Apply `prepare`, if the task has one."""
        return batch if self.prepare is None else self.prepare(cfg, batch, training)

    def configure(self, settings: Settings) -> Any:
        """Build the config from a manifest's overrides.

        Choosing another optimiser without a learning rate selects that optimiser's default rate.

        Raises:
            ManifestError: a setting is unknown or has the wrong type.
        """
        settings = self.completed(settings)
        cfg = read_settings(self.config, settings, f"the task {self.name}")
        usual = {one.name: one.default for one in fields(cfg)} if is_dataclass(cfg) else {}
        is_other = settings.get("optimizer", usual.get("optimizer")) != usual.get("optimizer")
        if is_other and self.optimizer is None and "lr" in usual and "lr" not in settings:
            cfg = replace(cfg, lr=0.0)
        if type(cfg).__hash__ is None:
            raise ManifestError(
                f"the config of the task {self.name} is mutable", "declare it with @dataclass(frozen=True)"
            )
        return cfg


def derived_settings(reference: str, manifest_format: int, settings: Settings) -> Settings:
    """Return a new swarm's complete settings, or raise P2PTrainError. `inspecting.py` needs no torch."""
    if reference != "text" and is_file_task(reference):
        module = importlib.import_module(f"p2ptrain.tasks.{reference}.inspecting")
        settings = _completed(reference, module.Config, module.inspect, settings)
        read_settings(module.Config, settings, f"the task {reference}")
        return settings
    task = find(reference, manifest_format)
    task.configure(settings := task.completed(settings))
    return settings


def _completed(
    task: str, config: type, inspect: Callable[[Any], Settings] | None, settings: Settings
) -> Settings:
    if inspect is None or settings.get("schema"):
        return settings
    if swarm_files.ask_daemon is not None:  # a member downloads only what the manifest lists
        raise ManifestError("the swarm's manifest has no schema", "ask its founder for a new swarm")
    settings = with_source(settings)
    cfg = read_settings(config, settings, f"the task {task}")
    own = tuple(folders.mixed_data()) or (
        () if settings.get("source") else (Choice(str(folders.user_data())),)
    )
    changed = tuple(os.stat(one.place).st_mtime_ns for one in own if not one.is_on_hub)
    found = settings | _inspected(inspect, cfg, own, changed, swarm_files.current())
    # No value of these means "choose", so `inspect` cannot know that the user has set them.
    suggested = ("lr_final", *getattr(cfg, "suggested", ()))
    return found | {name: settings[name] for name in suggested if name in settings}


def with_source(settings: Settings) -> Settings:
    """Add the hub data set that the user chose with `--data`, if any."""
    address = folders.hub_data()
    if (mixed := folders.mixed_data()) and all(one.is_on_hub for one in mixed):
        return {"data": SHARED, **settings}
    return {"data": SHARED, **settings, "source": address} if address else settings


@lru_cache(maxsize=8)
def _inspected(inspect: Callable[[Any], Settings], cfg: Any, *_depends_on: object) -> Settings:
    return inspect(cfg)


def known() -> list[str]:
    """Return the names of all built-in and installed tasks without importing them."""
    return sorted({*_built_in(), *installed()})


def check_known(reference: str) -> None:
    """Raise ManifestError for an unknown task name. Import paths are not checked until they are loaded."""
    refuse_attached(reference)
    if ":" not in reference and reference not in _built_in() and reference not in installed():
        hint = suggest(reference, known(), "; or name your own as MODULE:NAME, such as my_net:task")
        raise MissingTaskError(f"there is no task `{reference}` here", hint)


def find(reference: str, manifest_format: int = 2) -> Task:
    """Load a task by name or as `package.module:attribute`, with the defaults of `manifest_format`.

    Raises:
        ManifestError: it does not exist or cannot be imported.
    """
    check_known(reference)
    if is_built_in(reference):
        found = _import(reference, manifest_format)
    else:
        with user_code(f"the task `{reference}` cannot be loaded", "correct that line"):
            found = _import(reference, manifest_format)
    if not isinstance(found, Task):
        raise ManifestError(f"`{reference}` is a {type(found).__name__}, not a task")
    return found


def _import(reference: str, manifest_format: int) -> object:
    try:
        if ":" in reference:
            return pkgutil.resolve_name(reference)
        if not is_built_in(reference):
            return installed()[reference].load()
        module = importlib.import_module(f"p2ptrain.tasks.{reference}")
        if hasattr(module, "__path__"):
            module = importlib.import_module(f"{module.__name__}.task")
        return getattr(module, f"task_of_format_{manifest_format}", module.task)
    except (ImportError, AttributeError, ValueError) as error:
        is_in_module = any(one.name == "<module>" for one in traceback.extract_tb(error.__traceback__))
        if is_in_module and not isinstance(error, ImportError):
            raise
        raise MissingTaskError(
            f"the task `{reference}` cannot be loaded: {error}",
            "install its package, or run this in the folder that contains its module",
        ) from error


def refuse_attached(reference: str) -> None:
    """Raise ManifestError if the name belongs to a swarm of custom loops, which has no task."""
    if reference.startswith(ATTACHED):
        raise ManifestError(
            f"the members of the swarm `{reference.removeprefix(ATTACHED)}` train in their own scripts",
            "join from your script with `p2ptrain.attach(net, invite=…)`; see docs/SCRIPTS.md",
        )


@cache
def _built_in() -> list[str]:
    package = importlib.import_module("p2ptrain.tasks")
    return [module.name for module in pkgutil.iter_modules(package.__path__)]


def is_built_in(reference: str) -> bool:
    return reference in _built_in() and (reference not in built_in() or is_file_task(reference))


def suggest(name: str, names: Collection[str], otherwise: str = "") -> str:
    """Return a hint with the closest of `names`, or else with all of them followed by `otherwise`."""
    near = difflib.get_close_matches(name, names, n=1)
    return f"did you mean `{near[0]}`?" if near else f"choose from: {', '.join(names)}{otherwise}"


class TaskPackage(Struct, frozen=True):
    """The package that provides a task. Code is never sent, so peers must install the same one.

    name: the top-level package or module. version: its distribution's version, if it has one.
    sha256: a digest of its Python files' names and contents, independent of how it was installed.
    """

    name: str
    version: str
    sha256: str


def module_of(reference: str) -> str:
    """Return the name of a task's module, without importing it."""
    entry = None if ":" in reference or is_built_in(reference) else installed().get(reference)
    return (entry.value if entry else reference if ":" in reference else "p2ptrain").partition(":")[0].strip()


def package_of(reference: str) -> TaskPackage:
    """Find the package of a task that has already been loaded."""
    top = module_of(reference).partition(".")[0]
    module = sys.modules.get(top)
    folders = [Path(folder) for folder in getattr(module, "__path__", ())]
    file = getattr(module, "__file__", None)
    files = [(path, path.relative_to(folder)) for folder in folders for path in folder.rglob("*.py")]
    if not folders and file:
        files = [(Path(file), Path(Path(file).name))]
    return TaskPackage(top, _version(top), _digest(files))


def _version(top: str) -> str:
    for distribution in [*importlib.metadata.packages_distributions().get(top, []), top]:
        with contextlib.suppress(importlib.metadata.PackageNotFoundError):
            return importlib.metadata.version(distribution)
    return ""


def _digest(files: list[tuple[Path, Path]]) -> str:
    digest = hashlib.sha256()
    for path, name in sorted(files, key=lambda named: named[1].as_posix()):
        content = hashlib.sha256(path.read_bytes().replace(b"\r\n", b"\n")).hexdigest()
        digest.update(f"{name.as_posix()} {content}\n".encode())
    return digest.hexdigest()


def first_line(error: BaseException) -> str:
    """Return the start of an error's message, or else its type. Driver errors can run to pages."""
    return (str(error).strip().splitlines() or [type(error).__name__])[0][:LINE_CHARS_MAX]


def summarise_error(error: BaseException) -> str:
    """Summarise an error in one line, with its location in the task's code."""
    if isinstance(error, SyntaxError):
        return f"SyntaxError: {error.msg} ({Path(error.filename or '?').name}, line {error.lineno})"
    lines = str(error).strip().splitlines()
    summary = f"{type(error).__name__}: {lines[0]}" if lines else type(error).__name__
    location = _location(error)
    return f"{summary[:LINE_CHARS_MAX]} ({location})" if location else summary[:LINE_CHARS_MAX]


def _location(error: BaseException) -> str:
    """Return the innermost frame outside torch and the trainer, where errors merely surface."""
    skipped = [Path(__file__).parent, *getattr(sys.modules.get("torch"), "__path__", ())]
    for frame in reversed(traceback.extract_tb(error.__traceback__)):
        path = Path(frame.filename)
        if path.is_file() and not any(path.is_relative_to(folder) for folder in skipped):
            return f"{path.name}, line {frame.lineno}"
    return ""


@contextmanager
def user_code(what: str | Callable[[], str], fix: str = CHECK_HINT) -> Iterator[None]:
    """Run a task's code, turning unexpected exceptions into a one-line ManifestError.

    `what` describes the failure; a function is called after the error. `fix` is the hint.
    """
    try:
        yield
    except P2PTrainError:
        raise
    except Exception as error:
        failure = what if isinstance(what, str) else what()
        raise ManifestError(f"{failure}: {summarise_error(error)}", fix) from error
