"""`p2ptrain.attach`, the entry point for custom training loops."""

import os
from collections.abc import Callable
from pathlib import Path
from typing import Any, Literal

from torch import nn, optim

from p2ptrain.attached.follower import Follower
from p2ptrain.attached.member import Attached
from p2ptrain.attached.ranks import Ranks, count_ranks
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.manifest import AUTO
from p2ptrain.trainer.data.loader import is_map_style
from p2ptrain.trainer.loop import first_weights
from p2ptrain.trainer.loop.user_loop import EvaluateFn, RestartFn, UserLoop, find_unresettable, implied_loss
from p2ptrain.trainer.loop.vector import ScriptVector
from p2ptrain.trainer.process.attach import START_FOUNDER, START_MINE, START_SEED, AttachRequest
from p2ptrain.trainer.sampling import generate_text

INVITE = "P2PTRAIN_INVITE"

DILOCO_FROM = 10**7
"""Trained parameters from which a new swarm uses `diloco`, as the task `text` does."""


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
    step: int | None = None,
    **founding: Any,
) -> Attached:
    """Join a swarm with a model that your own loop trains. Call `step` after each optimiser step.

    Args:
        net: the model, on its final device. Trainable parameters are float32, bfloat16 or float16. Frozen
            ones may have any dtype and are not exchanged. In a DDP job, every rank attaches.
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
        step: the steps behind the weights, if the script keeps its own checkpoints; 0 at a fresh start.
            Without it, training resumes from p2ptrain's checkpoint.
        founding: manifest fields for a new swarm: `strategy`, `strategy_config`, `spread_config`, `steps`,
            `target_loss`, `codec`, `seed`. An existing swarm must match them.

    Raises:
        ConfigError: an argument is missing or invalid, or a daemon is running in this home.
        ManifestError: the model differs from the swarm's, or the strategy is not installed.
        P2PTrainError: the swarm cannot be joined.
    """
    invite = invite or os.environ.get(INVITE, "").strip()
    _check(net, swarm or invite, evaluate, held_out, start)
    plain = unwrapped(net)
    ranks = Ranks(plain) if count_ranks() > 1 else None
    vector = ScriptVector(plain, with_frozen=start == START_SEED)
    request = AttachRequest(
        swarm=swarm,
        invite=invite,
        home=str(home),
        task_config=first_weights.description(vector, start or START_FOUNDER),
        founding=founding,
        undrawn="" if restart or start != START_SEED else find_unresettable(plain),
        defaults=_defaults(vector, start, founding, defaults or {}),
        step=None if step is None else max(0, int(step)),
    )
    if sample is None and tokenizer is not None and hasattr(plain, "generate"):
        sample = lambda net, prompt: generate_text(net, tokenizer, prompt)  # noqa: E731
    loop = UserLoop(
        plain, vector, optimizer, evaluate, held_out, loss, restart, False, start, sample, tokenizer
    )
    return _attached(loop, request, ranks)


def unwrapped(net: nn.Module) -> nn.Module:
    """Remove `torch.compile` and DDP. Raises ConfigError if no process has the whole model."""
    while hasattr(net, "_orig_mod") or isinstance(net, nn.parallel.DistributedDataParallel):
        net = getattr(net, "_orig_mod", None) or net.get_submodule("module")
    if any(
        hasattr(one, mark) for one in net.parameters() for mark in ("device_mesh", "ds_id", "_fsdp_flattened")
    ):
        raise ConfigError("this model is sharded, as by FSDP or DeepSpeed", "use one process, or DDP")
    return net


def _defaults(
    vector: ScriptVector, start: str | None, founding: dict[str, Any], given: dict[str, Any]
) -> dict[str, Any]:
    usual: dict[str, Any] = {"codec": AUTO} if start in (None, START_FOUNDER) else {}
    is_large = vector.spec.trainable >= DILOCO_FROM and not vector.is_mostly_frozen
    if is_large and "strategy_config" not in founding | given:
        usual["strategy"] = "diloco"
    return usual | given


def _attached(loop: UserLoop, request: AttachRequest, ranks: Ranks | None) -> Attached:
    if ranks is not None and not ranks.is_first:
        return Follower(loop, ranks)
    if ranks and loop.evaluate:
        loop = loop._replace(evaluate=ranks.together(loop.evaluate))
    return Attached(loop, request, ranks)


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
