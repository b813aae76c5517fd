"""What training led to: evaluate, export, try.

`try`: a conversation with a language model, and asking the net of somebody's own loop.
"""

import sys
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

import click

from p2ptrain.cli import export as model_folder
from p2ptrain.cli.context import (
    daemon_of,
    data_option,
    device_option,
    find_swarm,
    load_torch,
    look_here,
    running_in,
    set_option,
    use_data,
)
from p2ptrain.cli.main import home_option
from p2ptrain.cli.options import parse_settings
from p2ptrain.cli.output import (
    json_option,
    lasting,
    number,
    percent,
    say,
    warn,
    write_json,
)
from p2ptrain.cli.progress import waiting
from p2ptrain.protocol.errors import ConfigError, P2PTrainError
from p2ptrain.protocol.types import TURN, clean
from p2ptrain.trainer.data import folders
from p2ptrain.trainer.data.folders import typed_path

if TYPE_CHECKING:
    from p2ptrain.daemon.swarms import SwarmFolder
    from p2ptrain.trainer.loop.result import LoopResult
    from p2ptrain.trainer.process.messages import Setup
    from p2ptrain.trainer.result import Result

LINES_MAX, LINE_CHARS_MAX, TURNS_MAX = 200, 2000, 20

Ask = Callable[[str], str]


def show(ask: Ask, prompt: str) -> str:
    """Ask once, and print the answer."""
    with waiting("asking the net"):
        answer = ask(prompt)
    for line in answer.splitlines()[:LINES_MAX]:
        click.echo(clean(line, LINE_CHARS_MAX))
    return answer


def converse(ask: Ask) -> None:
    """Answer each line that is typed or piped; the net sees the turns before it."""
    is_person, turns, has_asked = sys.stdin.isatty(), list[str](), False
    if is_person:
        say("A chat model answers; any other continues your text. /clear starts again, /bye ends.")
    while True:
        click.echo(">>> " * is_person, nl=False, err=True)
        line = sys.stdin.readline()
        if not line or line.strip() == "/bye":
            break
        if line.strip() == "/clear":
            turns = []
        elif line.strip():
            turns, has_asked = [*turns[-TURNS_MAX:], line.strip().replace(TURN, "")], True
            turns.append(show(ask, TURN + TURN.join(turns)).replace(TURN, ""))
    if not (has_asked or is_person):
        show(ask, "")


def of_loop(home: str | None, folder: "SwarmFolder", setup: "Setup") -> tuple[Ask, bool]:
    """Return how to ask an own loop's net, and whether it is a language model.

    Raises:
        ConfigError: only its script could answer, and that does not run.
    """
    from p2ptrain.daemon.home import find_home
    from p2ptrain.trainer.loop import result as loop_result

    layout = loop_result.read_layout(setup)
    if layout.shows and running_in(find_home(home), folder):
        return lambda prompt: daemon_of(home).sample(prompt).text, layout.talks
    if not layout.talks and layout.form != "timm":
        raise ConfigError(
            "this net can be tried only while its script runs",
            "give `attach` or the callback `sample=function(net, prompt)`, or `tokenizer=` for transformers",
        )
    with waiting("building the net"):
        net, tokenizer = loop_result.LoopResult(setup).rebuild()
    if layout.talks:
        from p2ptrain.trainer.samples import answer

        return lambda prompt: answer(net, tokenizer, prompt), True
    from p2ptrain.tasks.pictures import classify_by_timm

    return lambda prompt: classify_by_timm(net, prompt), False


OUT = "model.safetensors"
SHORT_ID = 8


def weights_options(command: Any) -> Any:
    """Add what names a net: a task, its settings, its weights."""
    for option in (
        click.option("--weights", metavar="FILE", help="Weights: safetensors, or a checkpoint of torch."),
        data_option,
        set_option,
        click.option("--task", metavar="TASK", help="Of this task instead of a swarm's."),
    ):
        command = option(command)
    return command


