"""A trained model: evaluating it, sampling from it and exporting it."""

import hashlib
import math
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

import safetensors
import torch
from msgspec import Struct
from msgspec.structs import replace
from safetensors.torch import save_file
from torch import nn

from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.manifest import Settings
from p2ptrain.protocol.types import Seconds
from p2ptrain.trainer import export_formats
from p2ptrain.trainer.data import splits
from p2ptrain.trainer.data.loader import Source
from p2ptrain.trainer.data.splits import Selection
from p2ptrain.trainer.device import choose_all
from p2ptrain.trainer.process.messages import Setup
from p2ptrain.trainer.samples import sample
from p2ptrain.trainer.seeds import Randomness, mix
from p2ptrain.trainer.task import Task, find
from p2ptrain.trainer.task_errors import own_code
from p2ptrain.trainer.training.precision import manner_of
from p2ptrain.trainer.weights import importing
from p2ptrain.trainer.weights.checkpoint import State, fingerprint, peek
from p2ptrain.trainer.weights.evaluate import Evaluator
from p2ptrain.trainer.weights.vector import Vector

CARD_VERSION = 1


class Measured(Struct, frozen=True):
    """Mean loss and accuracy with their standard errors. Accuracy is None if the task has none.

    seconds: evaluation time. is_personal: the test data was matched to the local class frequencies.
    """

    loss: float
    error: float
    accuracy: float | None
    accuracy_error: float | None
    examples: int
    seconds: Seconds
    is_personal: bool = False


class Card(Struct, frozen=True, kw_only=True):
    """The model card of a weights file. Keys are only ever added. None means unknown.

    settings: overrides of the task's defaults. loss, error, accuracy: on the test data.
    is_personal: see `Evaluation`. data_licence: the data's terms, which matter when sharing the weights.
    """

    card: int = CARD_VERSION
    file: str
    sha256: str
    date: str
    p2ptrain: str
    task: str
    task_version: str
    settings: Settings
    parameters: int
    swarm: str | None = None
    strategy: str | None = None
    members: int | None = None
    steps: int | None = None
    samples: int | None = None
    loss: float | None = None
    error: float | None = None
    accuracy: float | None = None
    examples: int | None = None
    is_personal: bool = False
    unmeasured: str = ""
    data_licence: str = ""


@dataclass
class Result:
    """A task's model, with the swarm's initial weights until others are loaded.

    is_personal: the weights are personalised, so they are tested on data like the local training data.
    """

    task: Task
    cfg: Any
    setup: Setup
    device: torch.device
    net: nn.Module
    vector: Vector
    step: int | None = None
    is_personal: bool = False

    @property
    def parameters(self) -> int:
        """The number of trainable parameters."""
        return self.vector.spec.trainable

    def load_file(self, path: Path, notify: importing.Say = lambda _: None) -> None:
        """Load a weights file; see `weights/importing.py`."""
        importing.fit(importing.read(path, notify), self.net)

    def load_checkpoint(self, folder: Path) -> None:
        """Load the latest checkpoint, even during training. Raises WeightsError if there is no usable one."""
        digest = fingerprint(self.task, self.cfg, self.setup.seed, self.vector.spec)
        self.load_state(peek(folder, digest))

    def load_state(self, state: State) -> None:
        self.vector.restore(state.tensors)
        self.step = state.facts.step

    def measure(self, split: Literal["test", "validation"] = "test") -> Measured:
        """Evaluate on a whole split. Raises ConfigError or ManifestError if the data is missing."""
        randomness = Randomness(self.device)
        with randomness.borrowed(), own_code("evaluation fails"):
            examples = self._examples(split)
            started = time.perf_counter()
            exact = manner_of(self.device, self.net, "f32")
            evaluator = Evaluator(self.net, self.task, self.cfg, examples.take(slice(2)), exact)
            randomness.reseed(mix("evaluate", self.setup.seed))
            score = evaluator.score(examples)
        accuracy, error = score.accuracy, score.accuracy_error
        seconds, is_personal = time.perf_counter() - started, self.is_personal and split == "test"
        measured = Measured(score.loss, score.error, accuracy, error, len(examples), seconds, is_personal)
        return replace(measured, accuracy=None, accuracy_error=None) if math.isnan(accuracy) else measured

    def _examples(self, split: str) -> Selection:
        if split == "validation" or self.is_personal:
            own = splits.split(self.task, self.cfg, self.device, self.setup)
            return own.validation if split == "validation" else own.alike
        source = Source(splits.load(self.task, self.cfg, "test"), self.device, self.task.collate)
        return Selection(source, torch.arange(len(source)))

    def sample(self, prompt: str) -> str:
        return sample(self.task, self.cfg, self.net, prompt)

    def export(self, form: str, folder: Path) -> str:
        """Write the model to an empty folder; see `Task.export`."""
        if self.task.export is not None:
            return self.task.export(self.net, self.cfg, form, folder)
        export_formats.check_form(form)
        export_formats.write_weights(self.net.state_dict(), folder)
        return ""

    def save(self, path: Path) -> str:
        """Write the state dict and return the file's SHA-256. Raises ConfigError on failure."""
        tensors = export_formats.cpu_copies(self.net.state_dict())
        part = path.with_name(f"{path.name}.part")
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            part.touch()
            mode = part.stat().st_mode  # follow the umask; safetensors makes files private
            save_file(tensors, part, {"format": "pt", "task": self.task.name, "version": self.task.version})
            with suppress(OSError):  # the file system may not support permissions
                part.chmod(mode)
            with part.open("rb") as file:
                digest = hashlib.file_digest(file, "sha256").hexdigest()
            part.replace(path)
        except (OSError, safetensors.SafetensorError) as error:
            raise ConfigError(f"{path} cannot be written: {error}", "choose another path with -o") from None
        return digest


def write_card(card: Card, path: Path) -> None:
    """Write a model card as JSON. Raises ConfigError on failure."""
    try:
        export_formats.write_json(card, path)
    except OSError as error:
        raise ConfigError(
            f"{path} cannot be written: {error.strerror}", "choose another path with -o"
        ) from None


def build(setup: Setup) -> Result:
    """Build a task's model with the swarm's initial weights. See `Engine` for the errors."""
    task = find(setup.task, setup.format)
    cfg = task.configure(setup.task_config)
    device = choose_all(setup.device)[0]
    randomness = Randomness(device)
    with randomness.borrowed(), own_code("the model cannot be built"):
        randomness.reseed(mix("start", setup.seed))
        net = task.model(cfg).to(device)
    return Result(task, cfg, setup, device, net, Vector(net, with_frozen=setup.format == 1))
