"""What training led to: a net with its weights, measured, shown, and written as files for others."""

import hashlib
import math
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

import msgspec
import safetensors
import torch
from msgspec import Struct
from msgspec.structs import replace
from safetensors.torch import save_file
from torch import Tensor, nn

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
    """loss: mean over the examples. accuracy: None where the task has none. Each with its standard error.

    seconds: of the measurement alone. is_personal: on test data like those that this computer trained on.
    """

    loss: float
    error: float
    accuracy: float | None
    accuracy_error: float | None
    examples: int
    seconds: Seconds
    is_personal: bool = False


class Card(Struct, frozen=True, kw_only=True):
    """What must be known of a file of weights. Keys are only ever added. None: not known.

    settings: differences from the task's defaults. loss, error, accuracy: on test data.
    is_personal: as in `Measured`. data_licence: terms of the data, for whoever passes the weights on.
    sha256: of the file.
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
    """A net of a task. Its weights are those of the common start until others are loaded.

    is_personal: they are for data like those that this computer trained on, and are tested on such.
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
        """How many numbers training changes."""
        return self.vector.spec.trainable

    def load_file(self, path: Path, say: importing.Say = lambda _: None) -> None:
        """Take weights from a file, our own or another's; see `foreign`."""
        importing.fit(importing.read(path, say), self.net)

    def load_checkpoint(self, folder: Path) -> None:
        """Take the weights that a trainer saved last; it may be at work.

        Raises:
            WeightsError: there are none, or none of this task.
        """
        same = fingerprint(self.task, self.cfg, self.setup.seed, self.vector.spec)
        self.load_state(peek(folder, same))

    def load_state(self, state: State) -> None:
        """Take the weights of a checkpoint."""
        self.vector.restore(state.tensors)
        self.step = state.facts.step

    def measure(self, split: Literal["test", "validation"] = "test") -> Measured:
        """Measure on all examples of a split.

        Raises:
            ConfigError, ManifestError: the data is not here.
        """
        randomness = Randomness(self.device)
        with randomness.borrowed(), own_code("measuring fails"):
            examples = self._examples(split)
            began = time.perf_counter()
            exact = manner_of(self.device, self.net, "f32")
            evaluator = Evaluator(self.net, self.task, self.cfg, examples.take(slice(2)), exact)
            randomness.reseed(mix("evaluate", self.setup.seed))
            score = evaluator.score(examples)
        accuracy, error = score.accuracy, score.accuracy_error
        seconds, is_personal = time.perf_counter() - began, self.is_personal and split == "test"
        measured = Measured(score.loss, score.error, accuracy, error, len(examples), seconds, is_personal)
        return replace(measured, accuracy=None, accuracy_error=None) if math.isnan(accuracy) else measured

    def _examples(self, split: str) -> Selection:
        if split == "validation" or self.is_personal:
            own = splits.split(self.task, self.cfg, self.device, self.setup)
            return own.validation if split == "validation" else own.alike
        source = Source(splits.load(self.task, self.cfg, "test"), self.device, self.task.collate)
        return Selection(source, torch.arange(len(source)))

    def sample(self, prompt: str) -> str:
        """Return what the task shows of the net, see `showing.sample`."""
        return sample(self.task, self.cfg, self.net, prompt)

    def export(self, form: str, folder: Path) -> str:
        """Write the net into an empty folder, see `Task.export`."""
        if self.task.export is not None:
            return self.task.export(self.net, self.cfg, form, folder)
        export_formats.check_form(form)
        export_formats.write_weights(self.net.state_dict(), folder)
        return ""

    def save(self, path: Path) -> str:
        """Write the weights under the net's own names; return the file's SHA-256.

        Raises:
            ConfigError: the file cannot be written.
        """
        state = self.net.state_dict()
        tensors = {
            name: value.cpu().clone(memory_format=torch.contiguous_format)
            for name, value in state.items()
            if isinstance(value, Tensor)
        }
        part = path.with_name(f"{path.name}.part")
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            part.touch()
            mode = part.stat().st_mode  # as the umask has it; safetensors writes for the owner alone
            save_file(tensors, part, {"format": "pt", "task": self.task.name, "version": self.task.version})
            with suppress(OSError):  # a disk without permissions
                part.chmod(mode)
            with part.open("rb") as file:
                digest = hashlib.file_digest(file, "sha256").hexdigest()
            part.replace(path)
        except (OSError, safetensors.SafetensorError) as error:
            raise ConfigError(f"{path} cannot be written: {error}", "choose another place with -o") from None
        return digest


def write_card(card: Card, path: Path) -> None:
    """Write it as JSON.

    Raises:
        ConfigError: the file cannot be written.
    """
    try:
        path.write_bytes(msgspec.json.format(msgspec.json.encode(card), indent=2) + b"\n")
    except OSError as error:
        raise ConfigError(
            f"{path} cannot be written: {error.strerror}", "choose another place with -o"
        ) from None


def build(setup: Setup) -> Result:
    """Build the net of a setup's task at its common start.

    Raises:
        ManifestError: the task is not here, or cannot be built with these settings.
        ConfigError: the device is not here.
    """
    task = find(setup.task, setup.format)
    cfg = task.configure(setup.task_config)
    device = choose_all(setup.device)[0]
    randomness = Randomness(device)
    with randomness.borrowed(), own_code("the model cannot be built"):
        randomness.reseed(mix("start", setup.seed))
        net = task.model(cfg).to(device)
    return Result(task, cfg, setup, device, net, Vector(net, with_frozen=setup.format == 1))
