"""Checks of a task's definition: its config, model and data."""

import dataclasses
import hashlib
import time
from collections.abc import Mapping
from typing import Any

import msgspec
import numpy as np
import torch
from torch import Tensor, nn

from p2ptrain.protocol.errors import ManifestError, P2PTrainError
from p2ptrain.protocol.validation import explain
from p2ptrain.trainer.check.context import BATCH_SIZE, CheckContext, TaskError, checked_code
from p2ptrain.trainer.data.loader import Examples, load, load_cached, split, tensors_of
from p2ptrain.trainer.seeds import derive_seed
from p2ptrain.trainer.task import Task, find
from p2ptrain.trainer.weights import packing, plain
from p2ptrain.trainer.weights.codecs import CODECS
from p2ptrain.trainer.weights.importing import abbreviate
from p2ptrain.trainer.weights.vector import Vector, VectorSpec, raw_bytes

SAMPLED = 16
"""Examples inspected per split."""

READ_S = 10.0
"""Time spent reading the remaining examples: one broken file can end a run after hours."""


def check_task(ctx: CheckContext) -> str:
    with checked_code(f"`{ctx.reference}` cannot be imported", "fix its module"):
        task = find(ctx.reference)
    if not isinstance(task.name, str) or not task.name or not isinstance(task.version, str):
        raise TaskError(
            f"the name and version of `{ctx.reference}` must be strings",
            'write Task("name", version="1", …',
        )
    if not isinstance(task.best_by, str):
        raise TaskError("`best_by` of the task must be a string", 'write best_by="dice", or "-error"')
    for field in dataclasses.fields(Task):
        value = getattr(task, field.name)
        if field.name not in ("name", "version", "config", "best_by") and not (
            callable(value) or value is field.default
        ):
            raise TaskError(f"`{field.name}` of the task is a {type(value).__name__}, not a function")
    ctx.task = task
    return f"{task.name}, version {task.version}"


def check_config(ctx: CheckContext) -> str:
    """Build the config and check that a manifest can hold its values."""
    kind = ctx.task.config
    if not (isinstance(kind, type) and dataclasses.is_dataclass(kind)):
        shown = getattr(kind, "__name__", type(kind).__name__)
        raise TaskError(f"the config `{shown}` is not a dataclass", "declare it with @dataclass(frozen=True)")
    for field in dataclasses.fields(kind):
        if field.default is dataclasses.MISSING and field.default_factory is dataclasses.MISSING:
            raise TaskError(f"the setting `{field.name}` has no default", f"write `{field.name}: … = value`")
    with checked_code("the config cannot be built"):
        _check_types(kind())
        ctx.cfg = ctx.task.configure(ctx.settings)
    if not kind.__dataclass_params__.frozen:  # type: ignore[attr-defined]
        raise TaskError("the config is mutable", "declare it with @dataclass(frozen=True)")
    size = getattr(ctx.cfg, "batch_size", BATCH_SIZE)
    if not isinstance(size, int) or size < 1:
        raise TaskError(f"the batch size is {size}", "set `batch_size` to 1 or more")
    return f"{len(dataclasses.fields(kind))} settings"


def _check_types(cfg: Any) -> None:
    kind = type(cfg)
    for field in dataclasses.fields(cfg):
        value = getattr(cfg, field.name)
        if not isinstance(value, bool | int | float | str | None):
            raise TaskError(
                f"the setting `{field.name}` is a {type(value).__name__}, which a manifest cannot hold",
                "use bool, int, float or str",
            )
        try:
            msgspec.convert({field.name: value}, kind)
        except msgspec.ValidationError as error:
            raise TaskError(
                f"a setting's default does not match its declared type: {explain(error)}"
            ) from None


def check_model(ctx: CheckContext) -> str:
    """Build the model twice: peers must get identical models."""
    nets = [ctx.build(derive_seed("start", 0)) for _ in range(2)]
    for net in nets:
        if not isinstance(net, nn.Module):
            raise TaskError(f"`model` returns a {type(net).__name__}, not a torch.nn.Module")
    first, second = (_flat(ctx, net) for net in nets)
    if first.spec != second.spec:
        raise TaskError(
            f"the model is built differently each time: {_difference(first.spec, second.spec)}",
            "derive names and shapes from the config alone",
        )
    unequal = [entry.name for entry, one in first.views(first.flat) if not one.equal(entry.view(second.flat))]
    ours, theirs = (plain.by_name(one.extras.first) for one in (first, second))
    unequal += [name for name, one in ours.items() if not plain.are_equal(one, theirs.get(name, {}))]
    if unequal:
        raise TaskError(
            f"the initial weights differ despite the same seed: {abbreviate(unequal)}",
            "use only torch's global random generator: it is seeded for each start",
        )
    ctx.net = nets[0]
    spec = first.spec
    ctx.figures["parameters"] = spec.trainable
    frozen = spec.count - spec.trainable + sum(one.numel() for one in first.frozen.values())
    return f"{spec.trainable:,} parameters" + (f", and {frozen:,} frozen ones and buffers" if frozen else "")


