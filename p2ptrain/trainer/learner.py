"""Assembles what an engine drives: a trainer, an evaluator and their data."""

import hashlib
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import cache, partial
from pathlib import Path
from typing import Any, Protocol

import torch
from msgspec.structs import replace
from torch import Tensor

from p2ptrain.protocol.inputs import Layer
from p2ptrain.trainer import data_record, device, experiment, last_test, outline, token_bytes
from p2ptrain.trainer.activity import doing
from p2ptrain.trainer.data import folders
from p2ptrain.trainer.data.loader import Selection, Splits, load, split, summary
from p2ptrain.trainer.data_record import DataRecord
from p2ptrain.trainer.evaluation import evaluation_of
from p2ptrain.trainer.file_tasks import is_file_task
from p2ptrain.trainer.head import Head
from p2ptrain.trainer.interruption import interruptible
from p2ptrain.trainer.process.messages import SampleReply, Setup
from p2ptrain.trainer.result_scorer import ResultScorer
from p2ptrain.trainer.sampling import gallery_reply, sample
from p2ptrain.trainer.scoring import predicted_by
from p2ptrain.trainer.seeds import Randomness
from p2ptrain.trainer.sentences import whole_sentence
from p2ptrain.trainer.task import user_code
from p2ptrain.trainer.training.data_parallel import HelperProcesses
from p2ptrain.trainer.training.memory import limit_gpu_memory
from p2ptrain.trainer.training.optimizer import Number, TrainingState
from p2ptrain.trainer.training.step_rules import Guidance
from p2ptrain.trainer.training.trainer import Trainer
from p2ptrain.trainer.vertical import VerticalTask
from p2ptrain.trainer.weights import packing
from p2ptrain.trainer.weights.checkpoint import fingerprint
from p2ptrain.trainer.weights.evaluate import Evaluator, Score
from p2ptrain.trainer.weights.vector import Vector

IDENTIFYING_EXAMPLES = 16


class TrainerLike(Protocol):
    """Implemented by `Trainer`, and by `UserLoopTrainer` for custom loops."""

    step: int
    lr_scale: float

    @property
    def vector(self) -> Vector: ...

    @property
    def samples(self) -> int: ...

    @property
    def epoch_steps(self) -> int: ...

    @property
    def layers(self) -> tuple[Layer, ...]: ...

    def guide(self, guidance: Guidance | None) -> None: ...

    def take_step(self) -> Tensor: ...

    def restart(self, seed: int) -> None: ...

    def draw(self, seed: int) -> Tensor: ...

    def reset_optimizer(self) -> None: ...

    def state(self) -> TrainingState: ...

    def restore(self, tensors: Mapping[str, Tensor], numbers: dict[str, Number]) -> None: ...


class EvaluatorLike(Protocol):
    """Evaluates the model's current weights; see `Evaluator`."""

    def score(self, examples: Selection) -> Score: ...


@dataclass(frozen=True)
class LearnerParts:
    """The components that an engine drives.

    fingerprint: a checkpoint is resumed only if it has the same one.
    show: returns the step count and the model's output for a prompt.
    notices: messages for the user. More may be added during training.
    columns: set in vertical training.
    home: the device for stored weights. None means the GPU if it has room.
    data: returns the `summary` that members compare; empty if their data is meant to differ.
    gallery: returns images with predictions, or None if the task has none.
    own_data: see `TrainerReady`.
    sentence: like `show`, but keeps only the first whole sentence. None unless the task has a `text`.
    head: see `Task.head`.
    scorer: set if a daemon trains a model that has a scorecard.
    """

    device: torch.device
    randomness: Randomness
    splits: Splits
    trainer: TrainerLike
    evaluator: EvaluatorLike
    fingerprint: str
    show: Callable[[str], tuple[int, str]]
    notices: list[str] = field(default_factory=list)
    columns: VerticalTask | None = None
    home: torch.device | None = None
    data: Callable[[], str] = str
    gallery: Callable[[], SampleReply | None] = lambda: None
    sentence: Callable[[str], tuple[int, str]] | None = None
    own_data: str = ""
    head: Head | None = None
    scorer: ResultScorer | None = None


@dataclass
class _NotingEvaluator:
    """Also leaves beside the checkpoint how long a split's tokens are, and what a whole test has found.

    Test data may arrive only when it is first evaluated.

    data_key, fingerprint: see `last_test.py`.
    """

    inner: Evaluator
    trainer: Trainer
    cfg: Any
    splits: Splits
    folder: Path
    data_key: Callable[[], str]
    fingerprint: str
    _token_bytes: dict[str, float] = field(default_factory=dict)

    def score(self, examples: Selection) -> Score:
        for name, whole in (("validation", self.splits.validation), ("test", self.splits.test)):
            if examples.source is whole.source and name not in self._token_bytes:
                self._token_bytes[name] = self.inner.token_bytes(whole)
                if self._token_bytes[name]:
                    token_bytes.write(self.folder, name, self._token_bytes[name])
        score = self.inner.score(examples)
        if examples in (self.splits.test, self.splits.alike) and self.data_key():
            found = evaluation_of(score, examples, self.cfg, self.inner.token_bytes(examples))
            found = replace(found, is_personal=examples is not self.splits.test)
            weights = last_test.weights_key(self.fingerprint, self.trainer.net, self.trainer.vector)
            last_test.write(self.folder, last_test.LastTest(self.data_key(), weights, found))
        return score


