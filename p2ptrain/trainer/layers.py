"""What a task's loss is given in place of its net, so that a part of it is trained by the task's own loss.

A net as a chain of layers: pieces that one tensor enters and one leaves.

A layer begins where something is multiplied by weights: normalisation, activation, pooling and the like
belong to what comes before them.

What a net does with the tensor that enters it, step by step, and where it can be cut.

torch.fx follows a tensor through the net's own code. What cannot be followed, as an `if` about numbers,
stays one step, together with the module that it stands in.
"""

import operator
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from copy import copy
from functools import cached_property
from itertools import pairwise
from typing import Any

import torch
from msgspec import Struct
from torch import Tensor, fx, nn
from torch.func import functional_call
from torch.fx.node import Argument, map_arg
from torch.utils.flop_counter import FlopCounterMode

from p2ptrain.protocol.errors import P2PTrainError
from p2ptrain.protocol.inputs import Layer
from p2ptrain.protocol.types import Ranges
from p2ptrain.trainer.task_errors import blame, own_code
from p2ptrain.trainer.weights.vector import Entry, Spec

_IN_PLACE = (operator.iadd, operator.isub, operator.imul, operator.itruediv, operator.setitem, setattr)


class Followed:
    """The steps of a net, in the mode that it is in now: that is what its code sees as `self.training`.

    Args:
        closed: why the net must stay one step; empty if it may be followed.

    Attributes:
        ends: after how many steps exactly one value is still needed; all of them are the last entry.
        notice: what could not be followed, and why; may be empty.
    """

    def __init__(self, net: nn.Module, closed: str = "") -> None:
        self._root = _Root(net)
        with plainly(net):
            graph, self.notice = _follow(self._root, closed)
        self._entry, *nodes = graph.nodes
        self._result: Argument = nodes.pop().args[0]
        self._nodes = nodes
        self.ends = self._find_ends()

    def tensors(self, begin: int, end: int) -> list[Tensor]:
        """Return the parameters and buffers that these steps use."""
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
        """Return a module that takes what is needed after `begin` steps, and returns what is after `end`.

        It calls the net's own modules.
        """
        graph = fx.Graph()
        copies = {self._needed[begin]: graph.placeholder("numbers")}

        def copy(node: fx.Node) -> fx.Node:
            if node not in copies:
                copies[node] = graph.node_copy(node, copy)
            return copies[node]

        for node in self._nodes[begin:end]:
            if node.op != "get_attr":  # these are wherever they are used
                copy(node)
        result = self._result if end == len(self._nodes) else self._needed[end]
        graph.output(map_arg(result, copy))
        return fx.GraphModule(self._root, graph)

    def _find_ends(self) -> list[int]:
        last_use: dict[fx.Node, int] = {}
        for place, node in enumerate(self._nodes):
            last_use |= dict.fromkeys(node.all_input_nodes, place)
        map_arg(self._result, lambda node: last_use.update({node: len(self._nodes)}))
        self._needed, needed, ends = {0: self._entry}, [self._entry], list[int]()
        for place, node in enumerate(self._nodes):
            needed += [node] if node.op != "get_attr" else []
            needed = [one for one in needed if last_use.get(one, -1) > place]
            if len(needed) == 1 and not any(map(self._is_in_place, needed[0].users)):
                self._needed[place + 1] = needed[0]
                ends.append(place + 1)
        return ends if ends and ends[-1] == len(self._nodes) else [*ends, len(self._nodes)]

    def _is_in_place(self, node: fx.Node) -> bool:
        """Say whether a step may write into what enters it: it belongs to the step before, then."""
        if node.op == "call_module":
            return bool(getattr(self._root.get_submodule(str(node.target)), "inplace", False))
        name = str(getattr(node.target, "__name__", node.target))
        is_named = node.op != "output" and name.endswith("_") and not name.endswith("__")
        return is_named or node.target in _IN_PLACE or bool(node.kwargs.get("inplace"))


class Memory:
    """What the modules of a net have as attributes, so that following it leaves nothing there."""

    def __init__(self, net: nn.Module) -> None:
        self._kept = [
            (module, dict(vars(module)), {name: copy(value) for name, value in _holders(module)})
            for module in net.modules()
        ]

    def changed(self) -> nn.Module | None:
        """Return a module that has other attributes now."""
        for module, attributes, contents in self._kept:
            if not _are_same(vars(module), attributes):
                return module
            if not all(_are_same(vars(module)[name], content) for name, content in contents.items()):
                return module
        return None

    def restore(self) -> None:
        """Give all modules back what they had."""
        for module, attributes, contents in self._kept:
            vars(module).clear()
            vars(module).update(attributes)
            for name, content in contents.items():
                holder: Any = attributes[name]
                holder.clear()
                (holder.extend if isinstance(holder, list) else holder.update)(content)


def _holders(module: nn.Module) -> list[tuple[str, Any]]:
    return [(name, value) for name, value in vars(module).items() if isinstance(value, dict | list | set)]


