"""`evaluate` and `try`."""

import math
import os
import sys
from functools import partial
from typing import TYPE_CHECKING, Any, Literal

import click
from click.core import ParameterSource
from msgspec.structs import asdict, replace

from p2ptrain._operations.home import find_swarm
from p2ptrain._operations.results.choosing import local_model
from p2ptrain._operations.results.models import (
    attached_result,
    build_model,
    setup_of,
    spare_device,
    trains_on_gpu,
)
from p2ptrain._operations.results.personal import check_possible, make_personal
from p2ptrain._operations.results.sampling import Sampler, loop_sampler, running_sampler, trains_text
from p2ptrain._operations.tasks.loading import allow_local_import, load_torch
from p2ptrain.cli._common.context import pass_home, use_data
from p2ptrain.cli._common.options import (
    data_option,
    device_option,
    option_group,
    parse_settings,
    personal_option,
    set_option,
)
from p2ptrain.cli._common.output import LINE_CHARS_MAX, json_option, print_result, say, table, warn
from p2ptrain.cli._common.progress import waiting
from p2ptrain.cli._results.predictions import write_predictions
from p2ptrain.control import _scorecard, _scores
from p2ptrain.control.formatting import lasting, number, percent
from p2ptrain.control.progress import TEXT_TASKS
from p2ptrain.daemon.storage import _result
from p2ptrain.daemon.storage.home import Home
from p2ptrain.migrations.exports import edition_of_pictures, is_of_first_edition
from p2ptrain.protocol._scorecard import LEARNT, Scorecard
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.types import TURN, clean
from p2ptrain.trainer import _scorecard_file
from p2ptrain.trainer.data import folders
from p2ptrain.trainer.data.folders import parse_path
from p2ptrain.trainer.process.messages import Setup
from p2ptrain.trainer.task import is_file_task

if TYPE_CHECKING:
    from p2ptrain.daemon.storage.swarms import SwarmFolder
    from p2ptrain.trainer.loop.result import LoopResult
    from p2ptrain.trainer.result import Evaluation, TrainedModel

LINES_MAX = 200
TURNS_MAX = 20
SHORT_ID = 8

SAME_LOSS = 0.005
"""A trainer may evaluate in 16 bits."""


weights_options = option_group(
    click.option("--task", metavar="TASK", help="Use this task instead of a swarm."),
    set_option,
    data_option,
    click.option("--weights", metavar="FILE", help="A safetensors file or torch checkpoint to load."),
    personal_option,
)
"""The options that select a model."""


@click.command(
    epilog="\b\nExamples:\n  p2ptrain evaluate\n"
    "  p2ptrain evaluate --data unseen.txt --beside HuggingFaceTB/SmolLM2-135M\n"
    "  p2ptrain evaluate --task cifar10 --set model=resnet20 --data DIR --weights FILE --json result.json"
)
@click.argument("swarm", required=False)
@weights_options
@click.option(
    "--split",
    type=click.Choice(["test", "validation"]),
    default="test",
    show_default=True,
    help="Data to use. Without it, all of your own --data is used.",
)
@click.option("--model", metavar="NAME", help="Measure this Hugging Face model or folder instead, on --data.")
@click.option("--beside", metavar="NAME", multiple=True, help="Measure this one too, with the same context.")
@click.option(
    "--context", type=click.IntRange(1), help="Tokens that a model sees of --data.  [default: its own]"
)
@device_option
@json_option
@pass_home
def evaluate(
    home: Home,
    swarm: str | None,
    task: str | None,
    task_set: tuple[str, ...],
    data: str | None,
    weights: str | None,
    split: Literal["test", "validation"],
    device: str,
    json_file: str | None,
    model: str | None = None,
    beside: tuple[str, ...] = (),
    context: int | None = None,
    personal: bool = False,
) -> None:
    """Evaluate SWARM's local weights, or weights from a file, on the task's data.

    The figure after ± is the standard error: how much the result may vary by chance alone.
    """
    use_data(data)
    has_split = click.get_current_context().get_parameter_source("split") is not ParameterSource.DEFAULT
    if (model or beside or context) and (has_split or not data):
        raise click.UsageError("--model, --beside and --context need --data, and no --split.")
    if model and (swarm or weights):
        raise click.UsageError("--model replaces SWARM and --weights; use --beside to see both.")
    if personal:
        _check_personal(home, swarm, task or weights or model)
    load_torch()
    from p2ptrain._operations.results import answers, by_source, whole_file

    cfg: Any = parse_settings(task_set)
    of_labels: list[str] = []
    if model:
        metrics = {"task": "text", "split": "all", "step": None} | whole_file.measure_other(
            model, context or 0, cfg, device
        )
    elif (attached := _attached_swarm(home, swarm, task or task_set or weights)) is not None:
        if beside or context:
            raise ConfigError("a script's model cannot be measured here", "export it, and use --model FOLDER")
        script = attached_result(home, attached)
        script.step, measured = script.score()
        say("this is the script's last evaluation, on its held-out data")
        metrics = _metrics(script, "validation", measured)
    else:
        result = _load_model(home, swarm, task, task_set, weights, device, personal=personal)
        if (beside or context) and result.task.name != "text":
            raise ConfigError("--beside and --context need the task `text`", "leave them out")
        has_file = data and is_file_task(result.setup.task) and not (task and folders.hub_data())
        if has_file:
            whole_file.use_users_file(result)
        cfg = result.cfg
        if result.device.type == "cpu" and device == "auto" and trains_on_gpu(home):
            warn("training fills the GPU, so this runs on the CPU; it is faster after `p2ptrain stop`")
        with waiting("evaluating"):
            if has_file and not has_split:
                metrics = _metrics(
                    result, "all", whole_file.measure(result, context or 0, is_compared=bool(beside))
                )
            else:
                metrics = _metrics(result, split, result.measure(split))
                if sources := by_source.measure(result, split):
                    metrics["sources"] = sources
            if not beside and (comparison := answers.compared(result, metrics["split"])):
                metrics["comparison"] = comparison
        if result.task.name == "text":
            metrics["context"] = context or cfg.context
        if result.task.name == "pictures" and result.summaries and not (data or personal):
            from p2ptrain._operations.results.photos import doubts
            from p2ptrain.cli._results.photos import doubt_lines

            with waiting("evaluating"):
                metrics["doubtful_labels"] = doubts(result)
            of_labels = doubt_lines(metrics["doubtful_labels"])
    others = [whole_file.measure_other(one, metrics["context"], cfg, device) for one in beside]
    lines = [*map(_described, [metrics, *others]), *map(by_source.described, metrics.get("sources", ()))]
    if card := metrics.get("scorecard"):
        card = card if data or task or weights or personal else _with_gain(find_swarm(home, swarm), card)
        metrics["scorecard"] = card
        lines += _card_lines(card)
    if metrics.get("answers") is not None and not (data or task or weights):
        stored = _result.read(find_swarm(home, swarm))
        lines += filter(None, [_scores.unseen(stored.result.unseen if stored else None)])
    lines += [clean(one, LINE_CHARS_MAX) for one in metrics.get("caveats", ())]
    lines += of_labels
    text = "\n".join([*lines, *(answers.lines(metrics["comparison"]) if "comparison" in metrics else ())])
    if not (data or task or model) and _has_other_files(find_swarm(home, swarm)):
        say("this is on your own files; `p2ptrain status` has the score on all members' files")
    print_result(metrics | ({"beside": others} if others else {}), text, json_file)


