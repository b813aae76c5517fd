"""Adapts a custom training loop's model, optimiser and validation data to the engine."""

import copy
import hashlib
import inspect
import logging
import math
from collections.abc import Callable, Mapping
from functools import partial
from types import SimpleNamespace
from typing import Any, NamedTuple

import msgspec
import torch
from torch import Tensor, nn, optim
from torch.nn.functional import cross_entropy
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import StackDataset, TensorDataset

from p2ptrain.protocol.errors import ConfigError, ManifestError, WeightsError
from p2ptrain.protocol.inputs import Layer
from p2ptrain.trainer import losses
from p2ptrain.trainer.data.loader import BatchLoader, Selection, Splits
from p2ptrain.trainer.learner import EvaluatorLike, LearnerParts
from p2ptrain.trainer.loop.schedules import PREFIX as SCHEDULE
from p2ptrain.trainer.loop.schedules import Schedules
from p2ptrain.trainer.process import attach
from p2ptrain.trainer.process.messages import Setup
from p2ptrain.trainer.seeds import Randomness, derive_seed, undisturbed
from p2ptrain.trainer.task import Task, user_code
from p2ptrain.trainer.training import optimizer as optimizers
from p2ptrain.trainer.training.auxiliary_heads import strip_prefix
from p2ptrain.trainer.training.optimizer import Number, TrainingState
from p2ptrain.trainer.training.step_rules import Guidance
from p2ptrain.trainer.weights.evaluate import Evaluator, Score, evaluating, mean_and_error
from p2ptrain.trainer.weights.vector import Vector, VectorSpec

IGNORED = -100
"""The label that torch and transformers ignore."""

LABELS = ("labels", "label", "targets", "target", "y")
TOKENS_AT_ONCE, SHORT = 1024, 16
"""Tokens per evaluation batch (200 MB of GPT-2 logits), and the length from which rows count as text."""

logger = logging.getLogger("p2ptrain.attach")

EvaluateFn = Callable[[nn.Module], Any]
"""Evaluates the model's current weights. Returns a loss or (loss, metrics), like a task's `loss`."""

CPU = torch.device("cpu")
"""Copies of weights stay on the CPU, since the loop's GPU memory needs are unknown."""

RestartFn = Callable[[nn.Module], None]
"""Reinitialises all of a model's weights from torch's global generator."""


def dataset_of(held_out: Any) -> Any:
    """Wrap tensors or a mapping of columns in a map-style dataset. Return anything else unchanged."""
    if isinstance(held_out, Tensor):
        return TensorDataset(held_out)
    if isinstance(held_out, tuple):
        return TensorDataset(*held_out)
    if isinstance(held_out, Mapping) and 0 not in held_out:
        if any(hasattr(column, "column_names") for column in held_out.values()):
            raise ConfigError("`held_out` has several splits", f"pass one of them: {', '.join(held_out)}")
        if len({len(column) for column in held_out.values()}) != 1:
            raise ConfigError("the columns of `held_out` differ in length", "provide one row per example")
        return StackDataset(**held_out)
    return held_out


def collate_rows(rows: list[Mapping[str, Any]]) -> dict[str, Any]:
    """Stack numeric columns, padding on the right if needed. Other columns stay lists."""
    batch: dict[str, Any] = {}
    for name in rows[0]:
        batch[name] = [row[name] for row in rows]
        try:
            column = [torch.as_tensor(value) for value in batch[name]]
        except TypeError, ValueError, RuntimeError:
            continue
        if len({value.shape for value in column}) == 1:
            batch[name] = torch.stack(column)
            continue
        batch[name] = pad_sequence(column, True, IGNORED if name in LABELS else 0)
        if name == "input_ids" and "attention_mask" not in rows[0]:
            batch["attention_mask"] = pad_sequence([torch.ones_like(value) for value in column], True)
    return batch


