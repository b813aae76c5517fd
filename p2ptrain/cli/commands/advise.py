"""`advise`: plan a language model's run, or rank strategies by a task's cost and the available bandwidth."""

from typing import TYPE_CHECKING, Any

import click
from msgspec.structs import asdict, replace

from p2ptrain.cli.common import alternatives, data_flags, group_flags
from p2ptrain.cli.common.context import pass_home, use_data
from p2ptrain.cli.common.options import (
    DURATION,
    RATE,
    codec_option,
    device_option,
    mixed_data_option,
    parse_settings,
    planned_strategy_option,
    set_option,
    share_data_option,
    tokens_option,
)
from p2ptrain.cli.common.output import be_brief, json_option, print_result, say, verbose_option, warn
from p2ptrain.cli.common.progress import waiting
from p2ptrain.coordination.averaging_rule import USUAL_STEPS
from p2ptrain.daemon.training.trainer import local_settings
from p2ptrain.display import brevity
from p2ptrain.display.formatting import human_bytes, lasting, percent, table
from p2ptrain.home.config import Config
from p2ptrain.home.home import Home
from p2ptrain.node.strategies import load
from p2ptrain.operations.data.files import resolve_data_path
from p2ptrain.operations.home import settings_or_defaults
from p2ptrain.operations.plans import group_options, idle_gpu, in_brief
from p2ptrain.operations.plans.advice import (
    CARDS_GB,
    GptEstimate,
    assess_strategies,
    cost_of,
    estimate_gpt_sizes,
    plan_summary,
)
from p2ptrain.operations.plans.plan_text import budget_for, budget_note, founder_lines, shortfall
from p2ptrain.operations.swarms.manifests import make_manifest
from p2ptrain.operations.tasks.loading import allow_local_import, load_torch
from p2ptrain.planning.cost_model import Advice
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.limits import GIB
from p2ptrain.protocol.manifest import AUTO, SHARED
from p2ptrain.protocol.validation import Count
from p2ptrain.system.installation import shell_line
from p2ptrain.trainer.data import mix
from p2ptrain.trainer.file_tasks import is_file_task
from p2ptrain.trainer.process.messages import Setup

if TYPE_CHECKING:
    from p2ptrain.planning.bases import Recommendation
    from p2ptrain.trainer.solo import TaskCost

MEASURE_S = 3.0
ONE_STEP_S = 1e-6
"""A time limit so short that only one step is taken."""

UP, DOWN = 20e6 / 8, 100e6 / 8
"""Bytes per second of a typical home connection (guess)."""


AMPLE_DATA = "fineweb-edu"

STRATEGIES_IN_BRIEF = 3

INTERVALS = {"exchange_steps", "round_steps"}


@click.command(
    epilog='\b\nExamples:\n  p2ptrain advise text --data tinystories --gpu "RTX 3060"\n'
    "  p2ptrain advise text --people 12 --hours 4 --days 14\n"
    "  p2ptrain advise fashion --peers 6\n"
    "  p2ptrain advise digits --set width=200 --peers 4 --up 1Gbit --down 1Gbit --latency 1ms"
)
@click.argument("task")
@set_option
@click.option("--peers", type=click.IntRange(2, 10_000), default=4, show_default=True, help="Swarm size.")
@click.option("--up", type=RATE, default=UP, help="Each peer's upload speed.  [default: 20Mbit]")
@click.option("--down", type=RATE, default=DOWN, help="Each peer's download speed.  [default: 100Mbit]")
@click.option("--latency", type=DURATION, default=0.03, help="One-way latency.  [default: 30ms]")
@click.option("--session", type=DURATION, help="How long a member stays online.  [default: forever]")
@click.option("--uneven", is_flag=True, help="Members have different kinds of data (non-IID).")
@click.option("--unsure", is_flag=True, help="No good learning rate is known, or bad minima are likely.")
@codec_option
@click.option("--step-time", type=DURATION, help="Time per optimiser step.  [default: measured]")
@group_flags.group_options
@tokens_option
@planned_strategy_option
@click.option("--strategies", is_flag=True, help="For `text`: rank the strategies too.")
@share_data_option
@mixed_data_option(
    metavar="DIR", help="Data file or folder, or hf://datasets/OWNER/NAME. Repeat it to mix texts."
)
@device_option
@json_option
@verbose_option(is_passed=True)
@pass_home
def advise(home: Home, /, task: str, json_file: str | None, verbose: bool, **options: Any) -> None:
    """Plan a run of the task `text`, or recommend strategies for any other TASK and explain why."""
    if not verbose:
        be_brief()
    allow_local_import(task)
    allow_local_import(options["strategy"] or "")
    config, is_text = settings_or_defaults(home), task == "text" and is_file_task(task)
    if not is_text and (options["gpu"] or options["tokens"]):
        raise click.UsageError("--gpu and --tokens need the task `text`; use --step-time.")
    if not is_text and (told := group_options.given(options)):
        raise click.UsageError(f"--{next(iter(told))} needs the task `text`; use --peers.")
    if mix.is_mix(options["data"] or ""):
        if not is_text:
            raise click.UsageError("several --data need the task `text`.")
        options["data"] = resolve_data_path(options["data"])
        options["share_data"] = not mix.is_on_hub(options["data"])  # only shared data is mixed
    if not is_text and options["strategy"]:
        raise click.UsageError("--strategy needs the task `text`; for other tasks, all are ranked.")
    use_data(options["data"])
    result, text = _plan_text(home, config, options) if is_text else _rank(task, config, options)
    print_result(result, text, json_file, is_costly=True)