def parts_of_task(setup: Setup, kind: type[Trainer] = Trainer) -> LearnerParts:
    """Build the task's model and load its data. See `Engine` for the errors."""
    task = experiment.signed_task(setup)
    cfg = task.configure(setup.task_config)
    devices = device.choose_all(setup.device)
    primary = devices[0]
    if primary.type == "cuda":
        torch.cuda.set_device(primary)  # streams and graphs use the current device
    device.fit_threads(setup.threads)
    limit_gpu_memory(primary, setup.gpu_memory)
    randomness, notices = Randomness(primary), list[str]()
    notices += filter(None, [device.unused_gpu(setup.device, primary)])
    helpers = HelperProcesses(setup, devices, notices.append) if len(devices) > 1 else None
    with randomness.borrowed():
        columns = VerticalTask(task, cfg, primary, setup) if setup.columns else None
        task = task if columns is None else columns.task
        with doing("reading the data"):
            experiment.check_data(task, cfg, setup)
            data_key = cache(partial(last_test.data_key, task, cfg, setup))
            if setup.checkpoint_folder and is_file_task(setup.task):
                data_key()  # before the files are read, so that a change in between is noticed
            splits = split(task, cfg, primary, setup, notices.append) if columns is None else columns.splits
        trainer = kind(task, cfg, setup, primary, randomness, splits.training, notices.append)
        with doing("trying the model on two examples"), trainer.whole_model():
            probe = splits.validation.take(slice(2))
            evaluator = Evaluator(trainer.net, task, cfg, probe, trainer.compute_mode, trainer.evaluated_max)
            if setup.experiment and setup.experiment.best_by:
                experiment.check_best_by(
                    setup.experiment.best_by, evaluator.score(splits.validation.first(2))
                )
        if task.supply is not None and getattr(cfg, "rehearse", False):
            with interruptible():
                task.supply(trainer.net, cfg, load(task, cfg, "train"))
        if columns is not None:
            columns.bind(trainer.net)
        has_own_files = task.inspect is not None and getattr(cfg, "data", "") == "own"
        own_data = _identify(splits) if has_own_files else ""
        if setup.checkpoint_folder and task.inspect is not None:
            path = str(folders.user_data()) if has_own_files else ""
            data_record.write(Path(setup.checkpoint_folder), DataRecord(path, splits.test.source.caveats))
        if head := task.head(cfg) if task.head else None:  # members see this one, so it has a private seed
            own_data = hashlib.sha256(f"{setup.peer_seed} {own_data} {head.stamp()}".encode()).hexdigest()[
                :16
            ]
    if splits.training.balance is not None:
        notices.append(f"class balance of the local data: {splits.training.balance:.2f} (1 matches all data)")
    if helpers is not None:
        trainer.group = helpers.connect()
    digest = fingerprint(task, cfg, setup.seed, trainer.vector.spec)
    if setup.checkpoint_folder and trainer.vector.is_foreign:
        outline.write(Path(setup.checkpoint_folder), task.name, trainer.net, trainer.vector, digest)

    def show(prompt: str) -> tuple[int, str]:
        with randomness.borrowed(), trainer.whole_model():
            return trainer.step, sample(task, cfg, trainer.net, prompt)

    def gallery() -> SampleReply | None:
        with randomness.borrowed(), trainer.whole_model():
            return gallery_reply(task, cfg, trainer.net, trainer.step)

    def text() -> str:
        with randomness.borrowed(), user_code("`text` fails"), interruptible():
            return task.text(cfg) if task.text else ""

    def sentence(prompt: str) -> tuple[int, str]:
        return trainer.step, whole_sentence(show(prompt)[1], text)

    def data() -> str:
        if setup.columns or task.inspect is not None:  # such a task does its own comparison
            return ""
        fixed = trainer.vector.frozen.values()
        with randomness.borrowed():
            return summary(load(task, cfg, "train"), packing.reference(fixed)[5:13] if fixed else "")

    has_card = predicted_by(cfg) or getattr(cfg, "has_short_answers", False)
    is_scored = setup.checkpoint_folder and has_card and not (setup.columns or setup.split)
    return LearnerParts(
        primary,
        randomness,
        splits,
        trainer,
        _NotingEvaluator(evaluator, trainer, cfg, splits, Path(setup.checkpoint_folder), data_key, digest)
        if setup.checkpoint_folder
        else evaluator,
        digest,
        show,
        notices,
        columns,
        data=data,
        gallery=gallery,
        sentence=sentence if task.text else None,
        own_data=own_data,
        scorer=ResultScorer(task, cfg, setup, trainer, splits) if is_scored else None,
        head=head,
    )


def _identify(splits: Splits) -> str:
    """Return a digest that changes when examples are added, or when the first held-out ones differ."""
    digest = hashlib.sha256(repr((len(splits.training), len(splits.validation))).encode())
    batch = splits.validation.take(slice(IDENTIFYING_EXAMPLES))
    for tensor in batch if isinstance(batch, tuple | list) else [batch]:
        if isinstance(tensor, Tensor):
            digest.update(tensor.cpu().contiguous().view(-1).view(torch.uint8).numpy().tobytes())
    return digest.hexdigest()[:16]
