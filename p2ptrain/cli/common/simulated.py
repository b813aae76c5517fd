"""The options that `simulate` and `bench together` share: who the members are, and `--like`."""

import math
from contextlib import suppress
from typing import Any

import click
from click.core import ParameterSource
from msgspec.structs import replace

from p2ptrain.cli.common.options import COUNT, DURATION, SHARE, SIZE, option_group, parse_settings
from p2ptrain.node import strategies
from p2ptrain.protocol.errors import ManifestError
from p2ptrain.protocol.manifest import Plan
from p2ptrain.protocol.validation import Count
from p2ptrain.sim.faults import ROLES, Poison
from p2ptrain.sim.likeness import LIKE_MAX
from p2ptrain.sim.scenario import Scenario

ATTACKS = ["mixed", *map(str, Poison)]
SPEED_MIN, SPEED_MAX = 0.01, 100.0

LIKE_STRATEGY = "diloco"
LIKE_STEP_S = 1.0
SCALE_BATCH = 4


def _parse_speeds(_: click.Context, __: click.Parameter, text: str | None) -> tuple[float, ...]:
    if text is None:
        return ()
    try:
        speeds = tuple(map(float, text.replace(",", " ").split()))
    except ValueError:
        speeds = ()
    if not speeds or not all(SPEED_MIN <= speed <= SPEED_MAX for speed in speeds):
        raise click.BadParameter(f"give numbers from {SPEED_MIN:g} to {SPEED_MAX:g}, such as 2,1,0.5")
    return speeds


def _check_like(_: click.Context, __: click.Parameter, like: float | None) -> int:
    if like is not None and not 1 <= like <= LIKE_MAX:
        raise click.BadParameter(f"give from 1 to {Count(LIKE_MAX)} parameters, such as 125M")
    return int(like or 0)


member_options = option_group(
    click.option("--churn", type=SHARE, default=0.0, help="Share of the time that each peer is offline."),
    click.option("--session", type=DURATION, default=60.0, help="Mean time between crashes.  [default: 60s]"),
    click.option("--slow", type=SHARE, default=0.0, help="Share of the peers that are ten times slower."),
    click.option(
        "--speeds",
        metavar="LIST",
        callback=_parse_speeds,
        help="The peers' relative speeds, such as 2,1,0.5; repeated as needed.",
    ),
    click.option("--liars", type=SHARE, default=0.0, help="Share of the peers that cheat."),
    click.option(
        "--attack", type=click.Choice(ATTACKS), default="mixed", help="How liars corrupt their weights."
    ),
    click.option(
        "--role", type=click.Choice(ROLES), help="Make liars quiet: they only poison, in this role."
    ),
)

like_options = option_group(
    click.option(
        "--like",
        type=COUNT,
        callback=_check_like,
        help="Charge transfers as for this many parameters, such as 125M. "
        "Changes the defaults to diloco, steps of 1s and, for text, a small model.",
    ),
    click.option(
        "--budget",
        type=SIZE,
        help="Each peer's traffic per day; 0: unlimited.  [default: 5GB; 0 with --like]",
    ),
)


def check_members(options: dict[str, Any], peers: int) -> None:
    """Raise BadParameter if `member_options` describe no swarm of this size."""
    if round(options["liars"] * peers) >= peers:
        raise click.BadParameter("at least one peer must be honest", param_hint="--liars")
    if options["session"] <= 0:
        raise click.BadParameter("must be greater than zero", param_hint="--session")
    if options["role"] and not options["liars"]:
        raise click.BadParameter("needs --liars", param_hint="--role")


def with_defaults(task: str, options: dict[str, Any]) -> dict[str, Any]:
    """Return the options with the defaults of `--like`, if it is given."""
    if not options["like"]:
        return options
    defaults: dict[str, Any] = {"step_time": LIKE_STEP_S, "budget": 0, "parts": 1, "alone": False}
    if LIKE_STRATEGY in strategies.names():
        defaults["strategy"] = LIKE_STRATEGY
    source = click.get_current_context().get_parameter_source
    unset = {name: value for name, value in defaults.items() if source(name) is ParameterSource.DEFAULT}
    return options | unset | {"task_set": (*_task_defaults(task, options), *options["task_set"])}


def _task_defaults(task: str, options: dict[str, Any]) -> list[str]:
    """Return the settings that a simulated task gets by default.

    All members get the same data, as one computer does, and `text` gets the scale model.
    """
    from p2ptrain.data.storage.hub import address_of
    from p2ptrain.trainer.file_tasks import is_file_task

    pairs = ["data=same"] if is_file_task(task) and not address_of(options["data"] or "") else []
    if task == "text" and not parse_settings(options["task_set"]).get("model"):
        from p2ptrain.models.gpt import SCALE

        pairs += [f"size={SCALE}", f"batch_size={SCALE_BATCH}"]
    return pairs


def with_members(scenario: Scenario, options: dict[str, Any]) -> Scenario:
    """Apply the shared options, and the line. Raises BadParameter if `--like` cannot charge the traffic."""
    manifest, budget = scenario.manifest, options["budget"]
    if options["like"] and (manifest.strategy == "pipeline" or manifest.by_columns):
        raise click.BadParameter("this strategy sends activations, not weights", param_hint="--like")
    faults = replace(
        scenario.faults,
        latency_s=options["latency"],
        session_s=options["session"],
        role=options["role"] or "",
        **{name: options[name] for name in ("upload", "churn", "slow", "liars", "attack")},
    )
    budget = None if budget is None else int(budget)
    return replace(scenario, faults=faults, like=options["like"], budget=budget, speeds=options["speeds"])


def swarm_of(scenario: Scenario, peers: int) -> Scenario:
    """Return a swarm of this size. With `like`, `text` gets the plan and the kind of goal of a real one."""
    manifest = scenario.manifest
    if scenario.like and manifest.task == "text":
        from p2ptrain.coordination.gain import critical_tokens
        from p2ptrain.models.gpt import size_named
        from p2ptrain.planning.group import with_cycles
        from p2ptrain.planning.plan import with_exchanges

        plan = Plan(parameters=scenario.like, device="simulated", step_s=scenario.step_s)
        if size := manifest.task_config.get("size"):
            plan = replace(plan, critical_tokens=critical_tokens(size_named(str(size)).parameters))
        manifest = replace(manifest, plan=with_exchanges(plan, manifest, scenario.faults.upload or math.inf))
        by_tokens = replace(manifest, steps=0, tokens=peers * manifest.steps * manifest.step_tokens)
        with suppress(ManifestError):  # some strategies count only steps
            by_tokens.check()
            manifest = with_cycles(by_tokens)
    return replace(scenario, manifest=manifest, peers=peers)