def _are_same(now: Any, before: Any) -> bool:
    """Say whether two collections hold the same objects."""
    if isinstance(now, dict):
        return now.keys() == before.keys() and all(now[name] is before[name] for name in now)
    return len(now) == len(before) and all(map(operator.is_, now, before))


@contextmanager
def plainly(net: nn.Module) -> Iterator[None]:
    """Have a net computed by its own code, even if it was compiled."""
    compiled, net._compiled_call_impl = net._compiled_call_impl, None
    try:
        yield
    finally:
        net._compiled_call_impl = compiled


class _Root(nn.Module):
    """Has one tensor enter a net: other arguments are as its code says."""

    def __init__(self, net: nn.Module) -> None:
        super().__init__()
        self.net = net
        self.training = net.training

    def forward(self, numbers: Any) -> Any:
        return self.net(numbers)


class _Follower(fx.Tracer):
    """Takes modules of these kinds as one step; remembers the innermost one that could not be followed."""

    def __init__(self, closed: set[type[nn.Module]]) -> None:
        super().__init__()
        self._closed = closed
        self.stuck: nn.Module | None = None

    def is_leaf_module(self, module: nn.Module, qualified_name: str) -> bool:
        return type(module) in self._closed or super().is_leaf_module(module, qualified_name)

    def call_module(
        self, module: nn.Module, forward: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> Any:
        try:
            return super().call_module(module, forward, args, kwargs)
        except Exception:
            self.stuck = self.stuck or module
            raise


def _follow(root: _Root, notice: str) -> tuple[fx.Graph, str]:
    """Return the graph, and what could not be followed."""
    closed = {type(root.net)} if notice else set[type[nn.Module]]()
    while True:
        follower, drawn, remembered = _Follower(closed), torch.default_generator.get_state(), Memory(root.net)
        try:
            with own_code("the net cannot be followed"):
                graph = follower.trace(root)
            if not torch.equal(drawn, torch.default_generator.get_state()):
                follower.stuck, reason = root.net, "its code draws random numbers itself"
            elif (changed := remembered.changed()) is not None:
                follower.stuck, reason = changed, "it remembers something from step to step"
            else:
                return graph, notice
        except P2PTrainError as error:
            reason = blame(error.__cause__ or error)
        torch.default_generator.set_state(drawn)
        remembered.restore()
        kind = type(follower.stuck or root.net)
        notice = f"the inside of {kind.__name__} cannot be followed: {reason}"
        closed.add(kind)


MATRIX = 2
"""Weights of fewer dimensions are scales and shifts: they do not begin a layer."""


class Part(Struct):
    """Steps of a net up to `end`, and the names of the vector's tensors that they use."""

    end: int
    names: set[str]


class Chain:
    """The layers of a net, and the pieces that compute them.

    All pieces in order give what the net gives, bit by bit, and draw the same random numbers: they call its
    own modules, with its own weights, whose gradients and statistics change as if the net had been called.
    They are for training: what code does in the other mode is not in them.

    Args:
        net: in training mode; its tensors are those of the vector.
        spec: of the vector.
        example: what enters the net, for a few examples.
        closed: why the net must stay one layer; empty if it may be cut.

    Attributes:
        counted: where their numbers are, and how many, as their cost.
        notice: why there are fewer layers than one might expect; empty if there is nothing to say.
    """

    def __init__(self, net: nn.Module, spec: Spec, example: Tensor | None = None, closed: str = "") -> None:
        self._steps = Followed(net, closed)
        self.notice = self._steps.notice
        self._parts = self._group(_entries_by_id(net, spec), _matrices(spec))
        self._parts[-1].names |= {entry.name for entry in spec.entries} - _all_names(self._parts)
        self._net, self._example = net, example
        ranges = [_ranges(spec, part.names) for part in self._parts]
        self.counted = tuple(Layer(some, float(sum(end - begin for begin, end in some))) for some in ranges)

    def __len__(self) -> int:
        return len(self._parts)

    @cached_property
    def pieces(self) -> list[nn.Module]:
        """One a layer: it takes what leaves the layer before, and returns what leaves its own."""
        ends = [0, *(part.end for part in self._parts)]
        return [self._steps.piece(begin, end) for begin, end in pairwise(ends)]

    @cached_property
    def layers(self) -> tuple[Layer, ...]:
        """The layers with what they cost: products of numbers, forward and backward, for the examples.

        It follows from shapes alone, so all peers find the same. Without examples, costs are as `counted`.
        To find out takes seconds: torch loads its compiler.
        """
        costs = self._measured[0] or [0] * len(self)
        return tuple(
            Layer(one.ranges, float(cost or one.cost)) for one, cost in zip(self.counted, costs, strict=True)
        )

    @property
    def shapes(self) -> list[torch.Size]:
        """Of what leaves each layer, for the examples; empty if unknown."""
        return self._measured[1]

    def run(self, numbers: Tensor, first: int = 0, last: int | None = None) -> Tensor:
        """Compute the layers from the first to before the last, of what enters the first."""
        for piece in self.pieces[first:last]:
            numbers = piece(numbers)
        return numbers

    def ranges(self, first: int, last: int) -> Ranges:
        """Return the numbers of the layers from the first to before the last."""
        return _joined(one for layer in self.counted[first:last] for one in layer.ranges)

    # -- how it is cut -----------------------------------------------------------------------------

    def _group(self, entries: dict[int, Entry], matrices: set[str]) -> list[Part]:
        """Begin a layer with each part that has a matrix, unless it shares something with one before."""
        parts: list[Part] = []
        for begin, end in pairwise([0, *self._steps.ends]):
            used = [entries.get(id(tensor)) for tensor in self._steps.tensors(begin, end)]
            names = {entry.name for entry in used if entry is not None}
            if parts and not (names & matrices and parts[-1].names & matrices):
                names |= parts.pop().names
            parts.append(Part(end, names))
            self._join_sharing(parts)
        return parts

    def _join_sharing(self, parts: list[Part]) -> None:
        """Join the last part with the first that has a tensor of it, and with all between them."""
        for at, part in enumerate(parts[:-1]):
            if shared := part.names & parts[-1].names:
                self.notice = self.notice or f"a part near the end shares `{min(shared)}` with layer {at + 1}"
                joined = Part(parts[-1].end, _all_names(parts[at:]))
                parts[at:] = [joined]
                return

    @cached_property
    def _measured(self) -> tuple[list[int], list[torch.Size]]:
        """The products of each layer and the shape of what leaves it; nothing if that cannot be found out."""
        if self._example is None:
            return [], []
        numbers, costs, shapes = self._example.to("meta"), [], []
        remembered = Memory(self._net)
        try:
            with plainly(self._net), own_code("the net cannot be computed without numbers"):
                for at, piece in enumerate(self.pieces):
                    numbers, cost = _products(piece, numbers, at > 0)
                    costs.append(cost)
                    shapes.append(numbers.shape)
        except P2PTrainError:
            return [], []
        finally:
            remembered.restore()
        return costs, shapes


def _products(piece: nn.Module, numbers: Tensor, needs_gradient: bool) -> tuple[Tensor, int]:
    """Return what leaves a piece, and the products of numbers that it takes to compute and to train."""
    tensors = [*piece.named_parameters(), *piece.named_buffers()]
    own = {name: torch.empty_like(one, device="meta") for name, one in tensors}
    for name, one in tensors:
        own[name].requires_grad_(one.requires_grad)
    numbers = numbers.detach().requires_grad_(needs_gradient and numbers.is_floating_point())
    with FlopCounterMode(display=False) as counter:
        result: Tensor = functional_call(piece, own, (numbers,))
        if result.requires_grad:
            result.backward(torch.empty_like(result))  # type: ignore[no-untyped-call]
    return result.detach(), counter.get_total_flops()


def _entries_by_id(net: nn.Module, spec: Spec) -> dict[int, Entry]:
    tensors: dict[str, Tensor] = {**dict(net.named_parameters()), **dict(net.named_buffers())}
    return {id(tensors[entry.name]): entry for entry in spec.entries}


def _matrices(spec: Spec) -> set[str]:
    """Return the names of what begins a layer; in a net of scales and shifts, of all that is trained."""
    trained = [entry for entry in spec.entries if entry.offset < spec.trainable]
    matrices = {entry.name for entry in trained if len(entry.shape) >= MATRIX}
    return matrices or {entry.name for entry in trained}


def _all_names(parts: Iterable[Part]) -> set[str]:
    return set[str]().union(*(part.names for part in parts))


def _ranges(spec: Spec, names: set[str]) -> Ranges:
    return _joined((one.offset, one.offset + one.count) for one in spec.entries if one.name in names)


def _joined(ranges: Iterable[tuple[int, int]]) -> Ranges:
    """Return ranges in order; those that touch become one."""
    joined: list[tuple[int, int]] = []
    for begin, end in sorted(ranges):
        touches = bool(joined) and joined[-1][1] == begin
        joined.append((joined.pop()[0] if touches else begin, end))
    return tuple(one for one in joined if one[0] < one[1])


class Standin(nn.Module):
    """Computes something else when it is called, and has all else from the net.

    Args:
        compute: takes what the loss gives to the net.
    """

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


def entering(loss: Callable[[nn.Module, Any], Any], net: nn.Module, batch: Any) -> Tensor | None:
    """Return the tensor that a loss gives to the net; None if it gives anything else, or nothing.

    A loss that fails shows it where it is taken for training.
    """

    def stop(*args: Any, **kwargs: Any) -> Any:
        raise _Entered(args, kwargs)

    try:
        with own_code("the loss fails"):
            loss(Standin(net, stop), batch)
    except _Entered as entered:
        args, kwargs = entered.args
        return args[0] if len(args) == 1 and not kwargs and isinstance(args[0], Tensor) else None
    except P2PTrainError:
        return None
    return None


class _Entered(BaseException):
    """The net was called: nothing went wrong."""
