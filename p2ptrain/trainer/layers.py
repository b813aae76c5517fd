"""Splits a model into a chain of layers, each with one input tensor and one output tensor.

The model is traced with torch.fx. A module that cannot be traced, for example because it branches on data,
stays a single node. A layer starts at a multiplication by weights; normalisation, activation and pooling
belong to the layer before them.
"""

import operator
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from copy import copy
from functools import cached_property
from itertools import pairwise
from typing import Any

import torch
from msgspec import Struct
from torch import Tensor, fx, nn
from torch.autograd.graph import saved_tensors_hooks
from torch.func import functional_call
from torch.fx.node import Argument, map_arg

from p2ptrain.protocol.errors import P2PTrainError
from p2ptrain.protocol.inputs import Layer
from p2ptrain.protocol.types import Ranges
from p2ptrain.trainer.task import summarise_error, user_code
from p2ptrain.trainer.weights.vector import TensorSpec, VectorSpec

_IN_PLACE = (operator.iadd, operator.isub, operator.imul, operator.itruediv, operator.setitem, setattr)

MATRIX = 2
"""Weights with fewer dimensions are scales and biases, which do not start a layer."""


class TracedModel:
    """A model's graph, traced in its current mode. Pass a reason as `opaque` to keep it a single node.

    Attributes:
        ends: the node counts after which exactly one value is live. The last entry is the total.
        notice: what could not be traced and why; may be empty.
    """

    def __init__(self, net: nn.Module, opaque: str = "") -> None:
        self._root = _Root(net)
        with uncompiled(net):
            graph, self.notice = _trace(self._root, opaque)
        self._entry, *nodes = graph.nodes
        self._result: Argument = nodes.pop().args[0]
        self._nodes = nodes
        self.ends = self._find_ends()

    def tensors(self, begin: int, end: int) -> list[Tensor]:
        """Return the parameters and buffers that these nodes use."""
        found: list[Tensor] = []
        for node in self._nodes[begin:end]:
            if node.op == "call_module":
                module = self._root.get_submodule(str(node.target))
                found += [*module.parameters(), *module.buffers()]
            named = [one for one in node.all_input_nodes if one.op == "get_attr"]
            values = [operator.attrgetter(str(one.target))(self._root) for one in named]
            found += [value for value in values if isinstance(value, Tensor)]
        return found

    def piece(self, begin: int, end: int) -> nn.Module:
        """Return a module that runs the nodes from `begin` to `end`, using the model's own submodules."""
        graph = fx.Graph()
        copies = {self._needed[begin]: graph.placeholder("numbers")}

        def copy(node: fx.Node) -> fx.Node:
            if node not in copies:
                copies[node] = graph.node_copy(node, copy)
            return copies[node]

        for node in self._nodes[begin:end]:
            if node.op != "get_attr":  # these are copied on use
                copy(node)
        result = self._result if end == len(self._nodes) else self._needed[end]
        graph.output(map_arg(result, copy))
        return fx.GraphModule(self._root, graph)

    def _find_ends(self) -> list[int]:
        last_use: dict[fx.Node, int] = {}
        for index, node in enumerate(self._nodes):
            last_use |= dict.fromkeys(node.all_input_nodes, index)
        map_arg(self._result, lambda node: last_use.update({node: len(self._nodes)}))
        self._needed, needed, ends = {0: self._entry}, [self._entry], list[int]()
        for index, node in enumerate(self._nodes):
            needed += [node] if node.op != "get_attr" else []
            needed = [one for one in needed if last_use.get(one, -1) > index]
            if len(needed) == 1 and not any(map(self._is_in_place, needed[0].users)):
                self._needed[index + 1] = needed[0]
                ends.append(index + 1)
        return ends if ends and ends[-1] == len(self._nodes) else [*ends, len(self._nodes)]

    def _is_in_place(self, node: fx.Node) -> bool:
        """Return whether a node may modify its input, in which case it stays with the node before."""
        if node.op == "call_module":
            return bool(getattr(self._root.get_submodule(str(node.target)), "inplace", False))
        name = str(getattr(node.target, "__name__", node.target))
        is_named = node.op != "output" and name.endswith("_") and not name.endswith("__")
        return is_named or node.target in _IN_PLACE or bool(node.kwargs.get("inplace"))


