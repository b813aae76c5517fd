"""A trained model, its evaluation and its card."""

import dataclasses
import math
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

import torch
from msgspec import Struct
from msgspec.structs import replace
from safetensors.torch import save_file
from torch import nn

from p2ptrain.protocol.errors import ManifestError, P2PTrainError, WeightsError
from p2ptrain.protocol.manifest import Settings
from p2ptrain.trainer import last_test, outline, score_file, scoring, source_files
from p2ptrain.trainer.activity import doing
from p2ptrain.trainer.data import loader
from p2ptrain.trainer.data.loader import BatchLoader, Selection
from p2ptrain.trainer.device import choose_all, release_gpu_memory
from p2ptrain.trainer.diloco.fragments import Fragments
from p2ptrain.trainer.diloco.rule import Values
from p2ptrain.trainer.evaluation import Evaluation, evaluation_of
from p2ptrain.trainer.experiment import with_start
from p2ptrain.trainer.export_files import (
    WITHOUT_FROZEN,
    check_form,
    metadata_of,
    note_on,
    storable,
    write_weights,
)
from p2ptrain.trainer.head import StoredSummaries
from p2ptrain.trainer.outline import StoredNet
from p2ptrain.trainer.process.hardware import torch_names
from p2ptrain.trainer.process.messages import Setup
from p2ptrain.trainer.room import room_for
from p2ptrain.trainer.sampling import sample
from p2ptrain.trainer.seeds import Randomness, derive_seed
from p2ptrain.trainer.task import Task, find, user_code
from p2ptrain.trainer.training.memory import is_out_of_memory, limit_gpu_memory
from p2ptrain.trainer.training.precision import compute_mode
from p2ptrain.trainer.training.trainer import vector_of
from p2ptrain.trainer.weights import importing, plain
from p2ptrain.trainer.weights.checkpoint import fingerprint, peek
from p2ptrain.trainer.weights.evaluate import Evaluator, Score, evaluating
from p2ptrain.trainer.weights.extras import CHECKSUM
from p2ptrain.trainer.weights.plain import Plain
from p2ptrain.trainer.weights.vector import EXTRA, Vector

CARD_VERSION = 1

_BRIEF_FLOPS = 5e12
_BRIEF_EXAMPLES_MIN = 8
"""A brief evaluation takes a desktop's CPU about half a minute. All test data of `350m` is 40 times that."""


