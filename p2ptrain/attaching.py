"""`p2ptrain.attach`: its arguments become a loop, and a request to a daemon."""

import os
from collections.abc import Callable
from pathlib import Path
from typing import Any, Literal

from torch import nn, optim

from p2ptrain.own_loop import Attached
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.manifest import AUTO
from p2ptrain.trainer.data.loader import is_map_style
from p2ptrain.trainer.loop import Evaluate, Loop, Restart, first_weights, implied_loss, undrawn
from p2ptrain.trainer.process.attach import START_FOUNDER, START_MINE, START_SEED, Request
from p2ptrain.trainer.samples import answer
from p2ptrain.trainer.weights.vector import Vector

INVITE = "P2PTRAIN_INVITE"


def attach(
    net: nn.Module,
    *,
    swarm: str = "",
    invite: str = "",
    evaluate: Evaluate | None = None,
    held_out: Any = None,
    loss: Callable[[nn.Module, Any], Any] = implied_loss,
    optimizer: optim.Optimizer | None = None,
    start: Literal["founder", "seed", "mine"] | None = None,
    restart: Restart | None = None,
    home: str | Path = "",
    sample: Callable[[nn.Module, str], Any] | None = None,
    tokenizer: Any = None,
    defaults: dict[str, Any] | None = None,
    **founding: Any,
) -> Attached:
    """Take part in a swarm with a net that an own loop trains. Call `step` after each optimizer step.

    Args:
        net: on the device where it stays. What is trained is float32, and becomes views into one tensor
            until `close`. Frozen parameters have any dtype, and are not exchanged.
        swarm: name or id of a swarm of this computer; if there is none of that name, it is made.
        invite: of a swarm to join, by default that in the variable P2PTRAIN_INVITE.
        evaluate: `evaluate(net)` gives the loss on examples that nobody trains on: a number or better
            one an example, or (loss, {"accuracy": ...}). It is called in evaluation mode, without gradients.
        held_out: such examples, in place of `evaluate`: a tuple or a dict of tensors, or a dataset.
        loss: of a batch of those, as a task's; by default the net's own, or cross-entropy.
        optimizer: forgets its momentum where the strategy says so, and is saved; else it is left alone.
        start: by default as the swarm has it, and "founder" in a new one: members get the founder's weights.
            "seed": all weights are drawn anew from the swarm's seed; "mine": everybody brings the same.
        restart: `restart(net)` draws all weights anew; by default each module's `reset_parameters`.
        home: folder of this node; two loops on one computer need two.
        sample: `sample(net, prompt)` is what `p2ptrain try` shows while the loop runs.
        tokenizer: of a transformers model, for `p2ptrain try` and `export`.
        defaults: like `founding`, but a swarm that exists may differ.
        founding: of a swarm that is made: `strategy`, `strategy_config`, `spread_config`, `steps`,
            `target_loss`, `codec`, `seed`, as in a manifest. One that there is must have the same.

    Raises:
        ConfigError: an argument is missing or wrong, or a daemon runs in this home.
        ManifestError: the net is not the swarm's, or the strategy is not here.
        P2PTrainError: the swarm cannot be joined.
    """
    invite = invite or os.environ.get(INVITE, "").strip()
    _check(net, swarm or invite, evaluate, held_out, start)
    plain = getattr(net, "_orig_mod", net)  # `torch.compile` wraps
    vector = Vector(plain, gradients=False, with_frozen=start == START_SEED)
    request = Request(
        swarm=swarm,
        invite=invite,
        home=str(home),
        task_config=first_weights.description(vector, start or START_FOUNDER),
        founding=founding,
        undrawn="" if restart or start != START_SEED else undrawn(plain),
        defaults=({"codec": AUTO} if start in (None, START_FOUNDER) else {}) | (defaults or {}),
    )
    if sample is None and tokenizer is not None and hasattr(plain, "generate"):
        sample = lambda net, prompt: answer(net, tokenizer, prompt)  # noqa: E731
    loop = Loop(plain, vector, optimizer, evaluate, held_out, loss, restart, False, start, sample, tokenizer)
    return Attached(loop, request)


def _check(net: Any, where: str, evaluate: Any, held_out: Any, start: str | None) -> None:
    if start not in (None, START_FOUNDER, START_SEED, START_MINE):
        raise ConfigError(f"there is no start `{start}`", 'choose "founder", "seed" or "mine"')
    if not isinstance(net, nn.Module):
        raise ConfigError(f"`attach` takes a torch.nn.Module, not a {type(net).__name__}")
    if not where:
        raise ConfigError(
            "it is not said which swarm",
            'give `swarm="name"` to make one or go on with it, or `invite="p2pt1…"` to join one',
        )
    if (evaluate is None) == (held_out is None):
        raise ConfigError(
            "without a loss on examples that nobody trains on, nobody's weights could be judged",
            "give either `held_out=(inputs, classes)` or `evaluate=function`",
        )
    examples = held_out[0] if isinstance(held_out, tuple) else held_out
    if held_out is not None and not is_map_style(examples):
        raise ConfigError("`held_out` cannot be indexed", "give tensors, or a map-style dataset")
