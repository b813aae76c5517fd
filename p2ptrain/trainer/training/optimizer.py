"""The optimiser by name or of the task, made fast for small nets, and its state as tensors and numbers.

Muon for a net's hidden matrices and AdamW for everything else, as one optimiser.

Muon replaces a matrix's momentum by the nearest orthogonal matrix (Jordan 2024). Updates are scaled to the
size of AdamW's (Liu 2025, arXiv 2502.16982), so one learning rate serves both.

`torch.optim.Muon` takes the same steps, and a test compares the two. It always computes in bf16, which is
23 times slower on a CPU without bf16 instructions (measured, 512 x 128), and it refuses convolutions.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping
from math import sqrt
from typing import Any
from zlib import crc32

import torch
from torch import Tensor, nn, optim

from p2ptrain.protocol.errors import ManifestError
from p2ptrain.trainer import device
from p2ptrain.trainer import recipe as recipes
from p2ptrain.trainer.recipe import Recipe
from p2ptrain.trainer.task import Task
from p2ptrain.trainer.weights.vector import Vector

POLYNOMIAL = (3.4445, -4.775, 2.0315)
ITERATIONS = 5
MUON_MOMENTUM = 0.95
"""All three as in Jordan 2024 and in torch."""

ADAMW_BETAS = (0.9, 0.99)
RMS = 0.2
"""Root mean square of a typical AdamW update (Liu 2025)."""

EPSILON = 1e-8
_WITH_MATRIX = (nn.Linear, nn.Conv1d, nn.Conv2d, nn.Conv3d)


def groups_of(net: nn.Module) -> list[dict[str, Any]]:
    """Split the trained parameters: embeddings, the output layer and vectors first, then hidden matrices."""
    outer = [module.weight for module in net.modules() if isinstance(module, nn.Embedding | nn.EmbeddingBag)]
    outer += [module.weight for module in net.modules() if isinstance(module, _WITH_MATRIX)][-1:]
    groups: dict[bool, list[nn.Parameter]] = {False: [], True: []}
    for parameter in net.parameters():
        if parameter.requires_grad:
            is_matrix = parameter.ndim > 1 and len(parameter) > 1
            groups[is_matrix and not any(parameter is one for one in outer)].append(parameter)
    return [{"params": found, "orthogonal": is_hidden} for is_hidden, found in groups.items()]


class Muon(optim.Optimizer):
    """Groups marked `orthogonal` take Muon's steps, the others AdamW's. Weight decay is decoupled in both."""

    def __init__(self, groups: Iterable[dict[str, Any]], lr: float = 1e-3, weight_decay: float = 0.0) -> None:
        defaults = {"lr": lr, "weight_decay": weight_decay, "momentum": MUON_MOMENTUM, "orthogonal": False}
        super().__init__(groups, defaults | {"lead": 1 - MUON_MOMENTUM})

    @torch.no_grad()
    def step(self) -> None:  # type: ignore[override]  # the trainer gives no closure
        """Update every parameter that has a gradient."""
        for group in self.param_groups:
            trained = [parameter for parameter in group["params"] if parameter.grad is not None]
            updates = (
                self._muon(trained, group)
                if group["orthogonal"]
                else ((one, _adam(self.state[one], one.grad)) for one in trained)
            )
            for parameter, update in updates:
                parameter.mul_(1 - group["lr"] * group["weight_decay"]).sub_(update, alpha=group["lr"])

    def _muon(self, trained: list[Any], group: dict[str, Any]) -> Iterator[tuple[Tensor, Tensor]]:
        """Give each parameter with its update; matrices of one shape are computed together."""
        alike: dict[torch.Size, list[tuple[Tensor, Tensor]]] = {}
        for parameter in trained:
            state, gradient = self.state[parameter], parameter.grad
            if not state:
                state["mean"] = torch.zeros_like(gradient)
            matrix = (
                state["mean"].lerp_(gradient, 1 - group["momentum"]).lerp(gradient, group["lead"]).flatten(1)
            )
            alike.setdefault(matrix.shape, []).append((parameter, matrix))
        for shape, pairs in alike.items():
            updates = orthogonalised(torch.stack([matrix for _, matrix in pairs])).mul_(
                RMS * sqrt(max(shape))
            )
            for (parameter, _), update in zip(pairs, updates, strict=True):
                yield parameter, update.reshape(parameter.shape)


def _adam(state: dict[str, Any], gradient: Tensor) -> Tensor:
    if not state:
        state.update(step=0, mean=torch.zeros_like(gradient), square=torch.zeros_like(gradient))
    state["step"] += 1
    first, second = ADAMW_BETAS
    mean: Tensor = state["mean"].lerp_(gradient, 1 - first) / (1 - first ** state["step"])
    square = state["square"].lerp_(gradient.square(), 1 - second) / (1 - second ** state["step"])
    return mean.div_(square.sqrt_().add_(EPSILON))


def orthogonalised(matrices: Tensor) -> Tensor:
    """Bring all singular values near 1 by Newton-Schulz iteration. Shape (count, rows, columns), float32."""
    if matrices.shape[1] > matrices.shape[2]:
        return orthogonalised(matrices.mT.contiguous()).mT  # the wide form has the smaller Gram matrix
    linear, cubic, quintic = POLYNOMIAL
    wide: Tensor = matrices / torch.linalg.matrix_norm(matrices, keepdim=True).clamp_min(EPSILON)
    for _ in range(ITERATIONS):
        gram = wide.bmm(wide.mT)
        wide = wide.baddbmm(gram.baddbmm(gram, gram, beta=cubic, alpha=quintic), wide, beta=linear)
    return wide


ADAMW_DECAY = 0.01
"""As in torch and in Loshchilov 2019: without any, AdamW is Adam."""

MOMENTUM = 0.9
"""Where nothing says otherwise: as in `recipe.Recipe`."""

_ELEMENTWISE = frozenset(
    {
        optim.SGD,
        optim.Adam,
        optim.AdamW,
        optim.NAdam,
        optim.RAdam,
        optim.Adamax,
        optim.Adagrad,
        optim.Adadelta,
        optim.RMSprop,
        optim.Rprop,
    }
)
"""These treat every number alone, so many tensors may be given to them as one."""

Number = bool | int | float | None

_RATES = ("lr", "initial_lr")
"""Of a group of parameters. They are not remembered: whoever has a step taken says its rate."""

_KIND = "optimizer kind/"
_GROUP = "group "


def build(
    task: Task, cfg: Any, net: nn.Module, vector: Vector, borders: Collection[int] = ()
) -> optim.Optimizer:
    """Return the task's optimiser, or the one that its settings name, with a fresh state.

    An elementwise one works on stretches of the flat vector instead of single tensors: the result
    is the same, and for 20 narrow layers Adam takes 74 instead of 646 us (measured, one CPU thread).
    No stretch goes beyond any of the `borders`.
    """
    device.spare(_ELEMENTWISE)
    optimizer = task.optimizer(net, cfg) if task.optimizer is not None else _named(recipes.of(task, cfg), net)
    if type(optimizer) not in _ELEMENTWISE:
        return optimizer
    groups = [
        group | {"params": _stretches(group["params"], vector, borders)} for group in optimizer.param_groups
    ]
    remade: optim.Optimizer = type(optimizer)(groups)  # type: ignore[call-arg]  # all have defaults
    return remade


def _named(recipe: Recipe, net: nn.Module) -> optim.Optimizer:
    """Return a recipe's optimizer. What a recipe does not say is as in torch."""
    lr, decay, momentum = recipe.rate, recipe.weight_decay, recipe.momentum
    trained = [parameter for parameter in net.parameters() if parameter.requires_grad]
    match recipe.optimizer:
        case "muon":
            return Muon(groups_of(net), lr=lr, weight_decay=decay or ADAMW_DECAY)
        case "sgd":
            return optim.SGD(trained, lr=lr, weight_decay=decay)
        case "nesterov":
            return optim.SGD(trained, lr=lr, momentum=momentum, nesterov=True, weight_decay=decay)
        case "rmsprop":
            return optim.RMSprop(trained, lr=lr, weight_decay=decay)
        case "adam":
            return optim.Adam(trained, lr=lr, weight_decay=decay)
        case "adagrad":
            return optim.Adagrad(trained, lr=lr, weight_decay=decay)
        case "nadam":
            return optim.NAdam(trained, lr=lr, weight_decay=decay)
        case "adamw":
            return optim.AdamW(trained, lr=lr, weight_decay=decay or ADAMW_DECAY)
        case _:
            return optim.SGD(trained, lr=lr, momentum=momentum, weight_decay=decay)