class ModelCard(Struct, frozen=True, kw_only=True):
    """The model card of a weights file. Keys are only ever added. None means unknown.

    settings: overrides of the task's defaults. loss, error, accuracy: on the data in `measured_on`.
    is_personal, caveats, answers, metrics: see `Evaluation`.
    data_licence: the data's terms, which matter when sharing the weights.
    weights: whether they are a swarm's last or its best, in words.
    measured_on: such as `test data`; empty without a score.
    members: the computers that have trained.
    origin: tells this swarm's exports from those of another with the same name.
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
    bits_per_byte: float | None = None
    weights: str = ""
    caveats: tuple[str, ...] = ()
    answers: float | None = None
    metrics: dict[str, float] = {}
    origin: str = ""
    measured_on: str = ""


@dataclass
class TrainedModel:
    """A task's model, with the swarm's initial weights until others are loaded.

    is_personal: the weights are personalised, so they are tested on data like the local training data.
    summaries: those from which a swarm's head was solved, if it was.
    """

    task: Task
    cfg: Any
    setup: Setup
    device: torch.device
    net: nn.Module
    vector: Vector
    step: int | None = None
    is_personal: bool = False
    summaries: StoredSummaries | None = None
    memory = b""

    @property
    def parameters(self) -> int:
        """The number of trainable parameters."""
        return self.vector.spec.trainable

    @property
    def fingerprint(self) -> str:
        """That of the checkpoints which fit."""
        if isinstance(self.net, StoredNet):
            return self.net.outline.fingerprint
        return fingerprint(self.task, self.cfg, self.setup.seed, self.vector.spec)

    @property
    def note(self) -> str:
        """What somebody who loads its export must know; usually nothing."""
        if isinstance(self.net, StoredNet) and self.net.lacking:
            return WITHOUT_FROZEN
        return note_on(self.net.state_dict())

    def weights_hash(self) -> str:
        """Return the hash that the scores of the loaded weights carry."""
        return last_test.hash_of(self.vector)

    def as_start(self) -> Plain:
        """Return the `state_dict` for the next experiment. A large frozen base has only its checksums."""
        first, changed = self.vector.extras.first, plain.by_name(self.vector.extras.changed())
        sums = {key: one for key, one in first.items() if key.endswith(CHECKSUM)}
        sums = {key: one for key, one in sums.items() if plain.name_of(key) not in changed}
        state = self.net.state_dict()
        return sums | storable({name: one for name, one in state.items() if name + CHECKSUM not in sums})

    def load_file(self, path: Path, notify: importing.Notify = lambda _: None) -> None:
        """Load a weights file; see `weights/importing.py`."""
        importing.load_into(importing.read(path, notify), self.net)

    def load_checkpoint(self, folder: Path) -> None:
        """Load the latest checkpoint, even during training. Raises WeightsError if there is no usable one."""
        state = peek(folder, self.fingerprint, ("weights", EXTRA))
        self.vector.restore(state.tensors)
        self.step = state.facts.step
        self.memory = state.facts.memory

    def load_fragments(self, count: int, parts: Iterable[Values]) -> None:
        """Load shared weights of `diloco`, which have no buffers. Raises WeightsError if they do not fit."""
        fragments = Fragments(self.parameters, count)
        for at, values in enumerate(parts):
            if len(values) != fragments.size(at):
                raise WeightsError("that is not a snapshot of this model")
            fragments.write(self.vector.flat, at, torch.from_numpy(values.copy()).to(self.device), adds=False)
        self.memory = b""

    def measure(self, split: Literal["test", "validation"] = "test", *, is_brief: bool = False) -> Evaluation:
        """Evaluate on a split. Raises ConfigError or ManifestError if the data is missing.

        With `is_brief`, a large language model on the CPU gets only the first examples.
        """
        predicted = scoring.predicted_by(self.cfg)
        if predicted is None or self.setup.columns or (is_brief and not predicted.inputs):
            return self.score(split, is_brief=is_brief)[1]
        listener = scoring.Listener(self.task, predicted)
        measured = self.score(split, task=listener.task)[1]
        if not math.isfinite(measured.loss):
            return measured
        with Randomness(self.device).borrowed(), user_code("evaluation fails"):
            examples = self._examples(split)
            answers = listener.answers(len(examples))
            card = scoring.scored(self.net, self.task, self.cfg, examples, measured.loss, answers)[0]
        return measured.with_card(card)

    def _brief_count(self) -> int:
        """Return the examples of a brief evaluation, or 0 for all."""
        if self.device.type != "cpu" or self.setup.task != "text":
            return 0
        tokens = self.cfg.example_tokens or self.cfg.context
        flops = 2 * tokens * sum(one.numel() for one in self.net.parameters())
        return max(_BRIEF_EXAMPLES_MIN, int(_BRIEF_FLOPS / flops))

    def score(
        self, split: str, *, is_brief: bool = False, task: Task | None = None
    ) -> tuple[Score, Evaluation]:
        randomness = Randomness(self.device)
        with randomness.borrowed(), user_code("evaluation fails"):
            examples = self._examples(split).first(self._brief_count() if is_brief else 0)
            started = time.perf_counter()
            exact = compute_mode(self.device, self.net, "f32")
            evaluator = Evaluator(self.net, task or self.task, self.cfg, examples.take(slice(2)), exact)
            randomness.reseed(derive_seed("evaluate", self.setup.seed))
            score = evaluator.score(examples)
            token_bytes = evaluator.token_bytes(examples)
        measured = evaluation_of(score, examples, self.cfg, token_bytes)
        is_personal = self.is_personal and split == "test"
        return score, replace(measured, seconds=time.perf_counter() - started, is_personal=is_personal)

    def tested(self) -> Evaluation:
        """Return the trainer's test of these weights on the present data, or else a brief one."""
        folder = Path(self.setup.checkpoint_folder)
        stored = last_test.read(folder) if self.setup.checkpoint_folder and self.cfg is not None else None
        if stored is not None and stored.found.is_personal == self.is_personal:
            with Randomness(self.device).borrowed(), user_code("evaluation fails"):
                data = last_test.data_key(self.task, self.cfg, self.setup)
            if stored.is_of(data, self.fingerprint, self.net, self.vector):
                if not ((predicted := scoring.predicted_by(self.cfg)) and predicted.inputs):
                    return stored.found
                if card := score_file.card_of(folder, self.weights_hash()):
                    return stored.found.with_card(card)
        return self.measure(is_brief=True)

    def _examples(self, split: str) -> Selection:
        if split == "validation" or self.is_personal:
            own = loader.split(self.task, self.cfg, self.device, self.setup)
            return own.validation if split == "validation" else own.alike
        source = BatchLoader(loader.load(self.task, self.cfg, "test"), self.device, self.task.collate)
        return Selection(source, torch.arange(len(source)))

    def sample(self, prompt: str) -> str:
        return sample(self.task, self.cfg, self.net, prompt)

    def predict(self, source: Path) -> Iterator[Sequence[Any]]:
        """Yield the predictions for a file or a folder. See `Task.predict`."""
        assert self.task.predict is not None
        with evaluating(self.net), user_code("`predict` fails"):
            yield from self.task.predict(self.net, self.cfg, source)

    def export(self, form: str, folder: Path) -> str:
        """Write the model to an empty folder; see `Task.export`."""
        if self.task.export is not None:
            return self.task.export(self.net, self.cfg, form, folder)
        check_form(form)
        write_weights(self.net.state_dict(), folder)
        return self.note

    def save(self, path: Path) -> None:
        """Write the state dict to a new file. Raises OSError or SafetensorError."""
        facts = metadata_of(getattr(self.cfg, "named_edition", 0))
        facts |= {"task": self.task.name, "version": self.task.version}
        save_file(storable(self.net.state_dict()), path, facts)