class AttributeSnapshot:
    """A snapshot of every module's attributes, for undoing the side effects of tracing."""

    def __init__(self, net: nn.Module) -> None:
        self._kept = [
            (module, dict(vars(module)), {name: copy(value) for name, value in _containers(module)})
            for module in net.modules()
        ]

    def changed(self) -> nn.Module | None:
        """Return a module whose attributes have changed."""
        for module, attributes, contents in self._kept:
            if not _are_same(vars(module), attributes):
                return module
            if not all(_are_same(vars(module)[name], content) for name, content in contents.items()):
                return module
        return None

    def restore(self) -> None:
        for module, attributes, contents in self._kept:
            vars(module).clear()
            vars(module).update(attributes)
            for name, content in contents.items():
                container: Any = attributes[name]
                container.clear()
                (container.extend if isinstance(container, list) else container.update)(content)


def _containers(module: nn.Module) -> list[tuple[str, Any]]:
    return [(name, value) for name, value in vars(module).items() if isinstance(value, dict | list | set)]


def _are_same(now: Any, before: Any) -> bool:
    """Return whether two collections hold the same objects."""
    if isinstance(now, dict):
        return now.keys() == before.keys() and all(now[name] is before[name] for name in now)
    return len(now) == len(before) and all(map(operator.is_, now, before, strict=True))


@contextmanager
def uncompiled(net: nn.Module) -> Iterator[None]:
    """Run a model eagerly even if it was compiled."""
    compiled, net._compiled_call_impl = net._compiled_call_impl, None
    try:
        yield
    finally:
        net._compiled_call_impl = compiled


class _Root(nn.Module):
    """Calls a model with one tensor, so that its other arguments keep their defaults."""

    def __init__(self, net: nn.Module) -> None:
        super().__init__()
        self.net = net
        self.training = net.training

    def forward(self, x: Any) -> Any:
        return self.net(x)