def _rank(task: str, config: Config, options: dict[str, Any]) -> tuple[dict[str, Any], str]:
    profile = _measure(task, options)
    found = assess_strategies(profile, options)
    best, budget = found[0], config.limits.budget
    # By default, gossip chooses its own interval, within the budget.
    settings = {} if best.strategy == "gossip" and not options["uneven"] else best.settings
    flags = [word for name, value in settings.items() for word in ("--strategy-set", f"{name}={value}")]
    command = _command(task, options, [*options["task_set"]], ["--strategy", best.strategy, *flags])
    shown = found[:STRATEGIES_IN_BRIEF] if brevity.is_on() else found
    lines = [_format_advice(task, profile, options["step_time"] or profile.step_s, shown)]
    if 0 < budget < (per_day := 24 * best.sent_per_hour):
        outcome = (
            "a fixed interval ignores it" if settings.keys() & INTERVALS else "exchanges slow down to fit it"
        )
        lines.append(f"That is {human_bytes(per_day)} a day, but limits.budget is {budget}: {outcome}.")
    return {"measured": profile, "advice": _plain(found), "next": command}, "\n".join(
        [*lines, *_more(), f"next: {command}"]
    )


def _more() -> list[str]:
    return [f"more: {brevity.MORE}"] if brevity.is_on() else []


def _plan_text(home: Home, config: Config, options: dict[str, Any]) -> tuple[dict[str, Any], str]:
    load_torch()
    from p2ptrain.planning import hardware as hardwares
    from p2ptrain.planning.plan import PlanOptions, with_plan

    settings, uplink = parse_settings(options["task_set"]), min(options["up"], options["down"])
    if "model" in settings and not options["data"]:
        raise ConfigError("a plan for a pretrained model needs its text", "add `--data FILE_OR_FOLDER`")
    local = Setup(task="text", **local_settings(config) | {"device": options["device"]})
    card = group_options.card(options)
    hardware = hardwares.named_card(card) if card else hardwares.this_computer(local)
    if options["step_time"] and not card:
        hardware = replace(hardware, name="your computer", is_gpu=True, memory_bytes=CARDS_GB[-1] * GIB)
    if not hardware.is_gpu and (idle := idle_gpu.idle_card(local.device)):
        warn(f"{idle.message}\n  fix: {idle.hint}")
    hardware = replace(hardware, given_step_s=options["step_time"])
    shared = {"data": SHARED} if options["share_data"] or not options["data"] else {}
    named = {"strategy": options["strategy"]} if options["strategy"] else {}
    manifest = make_manifest(
        name="text", task="text", task_config=shared | settings, codec=options["codec"], **named
    )
    load(manifest.strategy)
    tokens = options["tokens"] and int(options["tokens"])
    bases: list[Recommendation] = []
    plan_options = PlanOptions(
        on_base=bases.append,
        tokens=tokens,
        uplink=uplink,
        has_text=bool(options["data"]),
        is_final=False,
        has_strategy=bool(named),
        **group_options.plan_options(options),
    )
    with waiting("planning the run"):
        manifest = with_plan(manifest, hardware, local, plan_options)
    if not options["data"]:
        manifest = replace(manifest, task_config=manifest.task_config | {"source": AMPLE_DATA})
    names = ("size", "context", "batch_size") if plan_options.group else ("size", "context")
    chosen = [f"{name}={manifest.task_config[name]}" for name in names if name in manifest.task_config]
    pairs = [*options["task_set"], *(one for one in chosen if one.partition("=")[0] not in settings)]
    flags = ["--tokens", str(Count(manifest.tokens))] if manifest.tokens else []
    flags += ["--plan", "--steps", str(manifest.steps)] if manifest.steps else []
    flags += ["--strategy", manifest.strategy] if named or manifest.strategy != "gossip" else []
    line = ["--up", f"{8 * uplink / 1e6:g}Mbit"] if uplink != UP else []
    flags += line
    flags += group_flags.flags(options if plan_options.group else {"cycles": options["cycles"]})
    command = _command("text", options | {"data": options["data"] or AMPLE_DATA}, pairs, flags)
    profile = cost_of(manifest, hardware)
    found = assess_strategies(profile, options, shares_text=manifest.task_config.get("data", "own") != "own")
    result = {
        "measured": profile,
        "advice": _plain(found),
        "plan": plan_summary(manifest, options),
        "next": command,
        "crowd": alternatives.crowd(manifest, options),
        "base": None,
    }
    blocks = [_format_advice("text", profile, profile.step_s, found)] if options["strategies"] else []
    if "model" not in settings:
        result["sizes"] = sizes = estimate_gpt_sizes(replace(hardware, given_step_s=None), uplink)
        blocks += [] if options["data"] or brevity.is_on() else [_format_gpt_sizes(sizes)]
    for base in bases:  # only its plan is printed; the JSON has both
        instead = "otherwise", f"`--set size={manifest.task_config['size']}` plans a model from scratch"
        advice = alternatives.base_lines(base, instead)
        blocks.append("\n".join([*advice[:2], advice[-1]] if brevity.is_on() else advice))
        manifest = base.manifest
        result["base"] = _base_summary(base, options)
        kept = [*line, *(["--strategy", manifest.strategy] if named else [])]
        kept += ["--codec", options["codec"]] if options["codec"] != AUTO else []
        command = f"{alternatives.base_command(base, options, 'swarm create')} {shell_line(kept)}".strip()
    title = "the plan:" if options["data"] else f"the plan for plenty of text, such as {AMPLE_DATA}:"
    budget = budget_for(home, manifest)
    if brevity.is_on():
        lines = in_brief.advice_lines(manifest, config.limits.data)
        lines += alternatives.doubts(manifest, [], options | {"with_server": True})
    else:
        lines = [
            *founder_lines(manifest, config, options["peers"], uplink),
            *shortfall(manifest, options),
            *alternatives.crowd_lines(manifest, options),
            *budget_note(manifest, config, is_set=bool(budget)),
        ]
    return result, "\n\n".join([*blocks, "\n".join([title, *lines, *_more(), f"next: {command}"])])