@click.command(
    epilog="\b\nExamples:\n  p2ptrain evaluate\n"
    "  p2ptrain evaluate --task cifar10 --set model=resnet20 --data DIR --weights FILE --json result.json"
)
@click.argument("swarm", required=False)
@weights_options
@click.option("--split", type=click.Choice(["test", "validation"]), default="test", show_default=True)
@device_option
@json_option
@home_option
@click.pass_obj
def evaluate(
    home: str | None,
    swarm: str | None,
    task: str | None,
    task_set: tuple[str, ...],
    data: str | None,
    weights: str | None,
    split: Literal["test", "validation"],
    device: str,
    json_file: str | None,
) -> None:
    """Measure weights: what SWARM trained here, or those of a file, on the data of the task.

    Behind ± stands the standard error, which says how far chance alone may move a figure.
    """
    use_data(data)
    result: Result | LoopResult
    if (looped := _loop_swarm(home, swarm, task or task_set or weights)) is not None:
        result, split = _loop_result(home, looped), "validation"
        result.step, measured = result.score()
        say("as the script last measured it, on its held-out data")
    else:
        result = _net(home, swarm, task, task_set, weights, device)
        with waiting(f"measuring on the {split} data"):
            measured = result.measure(split)
    answer = {
        "task": result.setup.task,
        "split": split,
        "loss": measured.loss,
        "error": measured.error,
        "accuracy": measured.accuracy,
        "accuracy_error": measured.accuracy_error,
        "examples": measured.examples,
        "parameters": result.parameters,
        "seconds": measured.seconds,
        "step": result.step,
        "is_personal": measured.is_personal,
    }
    if json_file is not None:
        write_json(answer, json_file)
        return
    examples = f"{measured.examples:,} {split} examples{_like(measured.is_personal)}".removeprefix("0 ")
    step = "" if result.step is None else f"step {result.step:,}: "
    chance = "" if measured.accuracy_error is None else f" ± {100 * measured.accuracy_error:.2g}"
    click.echo(
        f"{step}loss {number(measured.loss)} ± {measured.error:.2g}, accuracy {percent(measured.accuracy)}"
        f"{chance} on {examples} ({lasting(measured.seconds)}), {result.parameters:,} parameters"
    )


@click.command(
    epilog="\b\nExamples:\n  p2ptrain export\n  p2ptrain export friends -o friends.safetensors\n"
    "  p2ptrain export --as transformers -o my-model"
)
@click.argument("swarm", required=False)
@click.option("-o", "out", metavar="FILE", default=OUT, show_default=True, help="Where to.")
@click.option(
    "--as", "form", type=click.Choice(list(model_folder.LOADING)), help="Write a folder for that library."
)
@data_option
@device_option
@home_option
@click.pass_obj
def export(
    home: str | None, swarm: str | None, out: str, form: str | None, data: str | None, device: str
) -> None:
    """Write the weights that SWARM trained here as safetensors, and a card in JSON beside them.

    They are those of the last checkpoint: a daemon that runs saves one every 5 s to 5 min.
    """
    from p2ptrain.cli.export import save_with_card

    use_data(data)
    folder = find_swarm(home, swarm)
    manifest = folder.manifest()
    if form == "state_dict" and out != OUT and out.endswith(".safetensors"):
        form = None
    place = typed_path("model" if form and out == OUT else out)
    if form:
        model_folder.check_place(place)
    if manifest.is_attached:
        looped = _loop_result(home, folder)
        note = model_folder.write(looped, manifest, form, place, None) if form else looped.save(place)
        return click.echo(f"{place}: step {looped.step:,}. {note}".strip())
    result = _trained(home, folder, device)
    measured, why = None, ""
    try:
        with waiting("measuring on the test data"):
            measured = result.measure()
    except P2PTrainError as error:
        why = error.message
        say(f"the weights are not measured: {why}")
    more = {"swarm": manifest.name, "strategy": manifest.strategy, "members": 1 + len(folder.contacts())}
    samples = _samples(folder, result.step or 0)
    if form:
        model_folder.write(result, manifest, form, place, measured)
    else:
        say(save_with_card(result, place, measured, **more, samples=samples, unmeasured=why))
    accuracy = percent(measured.accuracy) if measured else "not measured"
    click.echo(
        f"{place if form else out}: step {result.step:,}, test accuracy {accuracy}{_like(result.is_personal)}"
    )


