"""A net that its owner trains in a loop of their own: what an engine needs of it.

Held-out examples of an own loop in the forms that people have them, and the loss that such nets imply.
"""

import copy
import hashlib
import inspect
import logging
import math
from collections.abc import Callable, Mapping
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
from p2ptrain.trainer.data.splits import Selection, Source, Splits
from p2ptrain.trainer.learner import Measures, Parts
from p2ptrain.trainer.process import attach
from p2ptrain.trainer.process.messages import Setup
from p2ptrain.trainer.seeds import Randomness, mix
from p2ptrain.trainer.task import Task
from p2ptrain.trainer.task_errors import own_code
from p2ptrain.trainer.training import optimizer as optimizers
from p2ptrain.trainer.training.optimizer import Number
from p2ptrain.trainer.training.step_rules import Guidance, below
from p2ptrain.trainer.weights.evaluate import Evaluator, Score, accuracy_of, evaluating, score_of
from p2ptrain.trainer.weights.vector import Spec, Vector

IGNORED = -100
"""A label that counts for nothing, in torch and in transformers."""

LABELS = ("labels", "label", "targets", "target", "y")
TOKENS_AT_ONCE, SHORT = 1024, 16
"""The scores of so many tokens take 200 MB with GPT-2's vocabulary."""


def dataset_of(held_out: Any) -> Any:
    """Return tensors, or a mapping of columns, as a map-style dataset; anything else as it is."""
    if isinstance(held_out, Tensor):
        return TensorDataset(held_out)
    if isinstance(held_out, tuple):
        return TensorDataset(*held_out)
    if isinstance(held_out, Mapping) and 0 not in held_out:
        if any(hasattr(column, "column_names") for column in held_out.values()):
            raise ConfigError("`held_out` has several splits", f"give one of them: {', '.join(held_out)}")
        if len({len(column) for column in held_out.values()}) != 1:
            raise ConfigError("the columns of `held_out` differ in length", "give one row for each example")
        return StackDataset(**held_out)
    return held_out


def collate_rows(rows: list[Mapping[str, Any]]) -> dict[str, Any]:
    """Make tensors of columns of numbers, padded on the right where lengths differ; others stay lists."""
    batch: dict[str, Any] = {}
    for name in rows[0]:
        batch[name] = [row[name] for row in rows]
        try:
            column = [torch.as_tensor(value) for value in batch[name]]
        except (TypeError, ValueError, RuntimeError):
            continue
        if len({value.shape for value in column}) == 1:
            batch[name] = torch.stack(column)
            continue
        batch[name] = pad_sequence(column, True, IGNORED if name in LABELS else 0)
        if name == "input_ids" and "attention_mask" not in rows[0]:
            batch["attention_mask"] = pad_sequence([torch.ones_like(value) for value in column], True)
    return batch