def rates(optimizer: optim.Optimizer) -> list[float | None]:
    """Return the learning rates that it has now, one a group; None: it finds its own."""
    found = [group.get("lr") for group in optimizer.param_groups]
    return [None if rate is None else float(rate) for rate in found]


def take_step(optimizer: optim.Optimizer, rates: list[float | None], rate: float) -> None:
    """Take a step with these learning rates, multiplied by `rate`."""
    for group, base in zip(optimizer.param_groups, rates, strict=True):
        if base is not None:
            group["lr"] = base * rate
    optimizer.step()


def alike(optimizer: optim.Optimizer, module: nn.Module, lr: float | None) -> optim.Optimizer:
    """Return an optimiser of the same kind, as it treats its first group, for another module's parameters.

    One that cannot be made like this is replaced by SGD with momentum.
    """
    parameters = list(module.parameters())
    settings = {name: value for name, value in optimizer.param_groups[0].items() if name != "params"}
    try:
        return type(optimizer)([settings | {"params": parameters, "lr": lr}])  # type: ignore[call-arg]
    except (TypeError, ValueError):  # it takes more than parameters, or not any
        return optim.SGD(parameters, lr=lr or recipes.RATES["momentum"], momentum=MOMENTUM)


def _stretches(
    parameters: list[nn.Parameter], vector: Vector, borders: Collection[int]
) -> list[nn.Parameter]:
    """Return as few parameters as cover the same numbers of the vector; frozen ones are left out."""
    outside = {id(one) for one in vector.frozen.values()}
    places = sorted((int(one.storage_offset()), one.numel()) for one in parameters if id(one) not in outside)
    spans: list[tuple[int, int]] = []
    for begin, count in places:
        if begin >= vector.spec.trainable:
            break
        joins = spans and spans[-1][1] == begin and begin not in borders
        first = spans.pop()[0] if joins else begin
        spans.append((first, begin + count))
    stretches = []
    for begin, end in spans:
        stretch = nn.Parameter(vector.flat[begin:end])
        stretch.grad = vector.gradient[begin:end]
        stretches.append(stretch)
    return stretches


