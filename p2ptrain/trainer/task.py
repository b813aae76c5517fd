"""The package that brings a task: what peers must have equal, since code never travels.

What a task is, and how one is found by name. Free of torch until a task is loaded.
"""

import contextlib
import difflib
import hashlib
import importlib
import importlib.metadata
import pkgutil
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass, fields, is_dataclass, replace
from functools import lru_cache
from importlib.metadata import EntryPoint, entry_points
from pathlib import Path
from typing import TYPE_CHECKING, Any

from msgspec import Struct

from p2ptrain.protocol.errors import ManifestError
from p2ptrain.protocol.manifest import ATTACHED, Settings, read_settings
from p2ptrain.trainer import swarm_files
from p2ptrain.trainer.data import folders

if TYPE_CHECKING:
    from torch import Tensor, nn
    from torch.optim import Optimizer
    from torch.utils.data import Dataset

    Loss = Tensor | tuple[Tensor, dict[str, Tensor]]

ENTRY_POINTS = "p2ptrain.tasks"


OF_FILES = ("text", "pictures", "table")
"""Built-in tasks that train on the owner's files. An installed task of such a name goes first."""


@dataclass(frozen=True)
class Task:
    """A model, its data and its loss.

    Randomness in any of these comes from torch's global generator: it is seeded for each step, so
    that a run can be repeated and resumed exactly.

    Attributes:
        name: what manifests call it.
        version: peers with another version do not train together.
        model: `model(cfg)` builds the net. Parameters and persistent float buffers are float32.
        data: `data(cfg, split)` with split "train" or "test" gives a map-style dataset. The train
            data must be the same on every peer: each takes a part of it, and holds some of that out. What a
            dataset may have besides, for speed and for uneven parts: `Examples` in `trainer/data/loader.py`.
        loss: `loss(net, batch)` gives a loss, or (loss, metrics). The loss is one number for the
            batch, or better one an example: then its standard error is exact. The metric
            "accuracy", of either form too, is shown to people.
        config: a frozen dataclass of bool, int, float and str; its values travel in the manifest.
            Known to the trainer: the settings of `trainer/recipe.py`, which it may inherit.
        optimizer: `optimizer(net, cfg)`; by default the one that the config names, with its `lr`,
            `momentum` and `weight_decay`; else SGD with momentum.
        evaluate: like `loss`, used in its place where weights are only measured.
        sample: `sample(net, cfg, prompt)` shows people what the net can do.
        collate: makes a batch from a list of examples; by default torch's `default_collate`.
        features: `features(cfg)` returns how many columns each feature has, in the last dimension of what
            enters the net: peers that divide a table by columns hold whole features. By default each column
            is one.
        prepare: `prepare(cfg, batch, training)` makes of a batch on the device what `loss` takes: bytes
            to numbers, and in training chance changes of pictures or smooth labels.
        validation: `validation(cfg)` gives the held-out examples; then all train data are trained on.
        inspect: `inspect(cfg)` looks at the owner's files once, when a swarm is made, and returns settings
            for its manifest. Among them is `schema`, a reference as in `trainer/swarm_files.py`.
        compare: `compare(cfg)` raises if a member's files do not fit those settings.
        export: `export(net, cfg, form, folder)` writes the net for another library, see `trainer/export_formats.py`;
            it returns Markdown for the model card.
    """

    name: str
    version: str
    model: "Callable[[Any], nn.Module]"
    data: "Callable[[Any, str], Dataset[Any]]"
    loss: "Callable[[nn.Module, Any], Loss]"
    config: type
    optimizer: "Callable[[nn.Module, Any], Optimizer] | None" = None
    evaluate: "Callable[[nn.Module, Any], Loss] | None" = None
    sample: "Callable[[nn.Module, Any, str], Any] | None" = None
    collate: Callable[[list[Any]], Any] | None = None
    features: "Callable[[Any], Sequence[int]] | None" = None
    prepare: Callable[[Any, Any, bool], Any] | None = None
    validation: "Callable[[Any], Dataset[Any]] | None" = None
    inspect: Callable[[Any], Settings] | None = None
    compare: Callable[[Any], object] | None = None
    export: "Callable[[nn.Module, Any, str, Path], str] | None" = None

    def completed(self, settings: Settings) -> Settings:
        """Return the settings with what `inspect` finds, unless they have it."""
        if self.inspect is None or settings.get("schema"):
            return settings
        if swarm_files.ask_daemon is not None:  # a member downloads nothing that it was not shown
            raise ManifestError("the swarm's manifest has no schema", "ask its founder for a new swarm")
        cfg, own = read_settings(self.config, settings, f"the task {self.name}"), folders.own()
        return settings | _inspected(self.inspect, cfg, own, own.stat().st_mtime_ns, swarm_files.current())

    def prepared(self, cfg: Any, batch: Any, training: bool) -> Any:
        """Return what `loss` and `evaluate` take."""
        return batch if self.prepare is None else self.prepare(cfg, batch, training)

    def configure(self, settings: Settings) -> Any:
        """Build the config from a manifest's differences.

        The task's learning rate is for the task's optimizer: another one that is named without a rate
        has the one that suits it.

        Raises:
            ManifestError: an unknown setting or one of the wrong type.
        """
        settings = self.completed(settings)
        cfg = read_settings(self.config, settings, f"the task {self.name}")
        usual = {field.name: field.default for field in fields(cfg)} if is_dataclass(cfg) else {}
        is_other = settings.get("optimizer", usual.get("optimizer")) != usual.get("optimizer")
        if is_other and self.optimizer is None and "lr" in usual and "lr" not in settings:
            cfg = replace(cfg, lr=0.0)
        if type(cfg).__hash__ is None:
            raise ManifestError(
                f"the config of the task {self.name} can change", "declare it with @dataclass(frozen=True)"
            )
        return cfg


