"""`advise`: recommend a strategy, given the task's measured cost and the available bandwidth."""

import math
from typing import TYPE_CHECKING, Any

import click
from msgspec import Struct
from msgspec.structs import asdict

from p2ptrain.cli import cost_model
from p2ptrain.cli.context import allow_local_import, load_torch, use_data
from p2ptrain.cli.cost_model import Advice, AdviceInputs, SwarmSpec
from p2ptrain.cli.options import DURATION, RATE, data_option, device_option, parse_settings, set_option
from p2ptrain.cli.output import json_option, print_result, say, table, write_json
from p2ptrain.control.formatting import human_bytes, lasting, percent
from p2ptrain.protocol.limits import GIB
from p2ptrain.protocol.types import Seconds
from p2ptrain.strategies.gossip.config import USUAL_STEPS
from p2ptrain.trainer.process.messages import Setup
from p2ptrain.trainer.task import is_file_task

if TYPE_CHECKING:
    from p2ptrain.trainer.solo import TaskCost

MEASURE_S = 3.0
ONE_STEP_S = 1e-6
"""A time limit so short that only one step is taken."""

UP, DOWN = 20e6 / 8, 100e6 / 8
"""Bytes per second of a typical home connection (guess)."""

CARDS_GB = (4, 8, 12, 16)


class GptEstimate(Struct, frozen=True):
    """The cost of one GPT size.

    card_gb: memory of the smallest GPU that fits it.
    train_s: time for a round's steps on this device.
    send_s: time to send its weights as int8.
    """

    size: str
    parameters: int
    memory_bytes: int
    card_gb: int
    train_s: Seconds
    send_s: Seconds


@click.command(
    epilog="\b\nExamples:\n  p2ptrain advise fashion --peers 6\n"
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
@click.option(
    "--codec", type=click.Choice(["f32", "bf16", "int8"]), default="f32", show_default=True, help="Encoding."
)
@click.option("--step-time", type=DURATION, help="Time per optimiser step.  [default: measured]")
@data_option
@device_option
@json_option
def advise(task: str, json_file: str | None, **options: Any) -> None:
    """Recommend strategies for training TASK on computers like this one, and explain why."""
    allow_local_import(task)
    use_data(options["data"])
    extra: dict[str, Any] = {}
    if task == "text" and is_file_task(task) and "model" not in parse_settings(options["task_set"]):
        extra["sizes"] = _estimate_gpt_sizes(options["device"], min(options["up"], options["down"]))
        if json_file != "-":
            click.echo(_format_gpt_sizes(extra["sizes"]) + "\n")
        if not options["data"]:
            return None if json_file is None else write_json(extra, json_file)
    profile = _measure(task, options)
    step_s = options["step_time"] or profile.step_s
    network = SwarmSpec(
        weights_bytes=profile.weights_bytes,
        peers=options["peers"],
        up=options["up"],
        down=options["down"],
        latency_s=options["latency"],
        step_s=step_s,
    )
    facts = AdviceInputs(
        swarm=network,
        layers=profile.layers,
        activation_bytes=profile.activation_bytes,
        fits=profile.fits,
        uneven=options["uneven"],
        unsure=options["unsure"],
        session_s=options["session"] or math.inf,
    )
    found = cost_model.advise(facts)
    plain = [{**asdict(advice), "fit": advice.fit.name.lower()} for advice in found]
    text = _format_advice(task, profile, step_s, found)
    print_result({"measured": profile, "advice": plain, **extra}, text, json_file, is_costly=True)


def _measure(task: str, options: dict[str, Any]) -> "TaskCost":
    load_torch()
    from p2ptrain.trainer.solo import measure

    setup = Setup(
        task=task,
        task_config=parse_settings(options["task_set"]),
        codec=options["codec"],
        device=options["device"],
    )
    if options["step_time"] is None:
        say(f"training {task} here for {MEASURE_S:.0f} s")
    return measure(setup, MEASURE_S if options["step_time"] is None else ONE_STEP_S)


def _format_advice(task: str, profile: "TaskCost", step_s: float, found: list[Advice]) -> str:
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
    best = found[0]
    flags = [f"--strategy-set {name}={value}" for name, value in best.settings.items()]
    return "\n".join(
        [
            f"{task}: {profile.parameters:,} parameters in {len(profile.layers)} layers, "
            f"{human_bytes(profile.weights_bytes)} of weights, {lasting(step_s)}/step on {profile.device}",
            "",
            table([["STRATEGY", "FITS", "SPEED", "BUSY", "ROUND", "SENT/H"], *rows], right="  rrrr"),
            "",
            *(f"{advice.strategy}: {advice.why}" for advice in found),
            "",
            "SPEED is the swarm's step rate relative to one computer, estimated from a network model.",
            "next: " + " ".join(["p2ptrain swarm create --task", task, "--strategy", best.strategy, *flags]),
        ]
    )


def _estimate_gpt_sizes(device: str, bandwidth: float) -> list[GptEstimate]:
    """Time one size on this device and scale the result to the rest. `bandwidth` is in bytes per second."""
    load_torch()
    import torch

    from p2ptrain.tasks.models.gpt import SIZES, Llama
    from p2ptrain.tasks.text import Config
    from p2ptrain.trainer.device import best_step_time, choose_all
    from p2ptrain.trainer.training.micro_batches import EXAMPLES_MIN

    target, batch = choose_all(device)[0], Config().batch_size
    timed = SIZES["5m" if target.type == "cpu" else "40m"]
    net, tokens = Llama(timed).to(target), torch.zeros(4, timed.context, dtype=torch.int64, device=target)
    unit_s = best_step_time(lambda: net(tokens).mean().backward()) / (tokens.numel() * timed.parameters)
    found = []
    for name, size in SIZES.items():
        memory = size.memory_bytes(EXAMPLES_MIN)
        card = next(gb for gb in CARDS_GB if memory <= gb * GIB)
        train_s = USUAL_STEPS * batch * size.context * size.parameters * unit_s
        found.append(GptEstimate(name, size.parameters, memory, card, train_s, size.parameters / bandwidth))
    return found


def _format_gpt_sizes(estimates: list[GptEstimate]) -> str:
    rows = [
        [
            row.size,
            f"{row.parameters:,}",
            human_bytes(row.memory_bytes),
            *("yes" if row.card_gb <= card else "no" for card in CARDS_GB[:3]),
            lasting(row.send_s),
            lasting(max(row.train_s, row.send_s)),
        ]
        for row in estimates
    ]
    head = ["SIZE", "PARAMETERS", "MEMORY", "4 GB", "8 GB", "12 GB", "SENDING", "ROUND"]
    return (
        f"{table([head, *rows], right=' rrrrrrr')}\n\n"
        f"These are estimates. A round is {USUAL_STEPS} steps on this device; sending overlaps with it.\n"
        "next: p2ptrain start --task text --data FILE --set size=SIZE"
    )
