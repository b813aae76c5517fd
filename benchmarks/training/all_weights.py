"""Continues small bases on another language: all weights against adapters, for equal time on an 8 GB GPU.

    python -m benchmarks.training.all_weights general.jsonl language.jsonl small large

Both files have a `text` on each line. The bases stand in for Qwen3-0.6B and Qwen3-1.7B, and have seen the
language in 1 % of their text. Each way gets the tokens that the plan counts for it in the same time, and its
own best learning rate. On a GPU, the bases are larger.
"""

import json
import random
from collections.abc import Callable
from copy import deepcopy
from functools import cache
from math import log2
from pathlib import Path
from typing import NamedTuple

import click
import numpy as np
import torch
from tokenizers import Tokenizer, models, pre_tokenizers, trainers
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from benchmarks.store import store
from p2ptrain.models.gpt import Llama, LlamaSize
from p2ptrain.models.token_rows import RATE_PER_WEIGHT

DEVICE = torch.device("cuda" if torch.cuda.is_available() else "cpu")
if DEVICE.type == "cuda":
    CONTEXT, GENERAL_TOKENS, OWN_TOKENS, BASE_TOKENS, BASE_BATCH = 256, 4096, 2048, 120e6, 128
    SIZES = {"small": (192, 4), "large": (384, 4)}  # the width and the layers
else:
    CONTEXT, GENERAL_TOKENS, OWN_TOKENS, BASE_TOKENS, BASE_BATCH = 64, 512, 384, 3e6, 32
    SIZES = {"small": (64, 2), "large": (128, 2)}

HELD_WINDOWS = 1024

LENGTHS = (0.1, 1.0, 10.0)
"""Tokens for each of the small base's parameters. Twelve people's fortnight gives Qwen3-0.6B about 11."""


class Way(NamedTuple):
    """speed: its tokens for each that all weights of Qwen3-0.6B get, as counted for an RTX 4060."""

    name: str
    rank: int
    speed: float
    first_rate: float