def _flat(ctx: CheckContext, net: nn.Module) -> Vector:
    try:
        return Vector(net.to(ctx.device), is_foreign=True)
    except ManifestError as error:
        fix = error.hint or "the parameters must be in net.parameters() with requires_grad on"
        raise TaskError(error.message, fix) from None


def _difference(first: VectorSpec, second: VectorSpec) -> str:
    for one, other in zip(first.entries, second.entries, strict=False):
        if one.name != other.name:
            return f"`{one.name}`, then `{other.name}`"
        if one.shape != other.shape:
            return f"`{one.name}` is {one.shape}, then {other.shape}"
    return f"{len(first.entries)} tensors, then {len(second.entries)}"


def check_size(ctx: CheckContext) -> str:
    spec = Vector(ctx.net, is_foreign=True).spec
    try:
        sizes = {codec: packing.blob_bytes(spec, codec) for codec in CODECS}
    except P2PTrainError as error:
        raise TaskError(error.message, "make the model smaller") from None
    ctx.figures["megabytes"] = {codec: size / 1e6 for codec, size in sizes.items()}
    return f"a round sends {sizes['f32'] / 1e3:,.4g} kB as f32, {min(sizes.values()) / 1e3:,.3g} kB at least"


def check_partition(ctx: CheckContext) -> str:
    with checked_code("the data cannot be partitioned"):
        ctx.splits = split(ctx.task, ctx.cfg, ctx.device, ctx.setup)
    training, validation = ctx.splits.training, ctx.splits.validation
    return f"alone, a peer trains on {len(training):,} and validates on {len(validation):,}"


def check_split(ctx: CheckContext, split: str) -> str:
    """Load a split twice: peers partition it, so it must be deterministic."""
    with checked_code(f"the {split} data cannot be loaded"):
        examples = load(ctx.task, ctx.cfg, split)
    with checked_code(f"the {split} data cannot be loaded a second time"):
        again = load_cached.__wrapped__(ctx.task, ctx.cfg, split)
    if len(examples) != len(again):
        raise TaskError(
            f"the {split} data has {len(examples)} examples, then {len(again)}: peers would differ",
            "derive it from the config alone",
        )
    indices = sorted({round(at * (len(examples) - 1) / SAMPLED) for at in range(SAMPLED + 1)})
    first, second = (_digest(ctx, one, split, indices) for one in (examples, again))
    if first != second:
        raise TaskError(
            f"the {split} data is not the same twice: peers would get different examples",
            "sort file names, and use only torch's global random generator, which is seeded",
        )
    ctx.figures |= {f"{split}_examples": len(examples), f"{split}_digest": first}
    return f"{len(examples):,} examples, the same twice{_read_all(ctx, split)}"


def _read_all(ctx: CheckContext, split: str) -> str:
    """Read the examples one by one if training does. Return a remark if time ran out."""
    examples, ends = load(ctx.task, ctx.cfg, split), time.monotonic() + READ_S
    if tensors_of(examples) or hasattr(examples, "batch_at"):
        return ""
    for index in range(len(examples)):
        if time.monotonic() > ends:
            return f"; only the first {index:,} were read"
        with checked_code(f"example {index} of the {split} data cannot be read"):
            examples[index]
    return ""


def _digest(ctx: CheckContext, examples: Examples, split: str, indices: list[int]) -> str:
    digest = hashlib.blake2b(digest_size=8)
    for index in indices:
        ctx.randomness.reseed(index)
        with checked_code(f"example {index} of the {split} data cannot be read"):
            example = examples[index]
        tensors = [leaf for leaf in _leaves(example) if isinstance(leaf, Tensor)]
        if not all(torch.isfinite(tensor).all() for tensor in tensors if tensor.is_floating_point()):
            raise TaskError(
                f"example {index} of the {split} data has NaN or infinity", "remove it, or fill the gaps"
            )
        for leaf in map(_leaf_bytes, _leaves(example)):
            digest.update(len(leaf).to_bytes(8, "big") + leaf)
    return digest.hexdigest()


def _leaves(example: Any) -> list[Any]:
    if isinstance(example, Mapping):
        return [leaf for item in example.values() for leaf in _leaves(item)]
    if isinstance(example, tuple | list):
        return [leaf for item in example for leaf in _leaves(item)]
    return [example]


def _leaf_bytes(leaf: Any) -> bytes:
    if isinstance(leaf, Tensor):
        return bytes(raw_bytes(leaf))
    if hasattr(leaf, "__array_interface__"):  # arrays and Pillow images
        return np.asarray(leaf).tobytes()
    return repr(leaf).encode()
