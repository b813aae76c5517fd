"""`p2ptrain.attach`, the entry point for custom training loops."""

import os
from collections.abc import Callable
from pathlib import Path
from typing import Any, Literal

from torch import nn, optim

from p2ptrain.own_loop import Attached
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.manifest import AUTO
from p2ptrain.trainer.data.loader import is_map_style
from p2ptrain.trainer.loop import (
    EvaluateFn,
    RestartFn,
    UserLoop,
    find_unresettable,
    first_weights,
    implied_loss,
)
from p2ptrain.trainer.process.attach import START_FOUNDER, START_MINE, START_SEED, AttachRequest
from p2ptrain.trainer.result import generate_text
from p2ptrain.trainer.weights.vector import Vector

INVITE = "P2PTRAIN_INVITE"


def attach(
    net: nn.Module,
    *,
    swarm: str = "",
    invite: str = "",
    evaluate: EvaluateFn | None = None,
    held_out: Any = None,
    loss: Callable[[nn.Module, Any], Any] = implied_loss,
    optimizer: optim.Optimizer | None = None,
    start: Literal["founder", "seed", "mine"] | None = None,
    restart: RestartFn | None = None,
    home: str | Path = "",
    sample: Callable[[nn.Module, str], Any] | None = None,
    tokenizer: Any = None,
    defaults: dict[str, Any] | None = None,
    **founding: Any,
) -> Attached:
    """Join a swarm with a model that your own loop trains. Call `step` after each optimiser step.

    Args:
        net: the model, on its final device. Trainable parameters must be float32; until `close` they are
            views into one tensor. Frozen parameters may have any dtype and are not exchanged.
        swarm: name or id of a swarm on this computer. It is created if it does not exist.
        invite: an invite to a swarm, or its link. Defaults to the variable P2PTRAIN_INVITE.
        evaluate: `evaluate(net)` returns the validation loss, as a scalar or preferably per example, or
            (loss, {"accuracy": ...}). It is called in evaluation mode, without gradients.
        held_out: validation data, instead of `evaluate`: a tuple or dict of tensors, or a dataset.
        loss: `loss(net, batch)` for `held_out`. Defaults to the model's own loss, or cross-entropy.
        optimizer: its state is saved in checkpoints, and reset when the strategy asks for it.
        start: the initial weights. "founder": members receive the founder's. "seed": they are reinitialised
            from the swarm's seed. "mine": every member brings the same ones. Defaults to the swarm's choice,
            or "founder" for a new swarm.
        restart: `restart(net)` reinitialises all weights. Defaults to each module's `reset_parameters`.
        home: this node's folder. Two loops on one computer each need their own.
        sample: `sample(net, prompt)` returns what `p2ptrain try` shows while the loop runs.
        tokenizer: the tokeniser of a transformers model, for `p2ptrain try` and `export`.
        defaults: like `founding`, but an existing swarm may differ.
        founding: manifest fields for a new swarm: `strategy`, `strategy_config`, `spread_config`, `steps`,
            `target_loss`, `codec`, `seed`. An existing swarm must match them.

    Raises:
        ConfigError: an argument is missing or invalid, or a daemon is running in this home.
        ManifestError: the model differs from the swarm's, or the strategy is not installed.
        P2PTrainError: the swarm cannot be joined.
    """
    invite = invite or os.environ.get(INVITE, "").strip()
    _check(net, swarm or invite, evaluate, held_out, start)
    plain = getattr(net, "_orig_mod", net)  # unwrap `torch.compile`
    vector = Vector(plain, gradients=False, with_frozen=start == START_SEED)
    request = AttachRequest(
        swarm=swarm,
        invite=invite,
        home=str(home),
        task_config=first_weights.description(vector, start or START_FOUNDER),
        founding=founding,
        undrawn="" if restart or start != START_SEED else find_unresettable(plain),
        defaults=({"codec": AUTO} if start in (None, START_FOUNDER) else {}) | (defaults or {}),
    )
    if sample is None and tokenizer is not None and hasattr(plain, "generate"):
        sample = lambda net, prompt: generate_text(net, tokenizer, prompt)  # noqa: E731
    loop = UserLoop(
        plain, vector, optimizer, evaluate, held_out, loss, restart, False, start, sample, tokenizer
    )
    return Attached(loop, request)


def _check(net: Any, where: str, evaluate: Any, held_out: Any, start: str | None) -> None:
    if start not in (None, START_FOUNDER, START_SEED, START_MINE):
        raise ConfigError(f"unknown start `{start}`", 'choose "founder", "seed" or "mine"')
    if not isinstance(net, nn.Module):
        raise ConfigError(f"`attach` takes a torch.nn.Module, not a {type(net).__name__}")
    if not where:
        raise ConfigError(
            "no swarm was given",
            'pass `swarm="name"` to create or resume one, or `invite="p2pt1…"` to join one',
        )
    if (evaluate is None) == (held_out is None):
        raise ConfigError(
            "`attach` needs exactly one way to compute a validation loss",
            "pass either `held_out=(inputs, classes)` or `evaluate=function`",
        )
    examples = held_out[0] if isinstance(held_out, tuple) else held_out
    if held_out is not None and not is_map_style(examples):
        raise ConfigError("`held_out` cannot be indexed", "pass tensors or a map-style dataset")