@lru_cache(maxsize=8)
def _inspected(inspect: Callable[[Any], Settings], cfg: Any, *_depends_on: object) -> Settings:
    return inspect(cfg)


def known() -> list[str]:
    """Return the names of the tasks that are here, built in or installed, without importing them."""
    return sorted({*_built_in(), *_installed()})


def is_of_files(reference: str) -> bool:
    """Say whether a name means one of `OF_FILES`."""
    return reference in OF_FILES and reference not in _installed()


def check_known(reference: str) -> None:
    """Demand that a task of this name is here; a reference is believed until it is loaded.

    Raises:
        ManifestError: there is none.
    """
    refuse_attached(reference)
    if ":" not in reference and reference not in known():
        raise ManifestError(f"there is no task `{reference}` here", _suggest(reference))


def find(reference: str, manifest_format: int = 2) -> Task:
    """Return a task by its name, or by `package.module:attribute`; with the defaults of that format.

    Raises:
        ManifestError: there is no such task here, or it cannot be imported.
    """
    refuse_attached(reference)
    try:
        if ":" in reference:
            found = pkgutil.resolve_name(reference)
        elif reference in _built_in() and (reference not in OF_FILES or is_of_files(reference)):
            module = importlib.import_module(f"p2ptrain.tasks.{reference}")
            found = getattr(module, f"task_of_format_{manifest_format}", module.task)
        elif (entry := _installed().get(reference)) is not None:
            found = entry.load()
        else:
            raise ManifestError(f"there is no task `{reference}` here", _suggest(reference))
    except (ImportError, AttributeError, ValueError) as error:
        raise ManifestError(
            f"the task `{reference}` cannot be loaded: {error}",
            "install the package that brings it, or run this where its module lies",
        ) from error
    if not isinstance(found, Task):
        raise ManifestError(f"`{reference}` is a {type(found).__name__}, not a task")
    return found


def refuse_attached(reference: str) -> None:
    """Demand a task: some swarms have none, see docs/OWN.md.

    Raises:
        ManifestError: it is the name of such a swarm.
    """
    if reference.startswith(ATTACHED):
        raise ManifestError(
            f"the members of the swarm `{reference.removeprefix(ATTACHED)}` train in scripts of their own",
            "take part from yours: `p2ptrain.attach(net, invite=…)`, see docs/OWN.md",
        )


def _built_in() -> list[str]:
    package = importlib.import_module("p2ptrain.tasks")
    return [module.name for module in pkgutil.iter_modules(package.__path__) if not module.ispkg]


def _installed() -> dict[str, EntryPoint]:
    return {entry.name: entry for entry in entry_points(group=ENTRY_POINTS)}


def _suggest(reference: str) -> str:
    near = difflib.get_close_matches(reference, known(), n=1)
    if near:
        return f"did you mean `{near[0]}`?"
    return f"known are: {', '.join(known())}; others come with a package that you install"


class Package(Struct, frozen=True):
    """Whence a task comes.

    name: of the top package or module. version: of the distribution that installed it; empty: none did.
    sha256: over the names and contents of its Python files: equal for equal code, however it was installed.
    """

    name: str
    version: str
    sha256: str


def package_of(reference: str) -> Package:
    """Find the package that a task is in; it must have been loaded."""
    entry = next((entry for entry in entry_points(group=ENTRY_POINTS) if entry.name == reference), None)
    name = reference if ":" in reference else entry.value if entry else "p2ptrain"
    top = name.partition(":")[0].partition(".")[0]
    module = sys.modules.get(top)
    folders = [Path(folder) for folder in getattr(module, "__path__", ())]
    file = getattr(module, "__file__", None)
    files = [(path, path.relative_to(folder)) for folder in folders for path in folder.rglob("*.py")]
    if not folders and file:
        files = [(Path(file), Path(Path(file).name))]
    return Package(top, _version(top), _digest(files))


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