def state(
    optimizer: optim.Optimizer, place: torch.device | None = None
) -> tuple[dict[str, Tensor], dict[str, Number]]:
    """Return copies of all that the optimiser remembers: tensors, there or where they are, and plain numbers.

    Raises:
        ManifestError: it remembers something else, so it cannot be saved.
    """
    tensors: dict[str, Tensor] = {}
    numbers: dict[str, Number] = {_KIND + type(optimizer).__name__: _layout(optimizer)}
    for index, remembered in optimizer.state_dict()["state"].items():
        for name, value in remembered.items():
            if isinstance(value, Tensor):
                tensors[f"{index}/{name}"] = value.detach().to(place or value.device, copy=True)
            elif isinstance(value, Number):
                numbers[f"{index}/{name}"] = value
            else:
                raise ManifestError(
                    f"{type(optimizer).__name__} keeps a {type(value).__name__}, which cannot be saved",
                    "use an optimiser whose state is tensors and numbers",
                )
    if type(optimizer) not in _ELEMENTWISE:  # others count their steps there, or find their rate
        for index, group in enumerate(optimizer.param_groups):
            kept = {name: value for name, value in group.items() if isinstance(value, Number)}
            numbers |= {f"{_GROUP}{index}/{name}": kept[name] for name in kept if name not in _RATES}
    return tensors, numbers


def restore(optimizer: optim.Optimizer, tensors: Mapping[str, Tensor], numbers: Mapping[str, Number]) -> None:
    """Give an optimiser what `state` returned; one of another kind or of other parameters stays as it is."""
    kinds = {name: layout for name, layout in numbers.items() if name.startswith(_KIND)}
    if kinds and kinds.get(_KIND + type(optimizer).__name__) not in (_layout(optimizer), True):
        return
    remembered: dict[int, dict[str, Any]] = {}
    groups = optimizer.state_dict()["param_groups"]
    for key, value in [*tensors.items(), *numbers.items()]:
        place, _, name = key.partition("/")
        if place.startswith(_GROUP):
            groups[int(place.removeprefix(_GROUP))][name] = value
        elif key not in kinds:
            own = value.clone() if isinstance(value, Tensor) else value
            remembered.setdefault(int(place), {})[name] = own
    optimizer.load_state_dict({"state": remembered, "param_groups": groups})
    if type(optimizer) in _ELEMENTWISE:
        _keep_counts(optimizer, remembered)


def _layout(optimizer: optim.Optimizer) -> int:
    """Return a number that tells which parameters it changes, in which groups."""
    shapes = [[tuple(one.shape) for one in group["params"]] for group in optimizer.param_groups]
    return crc32(repr(shapes).encode())


def _keep_counts(optimizer: optim.Optimizer, remembered: dict[int, dict[str, Any]]) -> None:
    """Leave single numbers on the CPU, where torch's optimisers make them: reading one waits for a GPU."""
    parameters = [(group, one) for group in optimizer.param_groups for one in group["params"]]
    for index, (group, parameter) in enumerate(parameters):
        if not (group.get("capturable") or group.get("fused")):
            values = remembered.get(index, {})
            counts = {name: v.cpu() for name, v in values.items() if isinstance(v, Tensor) and v.ndim == 0}
            optimizer.state[parameter].update(counts)