def eval_batch_size(batch: Any) -> int:
    """Return the evaluation batch size for long texts, or 0 for the default."""
    first: Any = batch.get("input_ids") if isinstance(batch, Mapping) else batch
    first = first[0] if isinstance(first, tuple | list) else first
    is_text = isinstance(first, Tensor) and first.ndim == 2 and first.dtype == torch.int64
    return max(1, min(8, TOKENS_AT_ONCE // first.shape[1])) if is_text and first.shape[1] >= SHORT else 0


def implied_loss(net: nn.Module, batch: Any) -> Any:
    """Return the model's own loss if it has one, as in transformers and nanoGPT, or else cross-entropy."""
    inner = getattr(net, "get_base_model", lambda: net)()  # unwrap peft
    accepted = (
        [] if isinstance(inner, torch.jit.ScriptModule) else list(inspect.signature(inner.forward).parameters)
    )
    if isinstance(batch, Mapping):
        given = {name: value for name, value in batch.items() if isinstance(value, Tensor)}
        labels = next((given.pop(name) for name in LABELS if name in given), None)
        named = {name: value for name, value in given.items() if name in accepted}
        if not named and len(given) != 1:
            raise ConfigError(
                f"`held_out` has {', '.join(batch)}, but the model takes {', '.join(accepted[:3])}",
                "tokenise it like the training data, or pass `loss=function(net, batch)`",
            )
        inputs: list[Any] = [] if named else list(given.values())
    else:
        first, labels = (batch, None) if isinstance(batch, Tensor) else (*batch, None)[:2]
        inputs, named = [first], {}
    if "labels" in accepted and hasattr(inner, "config"):
        tokens = inputs[0] if inputs else named.get("input_ids")
        if labels is None and tokens is not None:
            labels = tokens.masked_fill(named.get("attention_mask", torch.ones_like(tokens)) == 0, IGNORED)
        if not _are_shifted(tokens, labels):  # transformers shifts labels by itself
            return net(*inputs, **named, labels=labels).loss
    if labels is None:
        raise ConfigError(
            "`held_out` has no labels", "add a column `labels`, or pass `loss=function(net, batch)`"
        )
    output = net(
        *inputs, **named, **({"targets": labels} if "targets" in accepted and labels.ndim > 1 else {})
    )
    scores = output[0] if isinstance(output, tuple) else getattr(output, "logits", output)
    if scores.ndim == 0:
        return scores
    if scores.ndim == 3 and scores.shape[:2] == labels.shape:
        return cross_entropy(scores.flatten(0, 1).float(), labels.flatten())
    return losses.classification(nn.Identity(), (scores, labels))


def _are_shifted(tokens: Tensor | None, labels: Tensor | None) -> bool:
    if tokens is None or labels is None or tokens.ndim != 2 or tokens.shape != labels.shape:
        return False
    return torch.equal(tokens[:, 1:], labels[:, :-1])


class UserLoop(NamedTuple):
    """The user's model and functions; see `attach`."""

    net: nn.Module
    vector: Vector
    optimizer: optim.Optimizer | None
    evaluate: EvaluateFn | None
    held_out: Any
    loss: Callable[[nn.Module, Any], Any]
    restart: RestartFn | None
    keeps_start: bool
    start: str | None = None
    sample: Callable[[nn.Module, str], Any] | None = None
    tokenizer: Any = None


class UserLoopTrainer:
    """The `TrainerLike` of a custom loop, which takes the steps itself.

    Borrow `randomness` before calling methods that use torch's generators.
    """

    epoch_steps = 0
    """Unknown, since the loop owns its data."""

    def __init__(self, loop: UserLoop, seed: int = 0) -> None:
        self.vector = loop.vector
        self.randomness = Randomness(loop.vector.flat.device)
        self.step = self.samples = self.resets = 0
        self._shift: Tensor | None = None
        self._net, self._optimizer = loop.net, loop.optimizer
        self._restart = loop.restart or reset_parameters
        self._seed, self._warns = seed, loop.start == attach.START_FOUNDER
        restores_start = loop.restart is None and (self._warns or bool(self.vector.frozen))
        self._first = self.vector.state(CPU) if restores_start else None
        warn = partial(logger.warning, "p2ptrain: %s")
        self._schedules = None if loop.optimizer is None else Schedules(loop.optimizer, warn)
        self._lr_scale = 1.0
        state = loop.optimizer.state if loop.optimizer is not None else {}
        is_new = not any(map(_has_stepped, state.values()))
        self._blank = {key: copy.deepcopy(value) for key, value in state.items()} if is_new else {}

    @property
    def lr_scale(self) -> float:
        """The swarm's learning rate factor. Setting it rescales the optimiser's `lr` and `initial_lr`."""
        return self._lr_scale

    @lr_scale.setter
    def lr_scale(self, scale: float) -> None:
        change, self._lr_scale = scale / self._lr_scale, scale
        for group in self._optimizer.param_groups if self._optimizer is not None else ():
            for name in ("lr", "initial_lr"):
                if name in group:
                    group[name] *= change

    @property
    def layers(self) -> tuple[Layer, ...]:
        """A single layer: a custom loop's model is not traced."""
        count = self.vector.spec.count
        return (Layer(((0, count),), float(count)),)

    def guide(self, guidance: Guidance | None) -> None:
        """Set the shift applied after each step. Raises WeightsError for rules that need the gradient."""
        if guidance is not None and (guidance.layers is not None or guidance.pull):
            raise WeightsError("a custom training loop computes its own gradients")
        self._shift = None if guidance is None else guidance.shift

    def shift(self) -> None:
        """Apply the step rule's shift."""
        if self._shift is not None:
            self.vector.settle()
            trained = self.vector.spec.trainable
            self.vector.flat[:trained].add_(self._shift[:trained])
            self.vector.settle()

    def take_step(self) -> Tensor:
        """Count a step that the loop has taken."""
        self.step += 1
        return torch.tensor(math.nan)

    def restart(self, seed: int) -> None:
        """Reinitialise the model from `seed`."""
        if self._initialise(seed) and self._warns:
            self._warns = False
            logger.warning("p2ptrain: the swarm's strategy replaces the weights with a random start")
        self.reset_optimizer()

    def draw(self, seed: int) -> Tensor:
        """Return the initial weights for `seed` without changing the model."""
        own = self.vector.state(CPU)
        self._initialise(seed)
        drawn = self.vector.flat.clone()
        self.vector.restore(own)
        return drawn

    def _initialise(self, seed: int) -> bool:
        """Return whether the new weights are random. Random adapters would ruin their base model."""
        if self._first is not None and (
            seed == self._seed or self.vector.frozen or find_unresettable(self._net)
        ):
            self.vector.restore(self._first)
            return False
        self.randomness.reseed(derive_seed("start", seed))
        kept = [(one, one.detach().to(CPU, copy=True)) for one in self.vector.frozen.values()]
        with torch.no_grad():
            self._restart(self._net)
            for parameter, values in kept:
                parameter.copy_(values)
        self.vector.settle()
        return True

    def resume_schedules(self) -> None:
        """Call this before the optimiser's first step. Later calls do nothing."""
        if self._schedules:
            self._schedules.on_step(self._lr_scale)

    def reset_optimizer(self) -> None:
        """Reset the optimiser to its initial state."""
        self.resets += 1
        if self._optimizer is not None:
            self._optimizer.state.clear()
            self._optimizer.state.update({key: copy.deepcopy(value) for key, value in self._blank.items()})

    def state(self) -> TrainingState:
        """Return a copy of the known training state."""
        tensors = {"samples": torch.tensor(self.samples), **self.vector.state(CPU)}
        if self._optimizer is None or self._schedules is None:
            return tensors, {}
        schedules = self._schedules.state(self._lr_scale)
        try:
            saved, values = optimizers.state(self._optimizer, CPU)
        except ManifestError:
            return tensors, schedules  # save the weights at least; the optimiser starts afresh on resume
        tensors |= {f"optimizer/{name}": tensor for name, tensor in saved.items()}
        return tensors, values | schedules

    def restore(self, tensors: Mapping[str, Tensor], values: dict[str, Number]) -> None:
        """Load what `state` returned. An optimiser of a different type starts afresh."""
        self.vector.restore(tensors)
        self.samples, self.resets = int(tensors["samples"]), self.resets + 1
        if self._schedules:
            self._schedules.restore(values)
        values = {name: one for name, one in values.items() if not name.startswith(SCHEDULE)}
        if self._optimizer is not None and values:
            optimizers.restore(self._optimizer, strip_prefix("optimizer/", tensors), values)


class FunctionEvaluator:
    """Evaluates with the user's `evaluate` function, which chooses its own examples."""

    def __init__(self, net: nn.Module, evaluate: EvaluateFn) -> None:
        self._net, self._evaluate = net, evaluate

    def score(self, examples: Selection) -> Score:
        with evaluating(self._net):
            result = self._evaluate(self._net)
        loss, metrics = result if isinstance(result, tuple) else (result, {})
        losses = torch.as_tensor(loss).detach().reshape(-1).cpu().double()
        accuracy = torch.as_tensor(metrics.get("accuracy", math.nan)).detach().cpu().double().mean()
        weights = torch.ones_like(losses)
        return Score(*mean_and_error(losses, weights), float(accuracy), losses, weights)


class _Guarded(NamedTuple):
    """An evaluation for the swarm must neither change the script's course nor end it."""

    inner: EvaluatorLike
    randomness: Randomness

    def score(self, examples: Selection) -> Score:
        with undisturbed(self.randomness), user_code("the evaluation fails", ""):
            torch.clear_autocast_cache()  # it would hold other weights
            try:
                return self.inner.score(examples)
            finally:
                torch.clear_autocast_cache()


def parts_of_loop(loop: UserLoop, steps: UserLoopTrainer, setup: Setup) -> LearnerParts:
    """Initialise the model and assemble the parts. Raises ManifestError if that or evaluation fails."""
    device = loop.vector.flat.device
    with undisturbed(steps.randomness):
        if not loop.keeps_start:
            steps.restart(setup.seed)
        examples, evaluator = _build_evaluator(loop, device)

    def show(prompt: str) -> tuple[int, str]:
        if loop.sample is None:
            raise ConfigError(
                "the script has nothing to show", "pass `sample=function(net, prompt)` to `attach`"
            )
        with undisturbed(steps.randomness), evaluating(loop.net), user_code("`sample` fails", ""):
            return steps.step, str(loop.sample(loop.net, prompt))

    digest, splits = fingerprint_of(setup, loop.vector.spec), Splits(*[examples] * 4)
    return LearnerParts(
        device,
        steps.randomness,
        splits,
        steps,
        _Guarded(evaluator, steps.randomness),
        digest,
        show=show,
        home=CPU,
    )


def fingerprint_of(setup: Setup, spec: VectorSpec) -> str:
    return hashlib.sha256(msgspec.json.encode((setup.task, setup.seed, spec))).hexdigest()


def _build_evaluator(loop: UserLoop, device: torch.device) -> tuple[Selection, EvaluatorLike]:
    nothing = BatchLoader(TensorDataset(torch.zeros(1)), device)
    if loop.evaluate is not None:
        return Selection(nothing, torch.arange(0)), FunctionEvaluator(loop.net, loop.evaluate)
    assert loop.held_out is not None
    held, is_implied = dataset_of(loop.held_out), loop.loss is implied_loss
    is_table = is_implied or held is not loop.held_out or hasattr(held, "column_names")
    source = BatchLoader(held, device, collate_rows if is_table and isinstance(held[0], Mapping) else None)
    examples = Selection(source, torch.arange(len(source)))
    own = Task("own", "1", model=_unused, data=_unused, loss=loop.loss, config=object)
    probe = examples.take(slice(2))
    cfg = SimpleNamespace(evaluated_at_once=eval_batch_size(probe))
    with user_code(
        "the model cannot be evaluated on `held_out`", "pass a suitable `loss=function(net, batch)`"
    ):
        return examples, Evaluator(loop.net, own, cfg, probe)


def reset_parameters(net: nn.Module) -> None:
    """Call every module's `reset_parameters`. Raises ManifestError if that would miss a parameter."""
    attach.check_resettable(find_unresettable(net))
    for module in net.modules():
        if (draw := _reset_method(module)) is not None:
            draw()


def find_unresettable(net: nn.Module) -> str:
    """Return the name of a parameter that `reset_parameters` would miss, if any."""
    drawn = {id(one) for module in net.modules() if _reset_method(module) for one in module.parameters()}
    return next((name for name, parameter in net.named_parameters() if id(parameter) not in drawn), "")


def _reset_method(module: nn.Module) -> Callable[[], None] | None:
    return getattr(module, "reset_parameters", None) or getattr(module, "_reset_parameters", None)


def _unused(*_: Any) -> Any:
    raise AssertionError


def _has_stepped(saved: dict[str, Any]) -> bool:
    """Return whether a parameter's optimiser state has changed since construction."""
    return "step" not in saved or float(saved["step"]) > 0