def _check_personal(home: Home, swarm: str | None, other_model: object) -> None:
    if other_model:
        raise click.UsageError("--personal takes a swarm's model; leave out --task, --weights and --model.")
    check_possible(find_swarm(home, swarm))


def _with_gain(folder: "SwarmFolder", card: Scorecard) -> Scorecard:
    """Add what the trainer has found out about joining, if that is of these weights and examples."""
    stored = _result.read(folder)
    tested = stored.result.test if stored else None
    if tested is None or not math.isclose(tested.loss, card.loss, rel_tol=SAME_LOSS):
        return card
    found = _scorecard_file.read(folder.checkpoint, tested.loss)
    return replace(card, gain=found.gain) if found else card


def _card_lines(card: Scorecard) -> list[str]:
    classes = [table(_scorecard.class_rows(card.of_classes), right=" rrr")] if card.of_classes else []
    return list(filter(None, [_scorecard.summary(card), _scorecard.worth(card), *classes]))


def _has_other_files(folder: "SwarmFolder") -> bool:
    manifest = folder.manifest()
    return manifest.has_own_data and manifest.learns_from_all and folder.has_others()


def _metrics(result: "TrainedModel | LoopResult", split: str, measured: "Evaluation") -> dict[str, Any]:
    metrics = {"task": result.setup.task, "split": split, **asdict(measured)}
    return metrics | {"parameters": result.parameters, "step": result.step}


