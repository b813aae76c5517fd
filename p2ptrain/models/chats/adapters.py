"""Summarises a member's adapter, and combines the members' summaries into one adapter of the same rank.

The mean of two adapters halves what each has learnt, and their sum doubles what they have in common. So a
summary also has the main directions of each layer's inputs on its author's chats. For each layer, the
combined adapter is the one whose outputs are nearest to every member's own, on that member's inputs. That is
RegMean (Jin 2023, arXiv 2212.09849), with inputs of low rank, and the best result of the adapters' rank.

Summaries are claims. Each one's inputs are scaled to the same size, and absurd numbers are refused. Nothing
here can tell false answers from true ones.
"""

from collections.abc import Callable, Generator, Iterable
from contextlib import ExitStack
from statistics import median_low
from typing import Any, NamedTuple

import safetensors
import safetensors.torch
import torch
from torch import Tensor, nn
from torch.nn.utils.rnn import pad_sequence

from p2ptrain.data import reader
from p2ptrain.data.config import Config
from p2ptrain.data.tokens.examples import ExampleSet
from p2ptrain.protocol.errors import WeightsError
from p2ptrain.protocol.summaries import ADAPTER_DIRECTIONS
from p2ptrain.protocol.types import BlobId
from p2ptrain.trainer.weights.evaluate import evaluating

TOKENS_MAX, INPUT_BYTES_MAX = 2048, 10**9
"""The inputs of so many tokens are kept to find the directions, or fewer if they would need more memory."""

CHAT_TOKENS_MAX = 256
"""So that long chats leave room for several."""

CHATS_AT_ONCE = 4
CHATS_MAX = 256

REST_MIN = 0.01
"""The least share of a layer's inputs that counts as lying in any direction."""

SIZE_RATIO_MAX = 4.0
"""A member counts by the root of its examples, but at most as one with so many times the usual number."""

VALUE_MAX = 100.0
"""No trained adapter has a value near this."""


class Summary(NamedTuple):
    """One member's adapter, and what it is used on.

    values: each trained parameter, as float16.
    directions: for each layer, float16 of shape (count, inputs). The mean outer product of its inputs, scaled
        to a trace of 1, is about `directions.T @ directions`, and the rest lies in all directions alike.
    """

    examples: int
    values: list[Tensor]
    directions: list[Tensor]

    def encode(self) -> bytes:
        """Layers that have the inputs of the one before, as keys and values do, store none."""
        tensors = {"examples": torch.tensor(self.examples)}
        tensors |= {f"values.{at}": one.contiguous() for at, one in enumerate(self.values)}
        for at, one in enumerate(self.directions):
            if not at or one is not self.directions[at - 1]:
                tensors[f"directions.{at}"] = one.contiguous()
        return safetensors.torch.save(tensors)


class Layer(NamedTuple):
    """A layer with an adapter, which adds `up @ down` to its weight. Both are places among the parameters."""

    module: nn.Module
    down: int
    up: int