def evaluated_at_once(batch: Any) -> int:
    """Return how many examples like these to measure at once; 0: as usual, for they are no long texts."""
    first: Any = batch.get("input_ids") if isinstance(batch, Mapping) else batch
    first = first[0] if isinstance(first, tuple | list) else first
    is_text = isinstance(first, Tensor) and first.ndim == 2 and first.dtype == torch.int64
    return max(1, min(8, TOKENS_AT_ONCE // first.shape[1])) if is_text and first.shape[1] >= SHORT else 0


def implied_loss(net: nn.Module, batch: Any) -> Any:
    """Return the net's own loss if it computes one, as transformers and nanoGPT do; else cross-entropy."""
    inner = getattr(net, "get_base_model", lambda: net)()  # peft wraps
    takes = (
        [] if isinstance(inner, torch.jit.ScriptModule) else list(inspect.signature(inner.forward).parameters)
    )
    if isinstance(batch, Mapping):
        given = {name: value for name, value in batch.items() if isinstance(value, Tensor)}
        labels = next((given.pop(name) for name in LABELS if name in given), None)
        named = {name: value for name, value in given.items() if name in takes}
        if not named and len(given) != 1:
            raise ConfigError(
                f"`held_out` has {', '.join(batch)}, and the net takes {', '.join(takes[:3])}",
                "tokenise it as the training data, or give `loss=function(net, batch)`",
            )
        inputs = [] if named else list(given.values())
    else:
        first, labels = (batch, None) if isinstance(batch, Tensor) else (*batch, None)[:2]
        inputs, named = [first], {}
    if "labels" in takes and hasattr(inner, "config"):
        tokens = inputs[0] if inputs else named.get("input_ids")
        if labels is None and tokens is not None:
            labels = tokens.masked_fill(named.get("attention_mask", torch.ones_like(tokens)) == 0, IGNORED)
        if not _are_shifted(tokens, labels):  # transformers shifts labels by itself
            return net(*inputs, **named, labels=labels).loss
    if labels is None:
        raise ConfigError(
            "`held_out` has no labels", "add a column `labels`, or give `loss=function(net, batch)`"
        )
    output = net(*inputs, **named, **({"targets": labels} if "targets" in takes and labels.ndim > 1 else {}))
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


logger = logging.getLogger("p2ptrain.attach")

Evaluate = Callable[[nn.Module], Any]
"""Measures the weights that are in the net now: a loss, or (loss, metrics), as a task's `loss` gives them."""

HOME = torch.device("cpu")
"""Where copies of weights are kept: how much of a GPU's memory the loop itself will need, nobody knows."""

Restart = Callable[[nn.Module], None]
"""Draws all weights of a net anew, from torch's global generator."""


class Loop(NamedTuple):
    """What an owner brings.

    evaluate, or held_out and loss: how weights are measured.
    restart: makes the weights random; None: `draw_anew`.
    start, sample, tokenizer: see `attach`.
    """

    net: nn.Module
    vector: Vector
    optimizer: optim.Optimizer | None
    evaluate: Evaluate | None
    held_out: Any
    loss: Callable[[nn.Module, Any], Any]
    restart: Restart | None
    keeps_start: bool
    start: str | None = None
    sample: Callable[[nn.Module, str], Any] | None = None
    tokenizer: Any = None


class OwnLoop:
    """The `Steps` of a loop that is elsewhere: it counts them, and knows net and optimiser.

    Those of its methods that use torch's generators need `randomness` borrowed.

    Attributes:
        samples: examples that were trained on.
        lr_scale: the optimiser's rates, and those that a schedule began with, are multiplied by its changes.
    """

    epoch_steps = 0
    """Nobody knows the data of somebody's own loop."""

    def __init__(self, loop: Loop, seed: int = 0) -> None:
        self.vector = loop.vector
        self.randomness = Randomness(loop.vector.flat.device)
        self.step = self.samples = 0
        self._shift: Tensor | None = None
        self._net, self._optimizer = loop.net, loop.optimizer
        self._restart = loop.restart or draw_anew
        self._seed, self._warns = seed, loop.start == attach.START_FOUNDER
        returns = loop.restart is None and (self._warns or bool(self.vector.frozen))
        self._first = self.vector.state(HOME) if returns else None
        self._still_frozen = dict(self.vector.frozen)
        self._lr_scale = 1.0
        state = loop.optimizer.state if loop.optimizer is not None else {}
        is_new = not any(map(_has_stepped, state.values()))
        self._blank = {key: copy.deepcopy(value) for key, value in state.items()} if is_new else {}

    @property
    def lr_scale(self) -> float:
        """What the swarm multiplies the learning rate by."""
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
        """One: nobody looks into the net of somebody's own loop."""
        count = self.vector.spec.count
        return (Layer(((0, count),), float(count)),)

    def guide(self, guidance: Guidance | None) -> None:
        """Shift the weights like this after each step from now on.

        Raises:
            WeightsError: it is about the gradient, which is the loop's own affair.
        """
        if guidance is not None and (guidance.layers is not None or guidance.pull):
            raise WeightsError("a training loop of somebody's own finds its gradients itself")
        self._shift = None if guidance is None else guidance.shift

    def shift(self) -> None:
        """Change the weights after a step, as the guide says."""
        if self._shift is not None:
            self.vector.settle()
            trained = self.vector.spec.trainable
            self.vector.flat[:trained].add_(self._shift[:trained])

    def take_step(self) -> Tensor:
        """Count one; it was taken elsewhere."""
        self.step += 1
        return torch.tensor(math.nan)

    def restart(self, seed: int) -> None:
        """Go to the random point of that seed."""
        if self._go_to(seed) and self._warns:
            self._warns = False
            logger.warning("p2ptrain: the swarm's strategy replaces the weights by a random start")
        self.forget_momentum()

    def draw(self, seed: int) -> Tensor:
        """Return the random point of that seed, and stay where the net is."""
        own = self.vector.state(HOME)
        self._go_to(seed)
        drawn = self.vector.flat.clone()
        self.vector.restore(own)
        return drawn

    def _go_to(self, seed: int) -> bool:
        """Say whether weights were drawn. Adapters return to their start: random ones would ruin the base."""
        if self._first is not None and (seed == self._seed or self.vector.frozen or undrawn(self._net)):
            self.vector.restore(self._first)
            return False
        self.randomness.reseed(mix("start", seed))
        kept = [(one, one.detach().to(HOME, copy=True)) for one in self.vector.frozen.values()]
        with torch.no_grad():
            self._restart(self._net)
            for parameter, numbers in kept:
                parameter.copy_(numbers)
        self.vector.settle()
        return True

    def check_frozen(self) -> None:
        """Warn once if the loop has begun to train what is not exchanged."""
        thawed = next((name for name, one in self._still_frozen.items() if one.requires_grad), None)
        if thawed is not None:
            self._still_frozen = {}
            logger.warning(
                "p2ptrain: `%s` was frozen at `attach`, so its training is neither shared nor saved; "
                "freeze it after `attach` instead",
                thawed,
            )

    def forget_momentum(self) -> None:
        """Give the optimiser the state back that it was made with."""
        if self._optimizer is not None:
            self._optimizer.state.clear()
            self._optimizer.state.update({key: copy.deepcopy(value) for key, value in self._blank.items()})

    def state(self) -> tuple[dict[str, Tensor], dict[str, Number]]:
        """Return copies of all that the next steps depend on and that is known here."""
        tensors = {"samples": torch.tensor(self.samples), **self.vector.state(HOME)}
        if self._optimizer is None:
            return tensors, {}
        try:
            remembered, numbers = optimizers.state(self._optimizer, HOME)
        except ManifestError:
            return tensors, {}  # such a one begins anew after a break; weights are more
        tensors |= {f"optimizer/{name}": tensor for name, tensor in remembered.items()}
        return tensors, numbers

    def restore(self, tensors: dict[str, Tensor], numbers: dict[str, Number]) -> None:
        """Take over what `state` returned; an optimiser of another kind begins anew."""
        self.vector.restore(tensors)
        self.samples = int(tensors["samples"])
        if self._optimizer is not None and numbers:
            optimizers.restore(self._optimizer, below("optimizer/", tensors), numbers)


class Asked:
    """Measures by the owner's own function."""

    def __init__(self, net: nn.Module, evaluate: Evaluate) -> None:
        self._net, self._evaluate = net, evaluate

    def score(self, examples: Selection) -> Score:
        """Ask; which examples it takes is the owner's affair."""
        with evaluating(self._net):
            result = self._evaluate(self._net)
        loss, metrics = result if isinstance(result, tuple) else (result, {})
        losses = torch.as_tensor(loss).detach().reshape(-1).cpu().double()
        return score_of(losses, torch.ones_like(losses), accuracy_of(metrics))


def parts_of_loop(loop: Loop, steps: OwnLoop, setup: Setup) -> Parts:
    """Bring the net to the swarm's start, and gather what an engine drives.

    Raises:
        ManifestError: the weights cannot be measured or drawn like this.
    """
    device = loop.vector.flat.device
    with steps.randomness.borrowed():
        if not loop.keeps_start:
            steps.restart(setup.seed)
        examples, evaluator = _measure(loop, device)

    def show(prompt: str) -> tuple[int, str]:
        if loop.sample is None:
            raise ConfigError(
                "the script has nothing to show", "give `attach` `sample=function(net, prompt)`"
            )
        with steps.randomness.borrowed(), evaluating(loop.net), own_code("`sample` fails", ""):
            return steps.step, str(loop.sample(loop.net, prompt))

    same, splits = fingerprint_of(setup, loop.vector.spec), Splits(*[examples] * 4)
    return Parts(device, steps.randomness, splits, steps, evaluator, same, show=show, home=HOME)


def fingerprint_of(setup: Setup, spec: Spec) -> str:
    """Return what the checkpoints of a loop are known by."""
    return hashlib.sha256(msgspec.json.encode((setup.task, setup.seed, spec))).hexdigest()


def _measure(loop: Loop, device: torch.device) -> tuple[Selection, Measures]:
    nothing = Source(TensorDataset(torch.zeros(1)), device)
    if loop.evaluate is not None:
        return Selection(nothing, torch.arange(0)), Asked(loop.net, loop.evaluate)
    assert loop.held_out is not None
    held, is_implied = dataset_of(loop.held_out), loop.loss is implied_loss
    is_table = is_implied or held is not loop.held_out or hasattr(held, "column_names")
    source = Source(held, device, collate_rows if is_table and isinstance(held[0], Mapping) else None)
    examples = Selection(source, torch.arange(len(source)))
    own = Task("own", "1", model=_unused, data=_unused, loss=loop.loss, config=object)
    probe = examples.take(slice(2))
    cfg = SimpleNamespace(evaluated_at_once=evaluated_at_once(probe))
    with own_code(
        "the net cannot be measured on `held_out`", "give `loss=function(net, batch)` that suits it"
    ):
        return examples, Evaluator(loop.net, own, cfg, probe)


def draw_anew(net: nn.Module) -> None:
    """Have every module draw its parameters anew, as PyTorch's own do.

    Raises:
        ManifestError: some are not drawn by any module's `reset_parameters`.
    """
    attach.check_drawn(undrawn(net))
    for module in net.modules():
        if (draw := _draws(module)) is not None:
            draw()


def undrawn(net: nn.Module) -> str:
    """Return the name of a parameter that `draw_anew` would leave as it is; empty: there is none."""
    drawn = {id(one) for module in net.modules() if _draws(module) for one in module.parameters()}
    return next((name for name, parameter in net.named_parameters() if id(parameter) not in drawn), "")


def _draws(module: nn.Module) -> Callable[[], None] | None:
    return getattr(module, "reset_parameters", None) or getattr(module, "_reset_parameters", None)


def _unused(*_: Any) -> Any:
    raise AssertionError


def _has_stepped(remembered: dict[str, Any]) -> bool:
    """Say whether the state of one parameter is more than what the optimiser was made with."""
    return "step" not in remembered or float(remembered["step"]) > 0
