"""Builds optimisers, and saves and restores their state."""

import sys
from collections.abc import Callable, Collection, Mapping
from contextlib import nullcontext
from functools import wraps
from typing import Any, TypeGuard
from zlib import crc32

import torch
from torch import Tensor, nn, optim

from p2ptrain.protocol import editions
from p2ptrain.protocol.errors import ManifestError
from p2ptrain.trainer import recipe as recipes
from p2ptrain.trainer.recipe import Recipe
from p2ptrain.trainer.task import Task
from p2ptrain.trainer.training.muon import Muon, muon_groups
from p2ptrain.trainer.training.small_state import AdamW, SmallStateOptimizer
from p2ptrain.trainer.weights.vector import Vector

ADAMW_DECAY = 0.01
"""As in torch and Loshchilov 2019. Without decay, AdamW is Adam."""

HIDDEN_DECAY = 0.05
"""Of the hidden matrices of our GPT, from edition 3 on. Times the learning rate and the steps, it is 1 to 4
from the scale model up to `350m`. The tuned Muon of modded-nanogpt has 4."""

_ELEMENTWISE: set[type[optim.Optimizer]] = {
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
"""These treat each value independently, so several tensors can be passed as one."""

_ADAMS = optim.Adam, optim.AdamW
_TABLES = nn.Embedding, nn.EmbeddingBag

Number = bool | int | float | None
TrainingState = tuple[dict[str, Tensor], dict[str, Number]]

_RATES = ("lr", "initial_lr")
"""Not saved, since the caller sets the learning rate for every step."""

_KIND = "optimizer kind/"
_GROUP = "group "


def build(
    task: Task,
    cfg: Any,
    net: nn.Module,
    vector: Vector,
    borders: Collection[int] = (),
    *,
    is_lean: bool = False,
) -> optim.Optimizer:
    """Build the task's optimiser, or the one that its settings name.

    An elementwise optimiser gets slices of the flat vector, split at `borders`, instead of single tensors.
    The result is the same, but Adam on 20 narrow layers takes 74 us instead of 646 (measured, one thread).
    With `is_lean`, Muon and AdamW have a small state, and Adam needs no temporary of the model's size.
    """
    optimizer = per_tensor(task, cfg, net)
    if type(optimizer) is Muon and is_lean:
        optimizer.state_dtype = torch.bfloat16
    if type(optimizer) not in _ELEMENTWISE:
        if task.optimizer is not None and isinstance(optimizer, optim.Optimizer):
            _restore_sparse_gradients(optimizer, net)
        return optimizer
    groups = [
        group | {"params": _flat_slices(group["params"], vector, borders)} for group in optimizer.param_groups
    ]
    if is_lean and type(optimizer) is optim.AdamW and not any(group["amsgrad"] for group in groups):
        return AdamW(groups)
    if is_lean and type(optimizer) in _ADAMS and vector.flat.is_cuda:
        groups = [group | {"fused": True, "foreach": None} for group in groups]
    remade: optim.Optimizer = type(optimizer)(groups)  # type: ignore[call-arg]  # all have defaults
    return remade


def _restore_sparse_gradients(optimizer: optim.Optimizer, net: nn.Module) -> None:
    """Show a task's optimiser the sparse gradients that autograd has made. The vector holds them densely."""
    tables = [one.weight for one in net.modules() if isinstance(one, _TABLES) and one.sparse]
    if isinstance(optimizer, optim.SparseAdam):
        tables = [one for group in optimizer.param_groups for one in group["params"]]
    step = optimizer.step

    def sparse_step(*args: Any, **kwargs: Any) -> Any:
        dense = [(one, one.grad) for one in tables if one.grad is not None]
        for parameter, gradient in dense:
            parameter.grad = gradient.to_sparse(1)
        try:
            return step(*args, **kwargs)
        finally:
            for parameter, gradient in dense:
                parameter.grad = gradient

    if tables:
        optimizer.step = sparse_step  # type: ignore[method-assign]


def has_small_state(optimizer: object) -> TypeGuard[SmallStateOptimizer]:
    return isinstance(optimizer, SmallStateOptimizer) and optimizer.state_dtype != torch.float32


def allocate_state(optimizer: optim.Optimizer) -> None:
    """Create a new Muon's or Adam's state ahead of its step, which cannot be retried if memory is full."""
    if isinstance(optimizer, SmallStateOptimizer):
        optimizer.allocate()
    elif type(optimizer) in _ADAMS:
        for group in optimizer.param_groups:
            names = ["exp_avg", "exp_avg_sq", *["max_exp_avg_sq"] * group["amsgrad"]]
            for one in group["params"]:
                step = one.new_zeros(()) if group["fused"] or group["capturable"] else torch.zeros(())
                optimizer.state[one] = {"step": step} | {name: torch.zeros_like(one) for name in names}


def per_tensor(task: Task, cfg: Any, net: nn.Module) -> optim.Optimizer:
    """Build the optimiser for the model's own tensors."""
    _avoid_compiler_import()
    optimizer = (
        task.optimizer(net, cfg) if task.optimizer is not None else _from_recipe(recipes.of(task, cfg), net)
    )
    if type(optimizer) is Muon:
        edition = editions.of_config(cfg)
        optimizer.is_quick = edition.has_quick_muon
        if edition.decays_hidden_weights and not cfg.weight_decay:
            for group in (one for one in optimizer.param_groups if one["orthogonal"]):
                group["weight_decay"] = HIDDEN_DECAY
    return optimizer


def _avoid_compiler_import() -> None:
    """Unwrap the optimiser methods that import torch's compiler only to opt out of it.

    The import costs each process 1.7 s of CPU time and 70 MB (measured, torch 2.13).
    """
    if "torch._dynamo" in sys.modules:
        return
    for name in ("add_param_group", "load_state_dict", "state_dict", "zero_grad"):
        setattr(optim.Optimizer, name, _unwrapped(getattr(optim.Optimizer, name)))
    for kind in _ELEMENTWISE:
        if not hasattr(kind.step, "hooked"):  # torch sets this once the class has an instance
            kind.step = _without_gradients(_unwrapped(kind.step))  # type: ignore[method-assign]


def _unwrapped(method: Callable[..., Any]) -> Callable[..., Any]:
    return getattr(method, "__wrapped__", method)


def _without_gradients(step: Callable[..., Any]) -> Callable[..., Any]:
    """Disable autograd during a step unless the optimiser is differentiable, as torch's wrapper does."""

    @wraps(step)
    def wrapper(self: optim.Optimizer, *args: Any, **kwargs: Any) -> Any:
        with torch.set_grad_enabled(self.defaults["differentiable"]):
            return step(self, *args, **kwargs)

    return wrapper


def _from_recipe(recipe: Recipe, net: nn.Module) -> optim.Optimizer:
    """Build a recipe's optimiser, with torch's defaults for everything else."""
    name = recipe.optimizer
    decay = recipe.weight_decay or (ADAMW_DECAY if name in ("adamw", "muon") else 0.0)
    settings: dict[str, Any] = {"lr": recipe.rate, "weight_decay": decay}
    if name == "muon":
        return Muon(muon_groups(net), **settings)
    if name in ("momentum", "nesterov"):
        settings |= {"momentum": recipe.momentum, "nesterov": name == "nesterov"}
    kind = next((one for one in _ELEMENTWISE if one.__name__.lower() == name), optim.SGD)
    return kind([parameter for parameter in net.parameters() if parameter.requires_grad], **settings)


def rates(optimizer: optim.Optimizer) -> list[float | None]:
    """Return each group's learning rate, or None where the optimiser chooses its own."""
    found = [group.get("lr") for group in optimizer.param_groups]
    return [None if rate is None else float(rate) for rate in found]


def take_step(optimizer: optim.Optimizer, rates: list[float | None], rate: float) -> None:
    """Take a step with these learning rates, multiplied by `rate`."""
    for group, base in zip(optimizer.param_groups, rates, strict=True):
        if base is not None:
            group["lr"] = base * rate
    optimizer.step()


def build_like(optimizer: optim.Optimizer, module: nn.Module, lr: float | None) -> optim.Optimizer:
    """Build an optimiser for `module` with this one's type and first group's settings, or else SGD."""
    parameters = list(module.parameters())
    settings = {name: value for name, value in optimizer.param_groups[0].items() if name != "params"}
    try:
        return type(optimizer)([settings | {"params": parameters, "lr": lr}])  # type: ignore[call-arg]
    except TypeError, ValueError:  # its constructor needs other arguments
        return optim.SGD(parameters, lr=lr or recipes.RATES["momentum"], momentum=Recipe.momentum)


def _flat_slices(
    parameters: list[nn.Parameter], vector: Vector, borders: Collection[int]
) -> list[nn.Parameter]:
    """Cover the trainable parameters with as few slices of the vector as possible."""
    outside = {id(one) for one in vector.frozen.values()}
    offsets = sorted((int(one.storage_offset()), one.numel()) for one in parameters if id(one) not in outside)
    spans: list[tuple[int, int]] = []
    for begin, count in offsets:
        if begin >= vector.spec.trainable:
            break
        joins = spans and spans[-1][1] == begin and begin not in borders
        first = spans.pop()[0] if joins else begin
        spans.append((first, begin + count))
    slices = []
    for begin, end in spans:
        piece = nn.Parameter(vector.flat[begin:end])
        piece.grad = vector.gradient[begin:end]
        slices.append(piece)
    return slices


def state(
    optimizer: optim.Optimizer, device: torch.device | None = None, *, copies: bool = True
) -> TrainingState:
    """Return the optimiser's state, on `device` if given. Raises ManifestError if it cannot be saved."""
    tensors: dict[str, Tensor] = {}
    scalars: dict[str, Number] = {_KIND + type(optimizer).__name__: _layout(optimizer)}
    for index, saved in optimizer.state_dict()["state"].items():
        for name, value in saved.items():
            if isinstance(value, Tensor):
                tensors[f"{index}/{name}"] = value.detach().to(device or value.device, copy=copies)
            elif isinstance(value, Number):
                scalars[f"{index}/{name}"] = value
            else:
                raise ManifestError(
                    f"{type(optimizer).__name__} keeps a {type(value).__name__}, which cannot be saved",
                    "use an optimiser whose state is tensors and numbers",
                )
    if type(optimizer) not in (*_ELEMENTWISE, AdamW):  # others may keep state in their groups
        for index, group in enumerate(optimizer.param_groups):
            kept = {name: value for name, value in group.items() if isinstance(value, Number)}
            scalars |= {f"{_GROUP}{index}/{name}": kept[name] for name in kept if name not in _RATES}
    return tensors, scalars


def restore(
    optimizer: optim.Optimizer,
    tensors: Mapping[str, Tensor],
    scalars: Mapping[str, Number],
    *,
    copies: bool = True,
) -> None:
    """Load what `state` returned. Does nothing if the optimiser's type or parameters differ."""
    kinds = {name: layout for name, layout in scalars.items() if name.startswith(_KIND)}
    if kinds and kinds.get(_KIND + type(optimizer).__name__) not in (_layout(optimizer), True):
        return
    copies &= not has_small_state(optimizer)  # which copies by itself
    saved: dict[int, dict[str, Any]] = {}
    groups = optimizer.state_dict()["param_groups"]
    for key, value in [*tensors.items(), *scalars.items()]:
        prefix, _, name = key.partition("/")
        if prefix.startswith(_GROUP):
            groups[int(prefix.removeprefix(_GROUP))][name] = value
        elif key not in kinds:
            own = value.clone() if isinstance(value, Tensor) and copies else value
            saved.setdefault(int(prefix), {})[name] = own
    # The checkpoint may be of another precision. Torch 2.16 warns that it will stop converting unless told.
    preserving = getattr(optim, "preserve_state_dtype_on_load", nullcontext)
    with preserving(False):
        optimizer.load_state_dict({"state": saved, "param_groups": groups})
    if type(optimizer) in _ELEMENTWISE:
        _scalars_to_cpu(optimizer, saved)


def _layout(optimizer: optim.Optimizer) -> int:
    """Return a checksum of the parameter groups and shapes."""
    shapes = [[tuple(one.shape) for one in group["params"]] for group in optimizer.param_groups]
    return crc32(repr(shapes).encode())


def _scalars_to_cpu(optimizer: optim.Optimizer, saved: dict[int, dict[str, Any]]) -> None:
    """Keep scalar state on the CPU, as torch does: reading it from a GPU would synchronise."""
    parameters = [(group, one) for group in optimizer.param_groups for one in group["params"]]
    for index, (group, parameter) in enumerate(parameters):
        if not (group.get("capturable") or group.get("fused")):
            values = saved.get(index, {})
            counts = {name: v.cpu() for name, v in values.items() if isinstance(v, Tensor) and v.ndim == 0}
            optimizer.state[parameter].update(counts)