@click.command(
    "try",
    epilog="\b\nExamples:\n  p2ptrain try shoe.jpg\n"
    "  p2ptrain try --task fashion --weights model.safetensors shoe.jpg",
)
@click.argument("words", nargs=-1, metavar="[SWARM] [PROMPT]")
@weights_options
@device_option
@home_option
@click.pass_obj
def try_(
    home: str | None,
    words: tuple[str, ...],
    task: str | None,
    task_set: tuple[str, ...],
    data: str | None,
    weights: str | None,
    device: str,
) -> None:
    """See what the net can do: it is given PROMPT, which is a picture's file or the beginning of a text.

    Without one, a language model holds a conversation. Training goes on meanwhile.
    """
    use_data(data)
    swarm, prompt = _split(home, list(words)) if task is None else (None, " ".join(words))
    if (looped := _loop_swarm(home, swarm, task or task_set or weights)) is not None:
        load_torch()
        ask, talks = of_loop(home, looped, _setup(home, looped, device))
    else:
        result = _net(home, swarm, task, task_set, weights, device)
        talks = result.task.name == "text" and result.task.inspect is not None

        def ask(prompt: str, /) -> str:
            if talks and result.step is not None:  # the daemon may have saved better weights since
                result.load_checkpoint(Path(result.setup.checkpoint_folder))
            return result.sample(prompt)

    if talks and not prompt:
        converse(ask)
    else:
        show(ask, prompt)


def _loop_swarm(home: str | None, swarm: str | None, other_net: object) -> "SwarmFolder | None":
    """Return the swarm that is meant, if an own loop trains it."""
    folder = None if other_net else find_swarm(home, swarm)
    return folder if folder is not None and folder.manifest().is_attached else None


def _loop_result(home: str | None, folder: "SwarmFolder") -> "LoopResult":
    load_torch()
    from p2ptrain.trainer.loop.result import LoopResult

    return LoopResult(_setup(home, folder, "cpu"))


def _split(home: str | None, words: list[str]) -> tuple[str | None, str]:
    """Tell a swarm's name from a prompt: the first word, if a swarm is called that.

    Texts begin with words such as `a` or `be`, and ids of swarms do too: eight letters are meant.
    """
    from p2ptrain.daemon.home import find_home
    from p2ptrain.daemon.swarms import Swarms

    named = bool(words) and any(
        one.is_called(words[0]) and (len(words[0]) >= SHORT_ID or one.title.startswith(f"{words[0]} ("))
        for one in Swarms(find_home(home).swarms).all()
    )
    return (words[0], " ".join(words[1:])) if named else (None, " ".join(words))


def _net(
    home: str | None,
    swarm: str | None,
    task: str | None,
    task_set: tuple[str, ...],
    weights: str | None,
    device: str,
) -> "Result":
    """Build the net that was named, with its weights."""
    from p2ptrain.trainer.process.messages import Setup

    if task is not None and swarm is not None:
        raise ConfigError(f"both a swarm, `{swarm}`, and a task were named", "name one of them")
    if task is None:
        if task_set:
            raise ConfigError("the settings of a swarm's task cannot be changed", "name a task: `--task`")
        folder = find_swarm(home, swarm)
        if weights is None:
            return _trained(home, folder, device)
        result = _build(_setup(home, folder, device))
    else:
        look_here(task)
        result = _build(Setup(task=task, task_config=parse_settings(task_set), device=device))
    if weights is None:
        say("no --weights: this is the net before any training")
    else:
        result.load_file(typed_path(weights), warn)
    return result


def _build(setup: "Setup") -> "Result":
    load_torch()
    from p2ptrain.trainer.result import build

    with waiting("building the net"):
        return build(setup)


def _trained(home: str | None, folder: "SwarmFolder", device: str) -> "Result":
    from p2ptrain.strategies import is_personal

    result = _build(_setup(home, folder, device))
    result.is_personal = is_personal(folder.manifest())
    result.load_checkpoint(folder.checkpoint)
    return result


def _like(is_personal: bool) -> str:
    return " like its own" if is_personal else ""


def _samples(folder: "SwarmFolder", step: int) -> int | None:
    """Return how many examples this computer trained on in so many steps; None: its history is gone."""
    from p2ptrain.daemon.history import read

    try:
        last = max(read(folder.path), key=lambda point: point.step)
    except (ConfigError, ValueError):
        return None
    return round(last.samples * step / last.step) if last.step else None


def _setup(home: str | None, folder: "SwarmFolder", device: str) -> "Setup":
    """Tell what the trainer of that swarm is told."""
    from msgspec.structs import replace

    from p2ptrain.daemon.config import load_config
    from p2ptrain.daemon.home import find_home
    from p2ptrain.daemon.trainer import trainer_setup
    from p2ptrain.trainer import swarm_files

    manifest = folder.manifest()
    swarm_files.use(folder.files)
    if folder.own_data().path and not click.get_current_context().params.get("data"):
        folders.use_own(folder.own_data().path)
        if Path(folder.own_data().path).exists():
            use_data(folder.own_data().path)
    look_here(manifest.task)
    config = load_config(find_home(home).config)
    return replace(trainer_setup(manifest, config, folder), device=device)