def _described(metrics: dict[str, Any]) -> str:
    split, step, bits = metrics.get("split", "all"), metrics.get("step"), metrics["bits_per_byte"]
    title = f"{metrics['model']}: " if "model" in metrics else "" if step is None else f"step {step:,}: "
    is_learnt = any(one.startswith(LEARNT) for one in metrics.get("caveats", ()))
    examples = f"{metrics['examples']:,} {'trained' if is_learnt else split} examples".removeprefix("0 ")
    if split == "all":
        examples = f"all {metrics['examples']:,} examples"
    if "context" in metrics:
        examples += f" of up to {metrics['context']:,} tokens"
    examples += personal_suffix(metrics["is_personal"])
    error = "" if metrics["accuracy_error"] is None else f" ± {100 * metrics['accuracy_error']:.2g}"
    if metrics.get("answers") is not None:
        title += f"{percent(metrics['answers'], 0)} of the answers right word for word, "
    accuracy = "token accuracy" if metrics.get("task", "text") in TEXT_TASKS else "accuracy"
    return (
        f"{title}{'' if bits is None else f'{bits:.4f} bits per byte, '}"
        f"loss {number(metrics['loss'])} ± {metrics['error']:.2g}, "
        f"{accuracy} {percent(metrics['accuracy'])}{error} on {examples} "
        f"({lasting(metrics['seconds'])}), {metrics['parameters']:,} parameters"
    )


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
    personal: bool = False,
    sort: str | None = None,
) -> None:
    """Try the model on PROMPT: the start of a text, images or folders of them, a row or a whole table.

    Without PROMPT, a language model starts a chat. Training continues in the meantime.
    """
    use_data(data)
    swarm, prompt = _split_swarm_and_prompt(home, list(words)) if task is None else (None, " ".join(words))
    if personal:
        _check_personal(home, swarm, task or weights)
    if sort and (task or find_swarm(home, swarm).manifest().task) != "pictures":
        raise ConfigError("--sort needs the task `pictures`", "leave it out")
    if (attached := _attached_swarm(home, swarm, task or task_set or weights)) is not None:
        load_torch()
        sample, is_language_model = loop_sampler(home, attached, setup_of(home, attached, device))
    elif not (task or task_set or weights or personal) and trains_text(
        home, folder := find_swarm(home, swarm)
    ):
        sample, is_language_model = running_sampler(home, folder, device), True
    else:
        result = _load_model(
            home, swarm, task, task_set, weights, spare_device(home, device), personal=personal
        )
        if result.setup.task == "pictures" and is_file_task("pictures"):
            return _try_pictures(result, words[1:] if swarm else words, out, sort)
        source = parse_path(prompt)
        is_many = out or os.path.isdir(source) or result.task.name != "pictures"
        if result.task.predict and prompt and os.path.exists(source) and is_many:
            return write_predictions(result.predict(source), source, parse_path(out) if out else None)
        is_language_model = result.task.name == "text" and result.task.inspect is not None
        sample = result.sample
    if out:
        raise ConfigError(
            f"`{clean(prompt, 200)}` is no table or folder that this model predicts",
            "check it, or leave out -o",
        )
    if is_language_model and not prompt:
        chat(sample)
    else:
        _print_sample(sample, prompt)


def _try_pictures(result: "TrainedModel", words: tuple[str, ...], out: str | None, sort: str | None) -> None:
    from p2ptrain._operations.results.photos import sample
    from p2ptrain.cli._results.photos import predict_many, sources_of

    sources = sources_of(words)
    if out or sort or sources[1:] or sources[0].is_dir():
        predict_many(result, sources, parse_path(out) if out else None, parse_path(sort) if sort else None)
    else:
        _print_sample(partial(sample, result), str(sources[0]))


def _print_sample(sample: Sampler, prompt: str) -> str:
    with waiting("running the model"):
        answer = sample(prompt)
    for line in answer.splitlines()[:LINES_MAX]:
        click.echo(clean(line, LINE_CHARS_MAX))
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


def _attached_swarm(home: Home, swarm: str | None, other_model: object) -> "SwarmFolder | None":
    """Return the selected swarm if an attached training loop trains it."""
    folder = None if other_model else find_swarm(home, swarm)
    return folder if folder is not None and folder.manifest().is_attached else None


def _split_swarm_and_prompt(home: Home, words: list[str]) -> tuple[str | None, str]:
    """Take the first word as the swarm if it names one, and the rest as the prompt.

    An id prefix needs at least eight characters, since words such as `a` and `be` are also valid prefixes.
    """
    from p2ptrain.daemon.storage.swarms import Swarms

    named = bool(words) and any(
        entry.is_called(words[0]) and (len(words[0]) >= SHORT_ID or entry.title.startswith(f"{words[0]} ("))
        for entry in Swarms(home.swarms).all()
    )
    return (words[0], " ".join(words[1:])) if named else (None, " ".join(words))


def _load_model(
    home: Home,
    swarm: str | None,
    task: str | None,
    task_set: tuple[str, ...],
    weights: str | None,
    device: str,
    *,
    personal: bool = False,
) -> "TrainedModel":
    if task is not None and swarm is not None:
        raise ConfigError(f"both a swarm (`{swarm}`) and a task were given", "give only one of them")
    if task is None:
        if task_set:
            raise ConfigError("the settings of a swarm's task cannot be changed", "use --set with --task")
        folder = find_swarm(home, swarm)
        if weights is None:
            result = local_model(home, folder, device)
            if personal:
                warn(f"using {make_personal(folder, result)}")
            return result
        result = build_model(setup_of(home, folder, device))
    else:
        allow_local_import(task)
        settings = parse_settings(task_set)
        load_torch()
        if task == "table" and weights and is_of_first_edition(parse_path(weights)):
            settings.setdefault("edition", 1)
        if task == "pictures" and weights and settings.get("model"):  # the first edition crops otherwise
            settings.setdefault("edition", edition_of_pictures(parse_path(weights)))
        result = build_model(Setup(task=task, task_config=settings, device=device))
    if weights is None:
        say("no --weights given: the model is untrained")
    else:
        result.load_file(parse_path(weights), warn)
    return result


def personal_suffix(is_personal: bool) -> str:
    return " (data like this node's)" if is_personal else ""