WAYS = {
    "small": (
        Way("all weights", 0, 1.0, 2e-3),
        Way("adapters", SIZES["small"][0] * 256 // 1024, 1.3, 4e-3),
    ),
    "large": (Way("adapters of a larger base", SIZES["large"][0] * 256 // 2048, 0.48, 4e-3),),
}
"""The ranks are the largest that fit 8 GB, in proportion to the width."""


class Text(NamedTuple):
    """Windows of `CONTEXT` + 1 tokens."""

    train: Tensor
    validation: Tensor
    test: Tensor


def read(file: Path, vocabulary: int, first_id: int) -> Text:
    """Hold out whole documents, and tokenise with a vocabulary of this text's own."""
    documents = [json.loads(line)["text"] for line in file.open(encoding="utf-8")]
    random.Random(0).shuffle(documents)
    held = len(documents) // 25
    tokenizer = Tokenizer(models.BPE())
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    alphabet = pre_tokenizers.ByteLevel.alphabet()
    trainer = trainers.BpeTrainer(vocab_size=vocabulary, initial_alphabet=alphabet, show_progress=False)
    tokenizer.train_from_iterator((one[:8000] for one in documents[2 * held :][:1000]), trainer)

    def windows(some: list[str]) -> Tensor:
        tokens = np.concatenate([np.array(one.ids, np.int32) for one in tokenizer.encode_batch_fast(some)])
        found = torch.from_numpy(tokens + first_id).unfold(0, CONTEXT + 1, CONTEXT)
        return found[torch.randperm(len(found), generator=torch.Generator().manual_seed(0))].to(DEVICE)

    held_out = (windows(documents[at : at + held])[:HELD_WINDOWS] for at in (0, held))
    return Text(windows(documents[2 * held :]), *held_out)


def mixed(most: Tensor, rest: Tensor, share: float, count: int) -> Tensor:
    """Return so many windows in random order, of which `rest` has this share."""
    counts = count - round(share * count), round(share * count)
    parts = [
        one[torch.arange(n, device=DEVICE) % len(one)] for one, n in zip((most, rest), counts, strict=True)
    ]
    return torch.cat(parts)[torch.randperm(count, generator=torch.Generator().manual_seed(1))]


class Adapted(nn.Module):
    """LoRA, started and scaled as p2ptrain has peft do it."""

    def __init__(self, layer: nn.Linear, rank: int) -> None:
        super().__init__()
        self.layer = layer
        self.down = nn.Linear(layer.in_features, rank, bias=False)
        self.up = nn.Linear(rank, layer.out_features, bias=False)
        nn.init.zeros_(self.up.weight)

    def forward(self, inputs: Tensor) -> Tensor:
        return self.layer(inputs) + 2 * self.up(self.down(inputs))


def with_adapters(net: Llama, rank: int) -> Llama:
    net.model.layers.requires_grad_(False)
    net.model.norm.requires_grad_(False)
    for part in [one for one in net.modules() if isinstance(one, nn.ModuleDict)]:
        part.update({name: Adapted(one, rank) for name, one in part.items() if isinstance(one, nn.Linear)})
    return net.to(DEVICE)


@torch.compile(disable=DEVICE.type == "cpu")
def _loss(net: nn.Module, batch: Tensor) -> Tensor:
    with torch.autocast(DEVICE.type, torch.bfloat16, enabled=DEVICE.type == "cuda", cache_enabled=False):
        return cross_entropy(net(batch[:, :-1]).flatten(0, 1).float(), batch[:, 1:].flatten())


def loss_of(net: nn.Module, windows: Tensor) -> Tensor:
    batch = windows.long()
    torch._dynamo.maybe_mark_dynamic(batch, 0)
    return _loss(net, batch)


def score(net: nn.Module, windows: Tensor) -> float:
    parts = windows.tensor_split(16)
    return round(float(sum(loss_of(net, part).detach() * len(part) for part in parts)) / len(windows), 4)


def train(net: Llama, windows: Tensor, batch: int, way: Way, peak: float, *, continues: bool) -> None:
    steps = len(windows) // batch
    at = torch.arange(steps, device=DEVICE)
    rates = peak * ((at + 1) / min(max(10, steps // 20), 200)).clamp(max=1) * (1 - 0.98 * at / steps)
    now = torch.zeros(1, dtype=torch.int64, device=DEVICE)
    rate = torch.zeros((), device=DEVICE)
    trained = [one for one in net.parameters() if one.requires_grad]
    adam = torch.optim.AdamW(trained, rate, fused=True, capturable=DEVICE.type == "cuda")

    table = net.lm_head.weight
    factors = torch.ones(len(table), 1, device=DEVICE)
    if continues:  # as `token_rows.py` treats old and new tokens
        factors[:GENERAL_TOKENS] *= not way.rank
        factors[GENERAL_TOKENS:].clamp_(min=RATE_PER_WEIGHT * float(table.detach().std()) / peak)
    batches = windows[: steps * batch].view(steps, batch, -1)

    def step() -> None:
        rate.copy_(rates[now][0])
        net.zero_grad()
        loss_of(net, batches[now][0].clone()).backward()
        with torch.no_grad():
            nn.utils.clip_grad_norm_(trained, 1.0)
            before = table.clone()
            adam.step()
            table.lerp_(before, 1 - factors)
            now.add_(1)

    step()
    step()
    if DEVICE.type == "cuda":
        with torch.cuda.graph(graph := torch.cuda.CUDAGraph(), stream=torch.cuda.current_stream()):
            step()
        step = graph.replay
    for _ in range(2, steps):
        step()
    if DEVICE.type == "cuda":
        torch.cuda.synchronize()
    net.zero_grad()


def new_model(name: str) -> Llama:
    torch.manual_seed(0)
    net = Llama(LlamaSize(*SIZES[name], GENERAL_TOKENS + OWN_TOKENS, CONTEXT, 0.0, qk_norm=True))
    net.alternate_signs()
    return net.to(DEVICE)


def tuned(run: Callable[[float], dict[str, float]], rate: float) -> dict[str, float]:
    """Double or halve the rate until the validation loss is lower than at both neighbours."""
    run = cache(run)
    while True:
        best = min((rate, rate / 2, rate * 2), key=lambda one: run(one)["validation"])
        if best == rate:
            return run(rate)
        rate = best


def compare(name: str, general: Text, own: Text, base_tokens: float, lengths: list[float]) -> None:
    base = new_model(name)
    known = len(own.train) // 25
    windows = mixed(general.train, own.train[:known], 0.01, int(base_tokens) // CONTEXT)
    train(base, windows, BASE_BATCH, Way("base", 0, 1.0, 0.0), 3e-3, continues=False)
    store({"way": f"{name} base", "test": score(base, own.test), "general": score(base, general.test)})
    rates = {way: way.first_rate for way in WAYS[name]}
    for length in lengths:
        for way in WAYS[name]:
            tokens = way.speed * length * new_model("small").size.parameters
            windows = mixed(own.train[known:], general.train, 0.1, int(tokens) // CONTEXT)
            batch = max(2, 2 ** round(log2(tokens) / 2 + 0.5) // CONTEXT)

            def run(rate: float, way: Way = way, windows: Tensor = windows, batch: int = batch) -> dict:
                net = with_adapters(deepcopy(base), way.rank) if way.rank else deepcopy(base)
                train(net, windows, batch, way, rate, continues=True)
                texts = {"validation": own.validation, "test": own.test, "general": general.test}
                found = {"rate": rate} | {key: score(net, one) for key, one in texts.items()}
                click.echo(f"{way.name}, {len(windows)} windows: {found}", err=True)
                return found

            found = tuned(run, rates[way])
            rates[way] = found["rate"]
            store({"way": way.name, "length": length, "tokens": len(windows) * CONTEXT} | found)


@click.command(help=__doc__)
@click.argument("general", type=click.Path(exists=True, path_type=Path))
@click.argument("language", type=click.Path(exists=True, path_type=Path))
@click.argument("names", nargs=-1, required=True, type=click.Choice(list(SIZES)))
@click.option("--base-tokens", default=BASE_TOKENS, show_default=True)
@click.option("--length", "lengths", multiple=True, default=LENGTHS, show_default=True)
def main(general: Path, language: Path, names: list[str], base_tokens: float, lengths: list[float]) -> None:
    if DEVICE.type == "cuda":
        torch.cuda.set_stream(torch.cuda.Stream())  # a graph cannot be captured on the default one
    texts = read(general, GENERAL_TOKENS, 0), read(language, OWN_TOKENS, GENERAL_TOKENS)
    for name in names:
        compare(name, *texts, base_tokens, lengths)


if __name__ == "__main__":
    main()