class _Tracer(fx.Tracer):
    """Treats `opaque` module types as leaves, and records the innermost module that fails."""

    def __init__(self, opaque: set[type[nn.Module]]) -> None:
        super().__init__()
        self._opaque = opaque
        self.failed: nn.Module | None = None

    def is_leaf_module(self, module: nn.Module, qualified_name: str) -> bool:
        return type(module) in self._opaque or super().is_leaf_module(module, qualified_name)

    def call_module(
        self, module: nn.Module, forward: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> Any:
        try:
            return super().call_module(module, forward, args, kwargs)
        except Exception:
            self.failed = self.failed or module
            raise


def _trace(root: _Root, notice: str) -> tuple[fx.Graph, str]:
    """Return the graph and a notice about anything that could not be traced."""
    opaque = {type(root.net)} if notice else set[type[nn.Module]]()
    while True:
        tracer, saved = _Tracer(opaque), AttributeSnapshot(root.net)
        rng_state = torch.default_generator.get_state()
        try:
            with user_code("the model cannot be traced"):
                graph = tracer.trace(root)
            if not torch.equal(rng_state, torch.default_generator.get_state()):
                tracer.failed, reason = root.net, "it draws its own random numbers"
            elif (changed := saved.changed()) is not None:
                tracer.failed, reason = changed, "it keeps state between steps"
            else:
                return graph, notice
        except P2PTrainError as error:
            reason = summarise_error(error.__cause__ or error)
        torch.default_generator.set_state(rng_state)
        saved.restore()
        kind = type(tracer.failed or root.net)
        notice = f"{kind.__name__} cannot be traced: {reason}"
        opaque.add(kind)


class GraphSegment(Struct):
    """The nodes up to `end`, and the names of the vector's tensors that they use."""

    end: int
    names: set[str]


class LayerChain:
    """A model's layers and the modules that compute them, in the mode that the model is in.

    Running all layers is bit-identical to calling the model, including random draws, gradients and
    statistics, because they share its modules and weights.

    Args:
        net: its tensors are in the vector that `spec` describes.
        example: the model's input for a few examples.
        opaque: why the model must stay one layer; empty if it may be split.

    Attributes:
        counted: the layers, with their number of values as the cost.
        notice: why there are fewer layers than expected; may be empty.
    """

    def __init__(
        self, net: nn.Module, spec: VectorSpec, example: Tensor | None = None, opaque: str = ""
    ) -> None:
        self._traced = TracedModel(net, opaque)
        self.notice = self._traced.notice
        self._segments = self._group(_entries_by_id(net, spec), _matrices(spec))
        self._segments[-1].names |= {entry.name for entry in spec.entries} - _all_names(self._segments)
        self._net, self._example = net, example
        ranges = [_ranges(spec, segment.names) for segment in self._segments]
        self.counted = tuple(Layer(some, float(sum(end - begin for begin, end in some))) for some in ranges)

    def __len__(self) -> int:
        return len(self._segments)

    @cached_property
    def pieces(self) -> list[nn.Module]:
        """One module per layer."""
        ends = [0, *(segment.end for segment in self._segments)]
        return [self._traced.piece(begin, end) for begin, end in pairwise(ends)]

    @cached_property
    def layers(self) -> tuple[Layer, ...]:
        """The layers, with their forward and backward FLOPs as the cost; `counted` without an example.

        FLOPs depend only on shapes, so all peers agree. Counting takes seconds: torch loads its compiler.
        """
        costs = self._measured[0] or [0] * len(self)
        return tuple(
            Layer(one.ranges, float(cost or one.cost)) for one, cost in zip(self.counted, costs, strict=True)
        )

    def sketch(self) -> tuple[list[float], list[torch.Size]]:
        """Return each layer's rough cost and its output shape at once, for advice. This changes statistics.

        The cost counts only the products of linear layers and convolutions, or else the layer's values.
        """
        costs, shapes, x = [one.cost for one in self.counted], [], self._example

        def count(module: Any, _: object, output: Tensor) -> None:
            products.append(6.0 * output.numel() * module.weight[0].numel())

        with ExitStack() as hooks, torch.no_grad():
            for module in self._net.modules():
                if isinstance(module, nn.Linear | nn.Conv1d | nn.Conv2d | nn.Conv3d):
                    hooks.enter_context(module.register_forward_hook(count))
            for at, piece in enumerate(self.pieces if x is not None else ()):
                products: list[float] = []
                shapes.append(getattr(x := piece(x), "shape", torch.Size()))
                costs[at] = sum(products) or costs[at]
        return costs, shapes

    @property
    def shapes(self) -> list[torch.Size]:
        """Each layer's output shape for the example; empty if unknown."""
        return self._measured[1]

    @property
    def saved_bytes(self) -> list[int]:
        """The activations that each layer keeps of the example for the backward pass; empty if unknown."""
        return self._measured[2]

    def run(self, x: Tensor, first: int = 0, last: int | None = None) -> Tensor:
        """Run the layers `first:last`."""
        for piece in self.pieces[first:last]:
            x = piece(x)
        return x

    def ranges(self, first: int, last: int) -> Ranges:
        """Return the vector ranges of the layers `first:last`."""
        return _merge_ranges(one for layer in self.counted[first:last] for one in layer.ranges)

    def _group(self, entries: dict[int, TensorSpec], matrices: set[str]) -> list[GraphSegment]:
        """Start a layer at each segment that has a matrix, unless it shares a tensor with an earlier one."""
        segments: list[GraphSegment] = []
        for begin, end in pairwise([0, *self._traced.ends]):
            used = [entries.get(id(tensor)) for tensor in self._traced.tensors(begin, end)]
            names = {entry.name for entry in used if entry is not None}
            if segments and not (names & matrices and segments[-1].names & matrices):
                names |= segments.pop().names
            segments.append(GraphSegment(end, names))
            self._merge_tied(segments)
        return segments

    def _merge_tied(self, segments: list[GraphSegment]) -> None:
        """Merge all segments from the first that shares a tensor with the last."""
        for at, segment in enumerate(segments[:-1]):
            if shared := segment.names & segments[-1].names:
                self.notice = self.notice or f"a later layer shares `{min(shared)}` with layer {at + 1}"
                joined = GraphSegment(segments[-1].end, _all_names(segments[at:]))
                segments[at:] = [joined]
                return

    @cached_property
    def _measured(self) -> tuple[list[int], list[torch.Size], list[int]]:
        """Each layer's FLOPs, output shape and saved bytes; empty if they cannot be determined."""
        if self._example is None:
            return [], [], []
        x, costs, shapes, sizes = self._example.to("meta"), [], [], []
        saved = AttributeSnapshot(self._net)
        try:
            with uncompiled(self._net), user_code("the model cannot run on the meta device"):
                for at, piece in enumerate(self.pieces):
                    x, cost, size = _count_flops(piece, x, at > 0)
                    sizes.append(size)
                    costs.append(cost)
                    shapes.append(x.shape)
        except P2PTrainError:
            return [], [], []
        finally:
            saved.restore()
        return costs, shapes, sizes


def _count_flops(piece: nn.Module, x: Tensor, needs_gradient: bool) -> tuple[Tensor, int, int]:
    """Return a module's output, its forward and backward FLOPs, and the bytes of activations between them."""
    tensors = [*piece.named_parameters(), *piece.named_buffers()]
    own = {name: torch.empty_like(one, device="meta") for name, one in tensors}
    for name, one in tensors:
        own[name].requires_grad_(one.requires_grad)
    x = x.detach().requires_grad_(needs_gradient and x.is_floating_point())
    saved: dict[int, Tensor] = {}

    def keep(tensor: Tensor) -> Tensor:
        base = tensor if tensor._base is None else tensor._base
        saved[id(base)] = base
        return tensor

    from torch.utils.flop_counter import FlopCounterMode  # it loads Triton

    with FlopCounterMode(display=False) as counter, saved_tensors_hooks(keep, lambda tensor: tensor):
        result: Tensor = functional_call(piece, own, (x,))
        if result.requires_grad:
            result.backward(torch.empty_like(result))  # type: ignore[no-untyped-call]
    for one in own.values():
        saved.pop(id(one), None)
    return result.detach(), counter.get_total_flops(), sum(one.nbytes for one in saved.values())


def _entries_by_id(net: nn.Module, spec: VectorSpec) -> dict[int, TensorSpec]:
    tensors: dict[str, Tensor] = {**dict(net.named_parameters()), **dict(net.named_buffers())}
    return {id(tensors[entry.name]): entry for entry in spec.entries}


def _matrices(spec: VectorSpec) -> set[str]:
    """Return the tensors that start a layer: the matrices or, if there are none, all trainable ones."""
    trained = [entry for entry in spec.entries if entry.offset < spec.trainable]
    matrices = {entry.name for entry in trained if len(entry.shape) >= MATRIX}
    return matrices or {entry.name for entry in trained}


def _all_names(segments: Iterable[GraphSegment]) -> set[str]:
    return set[str]().union(*(segment.names for segment in segments))


def _ranges(spec: VectorSpec, names: set[str]) -> Ranges:
    return _merge_ranges((one.offset, one.offset + one.count) for one in spec.entries if one.name in names)


def _merge_ranges(ranges: Iterable[tuple[int, int]]) -> Ranges:
    """Sort ranges and merge adjacent ones."""
    joined: list[tuple[int, int]] = []
    for begin, end in sorted(ranges):
        touches = bool(joined) and joined[-1][1] == begin
        joined.append((joined.pop()[0] if touches else begin, end))
    return tuple(one for one in joined if one[0] < one[1])


class ModelProxy(nn.Module):
    """Stands in for a model in a task's loss: calls go to `compute`, other attributes to the model."""

    def __init__(self, net: nn.Module, compute: Callable[..., Any]) -> None:
        super().__init__()
        self.net = net
        self.training = net.training
        self._compute = compute

    def forward(self, *args: Any, **kwargs: Any) -> Any:
        return self._compute(*args, **kwargs)

    def __getattr__(self, name: str) -> Any:
        try:
            return super().__getattr__(name)
        except AttributeError:
            return getattr(super().__getattr__("net"), name)


def model_input(loss: Callable[[nn.Module, Any], Any], net: nn.Module, batch: Any) -> Tensor | None:
    """Return the tensor that a loss passes to the model, or None unless it passes exactly one.

    Errors in the loss are ignored here, unless memory is full; they surface in training.
    """

    def stop(*args: Any, **kwargs: Any) -> Any:
        raise _ModelCalled(args, kwargs)

    try:
        with user_code("the loss fails"):
            loss(ModelProxy(net, stop), batch)
    except _ModelCalled as entered:
        args, kwargs = entered.args
        return args[0] if len(args) == 1 and not kwargs and isinstance(args[0], Tensor) else None
    except P2PTrainError as error:
        if isinstance(error.__cause__, torch.OutOfMemoryError):
            raise error.__cause__ from None
    return None


class _ModelCalled(BaseException):
    """Aborts the loss once it has called the model."""