class Adapters:
    """The task's `Head`. `examples` returns this member's training data."""

    def __init__(self, cfg: Config, examples: Callable[[], Any]) -> None:
        self._cfg = cfg
        self._examples = examples

    def stamp(self) -> str:
        return reader.digest(self._cfg)

    def parameters(self, net: nn.Module) -> list[nn.Parameter]:
        return [one for one in net.parameters() if one.requires_grad]

    def _layers(self, net: nn.Module) -> list[Layer]:
        places = {one: at for at, one in enumerate(self.parameters(net))}
        adapted: list[Any] = [one for one in net.modules() if getattr(one, "lora_A", None)]
        return [
            Layer(one, *(places[part[name].weight] for part in (one.lora_A, one.lora_B)))
            for one in adapted
            for name in one.lora_A
        ]

    def summarise(self, net: nn.Module) -> Generator[float, None, tuple[bytes, int] | None]:
        examples, layers, parameters = self._examples(), self._layers(net), self.parameters(net)
        widths = [parameters[one.down].shape[1] for one in layers]
        room = min(TOKENS_MAX, INPUT_BYTES_MAX // (2 * sum(widths)))
        seen = [[torch.zeros(0, width, dtype=torch.float16)] for width in widths]
        count = 0
        for tokens, is_wanted in _batches(examples):
            _see(net, layers, tokens, is_wanted, seen)
            count += int(is_wanted.sum())
            yield min(1.0, count / room) / 2
            if count >= room:
                break
        directions = list[Tensor]()
        for at, parts in enumerate(seen):
            is_repeated = at and len(parts) > 1 and parts[-1] is seen[at - 1][-1]
            directions.append(directions[-1] if is_repeated else _directions(torch.cat(parts)))
            yield (1 + at / len(seen)) / 2
        values = [one.detach().to("cpu", torch.float16) for one in parameters]
        return Summary(len(examples), values, directions).encode(), len(examples)

    @torch.no_grad()
    def solve(
        self, net: nn.Module, blobs: Iterable[BlobId], read: Callable[[BlobId], bytes]
    ) -> dict[BlobId, str]:
        """Without any summary, the adapter stays as it is."""
        parameters, layers = self.parameters(net), self._layers(net)
        summaries, refused = list[Summary](), dict[BlobId, str]()
        for blob in blobs:
            content = read(blob)
            try:
                summaries.append(decode(content, parameters, layers))
            except WeightsError as error:
                refused[blob] = error.message
        for parameter, values in zip(
            parameters, combined(summaries, layers) if summaries else (), strict=False
        ):
            parameter.copy_(values)
        return refused


# -- summarising -----------------------------------------------------------------------------------------


def _batches(examples: Any) -> Iterable[tuple[Tensor, Tensor]]:
    """Yield padded tokens from all over a file, and which of them count. A shared start counts once."""
    chosen = torch.randperm(len(examples), generator=torch.Generator().manual_seed(0))[:CHATS_MAX]
    first = None
    for some in torch.split(chosen, CHATS_AT_ONCE):
        rows = [_tokens(examples, at) for at in some.tolist()]
        counted = []
        for row in rows:
            both = 0 if first is None else min(len(row), len(first))
            shared = 0 if first is None else int((row[:both] == first[:both]).cumprod(0).sum())
            first = row if first is None else first
            is_new = torch.arange(len(row)) >= shared
            counted.append(is_new & (torch.randperm(len(row)) < CHAT_TOKENS_MAX))
        yield pad_sequence(rows, batch_first=True), pad_sequence(counted, batch_first=True)


def _tokens(examples: Any, at: int) -> Tensor:
    """A friend's files may have plain text."""
    tokens: Tensor = examples.plain(at)["input_ids"] if isinstance(examples, ExampleSet) else examples[at]
    return tokens[:-1]


def _see(net: Any, layers: list[Layer], tokens: Tensor, is_wanted: Tensor, seen: list[list[Tensor]]) -> None:
    """Append each layer's inputs, scaled to a length of 1, since those of a few tokens are far longer."""
    last: list[Tensor] = []

    def hook(parts: list[Tensor], given: Tensor) -> None:
        if not last or last[0] is not given:
            rows = given.reshape(-1, given.shape[-1])
            if len(rows) == is_wanted.numel():  # an expert gets only some
                rows = rows[is_wanted.flatten().to(rows.device)]
            last[:] = given, nn.functional.normalize(rows.float(), dim=1).to("cpu", torch.float16)
        parts.append(last[1])

    with ExitStack() as hooks, evaluating(net):
        for layer, parts in zip(layers, seen, strict=True):
            hooks.enter_context(
                layer.module.register_forward_pre_hook(lambda _, given, parts=parts: hook(parts, given[0]))
            )
        net.get_decoder()(input_ids=tokens.to(net.device), use_cache=False)


def _directions(inputs: Tensor) -> Tensor:
    rows = inputs.float().nan_to_num() / max(1, len(inputs)) ** 0.5
    count = min(ADAPTER_DIRECTIONS, *rows.shape)
    if not count:
        return inputs[:0]
    _, lengths, vectors = torch.svd_lowrank(rows, q=min(count + 8, *rows.shape))
    return (vectors * lengths).T[:count].to(torch.float16)


# -- combining -------------------------------------------------------------------------------------------


def decode(content: bytes, parameters: list[nn.Parameter], layers: list[Layer]) -> Summary:
    """Read a member's summary for this model. Raises WeightsError, with the end of a sentence."""
    try:
        tensors = safetensors.torch.load(content)
        examples = int(tensors.pop("examples"))
        values = [tensors[f"values.{at}"] for at in range(len(parameters))]
        directions = [tensors["directions.0"]]
    except safetensors.SafetensorError, TypeError, KeyError, ValueError, RuntimeError, OverflowError:
        raise WeightsError("cannot be read") from None
    for at in range(1, len(layers)):
        directions.append(tensors.get(f"directions.{at}", directions[-1]))
    fits = all(one.shape == other.shape for one, other in zip(values, parameters, strict=True)) and all(
        one.shape[1:] == values[layer.down].shape[1:] and len(one) <= ADAPTER_DIRECTIONS
        for one, layer in zip(directions, layers, strict=True)
    )
    if not fits or examples < 1 or any(one.dtype != torch.float16 for one in tensors.values()):
        raise WeightsError("is not of this model")
    if not all((one.abs() <= VALUE_MAX).all() for one in tensors.values()):
        raise WeightsError("has numbers that are far too large")
    return Summary(examples, values, directions)


def combined(summaries: list[Summary], layers: list[Layer]) -> list[Tensor]:
    """Return each parameter as float16. That hides how processors round, so all members get the same bits."""
    if len(summaries) == 1:
        return summaries[0].values
    usual = median_low(one.examples for one in summaries)
    sizes = torch.tensor([one.examples / usual for one in summaries], dtype=torch.float64)
    shares = sizes.clamp(1 / SIZE_RATIO_MAX, SIZE_RATIO_MAX).sqrt()
    shares /= shares.sum()
    # The rows of new tokens, which are all that is not in a layer's adapter.
    found = [
        torch.tensordot(shares, torch.stack(parts).double(), 1)
        for parts in zip(*(one.values for one in summaries), strict=True)
    ]
    for at, layer in enumerate(layers):
        downs, ups = ([one.values[place].double() for one in summaries] for place in (layer.down, layer.up))
        directions = [one.directions[at].double() for one in summaries]
        found[layer.down], found[layer.up] = _combined_layer(downs, ups, directions, shares)
    return [one.clamp(-VALUE_MAX, VALUE_MAX).half() for one in found]


def _combined_layer(
    downs: list[Tensor], ups: list[Tensor], directions: list[Tensor], shares: Tensor
) -> tuple[Tensor, Tensor]:
    """Minimise the sum of |(up @ down - member's) x|² over each member's inputs x.

    With a member's mean outer product G, the best of any rank is sum(up down G) sum(G)⁻¹.
    """
    rank, width = downs[0].shape
    weighted, scaled, rest = [], [], 0.0
    for down, own, share in zip(downs, directions, shares.tolist(), strict=True):
        known = float(own.square().sum())
        main = own * (share / max(1.0, known)) ** 0.5
        elsewhere = share * max(REST_MIN, 1 - known) / width
        weighted.append(down @ main.T @ main + elsewhere * down)
        scaled.append(main)
        rest += elsewhere
    seen, main = torch.cat(weighted), torch.cat(scaled)
    if len(main) > width:  # many members
        main = torch.linalg.qr(main, mode="r").R
    inner = main @ main.T + rest * torch.eye(len(main), dtype=main.dtype)
    whole = (seen - torch.linalg.solve(inner, main @ seen.T).T @ main) / rest  # Woodbury's identity
    # The outputs that vary most on those inputs are kept.
    basis, mixing = torch.linalg.qr(torch.cat(ups, 1))
    kept = torch.linalg.eigh(mixing @ whole @ seen.T @ mixing.T).eigenvectors[:, -rank:]
    down, up = kept.T @ mixing @ whole, basis @ kept
    return _as_trained(down, up, downs[0])


def _as_trained(down: Tensor, up: Tensor, usual: Tensor) -> tuple[Tensor, Tensor]:
    """Give the rows the length of trained ones, so that training can go on, and a sign that all agree on."""
    missing = len(usual) - len(down)  # the layer has fewer outputs than the rank
    down, up = nn.functional.pad(down, (0, 0, 0, missing)), nn.functional.pad(up, (0, missing))
    lengths = down.norm(dim=1)
    signs = down.gather(1, down.abs().argmax(1, keepdim=True))[:, 0].sign()
    factors = signs * lengths / usual.norm(dim=1).mean().clamp(min=1e-3)
    is_used = lengths > 1e-9
    return torch.where(is_used[:, None], down / factors[:, None], usual), up * factors * is_used