def build(setup: Setup) -> TrainedModel:
    """Build a task's model with the swarm's initial weights. See `Engine` for the errors.

    With the device `auto`, it is on the CPU if the GPU has no room for it.
    """
    task = with_start(find(setup.task, setup.format), setup)
    if setup.pins_version:  # the weights are of that version, whatever the file says by now
        task = dataclasses.replace(task, version=setup.task_version)
    cfg = task.configure(setup.task_config)
    device = choose_all(setup.device)[0]
    if device.type == "cpu" or torch_names(setup.device) != "auto":
        return _build_on(device, task, cfg, setup)
    try:
        limit_gpu_memory(
            device, setup.gpu_memory
        )  # or Windows would page, and slow down whoever uses the GPU
        return _build_on(device, task, cfg, setup)
    except (RuntimeError, P2PTrainError) as error:
        if not is_out_of_memory(error):
            raise
    release_gpu_memory()
    return _build_on(torch.device("cpu"), task, cfg, setup)


def build_as_trained(setup: Setup) -> TrainedModel:
    """Like `build`. If an own task has changed since the run, the model has its weights, but cannot run."""
    stored = outline.read(Path(setup.checkpoint_folder))
    if stored is None:
        return build(setup)
    if not (setup.experiment and source_files.differing(setup.experiment)):
        with suppress(ManifestError):
            if (model := build(setup)).fingerprint == stored.outline.fingerprint:
                return model
    if stored.lacking:
        with suppress(P2PTrainError):
            stored.take_frozen(drawn_by(find(setup.task, setup.format), setup.task_config, setup.seed))

    def refuse(*_: Any) -> Any:
        raise ManifestError("the task has changed since this run", "bring its code back")

    task = Task(stored.outline.task, setup.task_version, refuse, refuse, refuse, object)
    return TrainedModel(task, None, setup, torch.device("cpu"), stored, stored.vector)


def drawn_by(task: Task, settings: Settings, seed: int) -> nn.Module:
    """Return the model with which a swarm of this seed begins, on the CPU."""
    randomness = Randomness(torch.device("cpu"))
    with randomness.borrowed(), user_code("the model cannot be built"):
        cfg = task.configure(settings)
        randomness.reseed(derive_seed("start", seed))
        return task.model(cfg)


def _build_on(device: torch.device, task: Task, cfg: Any, setup: Setup) -> TrainedModel:
    randomness = Randomness(device)
    with randomness.borrowed(), user_code("the model cannot be built"):
        randomness.reseed(derive_seed("start", setup.seed))
        with doing("building the model"), room_for(device, replace(setup, precision="auto")):
            net = task.model(cfg).to(device)
    return TrainedModel(task, cfg, setup, device, net, vector_of(net, setup))