def _command(task: str, options: dict[str, Any], settings: list[str], flags: list[str]) -> str:
    """Return the command that creates the swarm, from any folder."""
    data = data_flags.flags(resolve_data_path(options["data"]))
    if options["share_data"]:
        data.append("--share-data")
    pairs = [word for pair in settings for word in ("--set", pair)]
    codec = ["--codec", options["codec"]] if options["codec"] != AUTO else []
    return shell_line(["p2ptrain", "swarm", "create", "--task", task, *data, *pairs, *codec, *flags])


def _base_summary(base: Recommendation, options: dict[str, Any]) -> dict[str, Any]:
    facts = {name: one for name, one in asdict(base).items() if name != "manifest"}
    return facts | {
        "next": alternatives.base_command(base, options),
        "plan": plan_summary(base.manifest, options),
    }


def _measure(task: str, options: dict[str, Any]) -> TaskCost:
    load_torch()
    from p2ptrain.trainer.solo import measure

    setup = Setup(
        task=task,
        task_config=parse_settings(options["task_set"]),
        codec=options["codec"],
        device=options["device"],
    )
    if options["step_time"] is None:
        say(f"training {task} here for a moment")
    return measure(setup, MEASURE_S if options["step_time"] is None else ONE_STEP_S)


def _plain(found: list[Advice]) -> list[dict[str, Any]]:
    return [{**asdict(advice), "fit": advice.fit.name.lower()} for advice in found]


def _format_advice(task: str, profile: TaskCost, step_s: float, found: list[Advice]) -> str:
    rows = [
        [
            advice.strategy,
            advice.fit.name.lower(),
            f"{advice.speed:.1f}",
            percent(advice.busy),
            lasting(advice.round_s),
            human_bytes(advice.sent_per_hour),
        ]
        for advice in found
    ]
    return "\n".join(
        [
            f"{task}: {profile.parameters:,} parameters in {len(profile.layers)} layers, "
            f"{human_bytes(profile.weights_bytes)} of weights, {lasting(step_s)}/step on {profile.device}",
            "",
            table([["STRATEGY", "FITS", "SPEED", "BUSY", "ROUND", "SENT/H"], *rows], right="  rrrr"),
            "",
            *(f"{advice.strategy}: {advice.why}" for advice in (found[:1] if brevity.is_on() else found)),
            "",
            "SPEED is the swarm's step rate relative to one computer, estimated from a network model.",
        ]
    )


def _format_gpt_sizes(estimates: list[GptEstimate]) -> str:
    rows = [
        [
            row.size,
            f"{row.parameters:,}",
            human_bytes(row.memory_bytes),
            *("yes" if row.card_gb <= card else "no" for card in CARDS_GB[:3]),
            lasting(row.train_s / USUAL_STEPS),
        ]
        for row in estimates
    ]
    head = ["SIZE", "PARAMETERS", "MEMORY", "4 GB", "8 GB", "12 GB", "STEP"]
    return f"{table([head, *rows], right=' rrrrrr')}\n\nThese are estimates, with each size's usual context."
