"""`try`: run the model on a prompt, a file or a folder."""

import math
import os
import sys

import click

from p2ptrain.cli.commands.evaluate import _check_personal, weights_options
from p2ptrain.cli.common.context import pass_home, use_data
from p2ptrain.cli.common.loading import attached_swarm, load_model
from p2ptrain.cli.common.options import (
    device_option,
)
from p2ptrain.cli.common.output import say, warn
from p2ptrain.cli.common.predictions import check_predictions, write_predictions
from p2ptrain.cli.common.progress import waiting
from p2ptrain.control.api import TEMPERATURE_MAX
from p2ptrain.home.home import Home
from p2ptrain.operations.frontend import LINE_CHARS_MAX
from p2ptrain.operations.home import find_swarm
from p2ptrain.operations.outputs.origin import Origin
from p2ptrain.operations.results.models import (
    setup_of,
    spare_device,
)
from p2ptrain.operations.results.sampling import (
    Sampler,
    at_temperature,
    loop_sampler,
    running_sampler,
    trains_text,
)
from p2ptrain.operations.tasks.loading import load_torch
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.types import TURN, clean, either
from p2ptrain.trainer import file_tasks
from p2ptrain.trainer.commands import Terminal, TryRequest, commands_of
from p2ptrain.trainer.data.folders import parse_path

LINES_MAX = 200


TURNS_MAX = 20


SHORT_ID = 8


@click.command(
    "try",
    epilog="\b\nExamples:\n  p2ptrain try shoe.jpg\n  p2ptrain try new.csv -o predictions.csv\n"
    "  p2ptrain try new-photos --sort sorted\n"
    "  p2ptrain try --task fashion --weights model.safetensors shoe.jpg",
)
@click.argument("words", nargs=-1, metavar="[SWARM] [PROMPT]")
@click.option(
    "-o", "out", metavar="FILE", help="Write the predictions for a table or folder to this CSV file."
)
@click.option("--sort", metavar="DIR", help="Copy the pictures into DIR, with a folder for each class.")
@click.option(
    "--temperature",
    type=click.FloatRange(0, TEMPERATURE_MAX),
    help="How freely a language model writes; 0 takes the likeliest words.  [default: 0.8]",
)
@weights_options
@device_option
@pass_home
def try_(
    home: Home,
    words: tuple[str, ...],
    task: str | None,
    task_set: tuple[str, ...],
    data: str | None,
    weights: str | None,
    device: str,
    out: str | None = None,
    personal: bool | None = None,
    sort: str | None = None,
    temperature: float | None = None,
) -> None:
    """Try the model on PROMPT: the start of a text, images or folders of them, a row or a whole table.

    Without PROMPT, a language model starts a chat. Training continues in the meantime.
    """
    if temperature is not None and math.isnan(temperature):
        raise click.BadParameter("must be a number", param_hint="--temperature")
    use_data(data)
    swarm, prompt = _split_swarm_and_prompt(home, list(words)) if task is None else (None, " ".join(words))
    if personal:
        _check_personal(home, swarm, task or weights)
    if sort and "try --sort" not in file_tasks.about(task or find_swarm(home, swarm).manifest().task).offers:
        tasks = either(f"`{name}`" for name in file_tasks.offering("try --sort"))
        raise ConfigError(f"--sort needs the task {tasks}", "leave it out")
    if out:
        origin = Origin.of_task(task) if task else Origin.of_swarm(find_swarm(home, swarm))
        check_predictions(parse_path(out), parse_path(prompt), origin)
    if (attached := attached_swarm(home, swarm, task or task_set or weights)) is not None:
        load_torch()
        sample, is_language_model = loop_sampler(
            home, attached, setup_of(home, attached, device), temperature
        )
    elif not (task or task_set or weights or personal) and trains_text(
        home, folder := find_swarm(home, swarm)
    ):
        sample, is_language_model = running_sampler(home, folder, device, temperature), True
    else:
        result = load_model(
            home,
            swarm,
            task,
            task_set,
            weights,
            spare_device(home, device),
            personal=personal,
            learns_held_out=True,
        )
        paths = (parse_path(one) if one else None for one in (out, sort))
        request = TryRequest(words[1:] if swarm else words, *paths)
        if commands_of(result.task).try_(result, request, TERMINAL):
            return None
        source = parse_path(prompt)
        if result.task.predict and prompt and os.path.exists(source):
            return write_predictions(result.predict(source), parse_path(out) if out else None)
        is_language_model = result.task.name == "text" and result.task.inspect is not None
        sample = at_temperature(result.sample, temperature)
    if out:
        raise ConfigError(
            f"`{clean(prompt, 200)}` is no table or folder that this model predicts",
            "check it, or leave out -o",
        )
    if is_language_model and not prompt:
        chat(sample)
    else:
        _print_sample(sample, prompt)


def _show(answer: str) -> None:
    for line in answer.splitlines()[:LINES_MAX]:
        click.echo(clean(line, LINE_CHARS_MAX))


TERMINAL = Terminal(_show, say, warn, waiting, write_predictions)


def _print_sample(sample: Sampler, prompt: str) -> str:
    with waiting("running the model"):
        answer = sample(prompt)
    _show(answer)
    return answer


def chat(sample: Sampler) -> None:
    """Reply to each line of stdin. The model sees the earlier turns too."""
    is_interactive, turns, has_asked = sys.stdin.isatty(), list[str](), False
    if is_interactive:
        say("Chat models reply; other models continue your text. Type /clear to start over or /bye to quit.")
    while True:
        click.echo(">>> " if is_interactive else "", nl=False, err=True)
        line = sys.stdin.readline()
        if not line or line.strip() == "/bye":
            break
        if line.strip() == "/clear":
            turns = []
        elif line.strip():
            turns, has_asked = [*turns[-TURNS_MAX:], line.strip().replace(TURN, "")], True
            turns.append(_print_sample(sample, TURN + TURN.join(turns)).replace(TURN, ""))
    if not (has_asked or is_interactive):
        _print_sample(sample, "")


def _split_swarm_and_prompt(home: Home, words: list[str]) -> tuple[str | None, str]:
    """Take the first word as the swarm if it names one, and the rest as the prompt.

    An id prefix needs at least eight characters, since words such as `a` and `be` are also valid prefixes.
    """
    from p2ptrain.home.swarms import Swarms

    named = bool(words) and any(
        entry.is_called(words[0]) and (len(words[0]) >= SHORT_ID or entry.title.startswith(f"{words[0]} ("))
        for entry in Swarms(home.swarms).all()
    )
    return (words[0], " ".join(words[1:])) if named else (None, " ".join(words))
