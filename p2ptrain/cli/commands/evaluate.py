"""`evaluate`: score weights on a task's data."""

import math
from typing import TYPE_CHECKING, Any, Literal

import click
from click.core import ParameterSource
from msgspec.structs import asdict, replace

from p2ptrain.cli.common.context import pass_home, use_data
from p2ptrain.cli.common.loading import attached_swarm, load_model
from p2ptrain.cli.common.options import (
    data_option,
    device_option,
    option_group,
    parse_settings,
    personal_option,
    set_option,
)
from p2ptrain.cli.common.output import json_option, print_result, say, warn
from p2ptrain.cli.common.progress import waiting
from p2ptrain.display import scorecard, scores
from p2ptrain.display.formatting import lasting, number, percent, table
from p2ptrain.display.progress import TEXT_TASKS
from p2ptrain.home import result as home_result
from p2ptrain.home.home import Home
from p2ptrain.operations.frontend import LINE_CHARS_MAX
from p2ptrain.operations.home import find_swarm
from p2ptrain.operations.results.models import (
    attached_result,
    trains_on_gpu,
)
from p2ptrain.operations.results.personal import check_possible
from p2ptrain.operations.tasks.loading import load_torch
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.scorecard import LEARNT, Scorecard
from p2ptrain.protocol.types import clean
from p2ptrain.trainer import score_file
from p2ptrain.trainer.commands import Findings, commands_of
from p2ptrain.trainer.data import folders
from p2ptrain.trainer.file_tasks import is_file_task

if TYPE_CHECKING:
    from p2ptrain.home.swarms import SwarmFolder
    from p2ptrain.trainer.evaluation import Evaluation
    from p2ptrain.trainer.loop.result import LoopResult
    from p2ptrain.trainer.result import TrainedModel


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
    personal: bool | None = None,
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
    from p2ptrain.operations.results import answers, by_source, whole_file

    cfg: Any = parse_settings(task_set)
    findings = Findings()
    if model:
        metrics: dict[str, Any] = {"task": "text", "split": "all", "step": None} | whole_file.measure_other(
            model, context or 0, cfg, device
        )
    elif (attached := attached_swarm(home, swarm, task or task_set or weights)) is not None:
        if beside or context:
            raise ConfigError("a script's model cannot be measured here", "export it, and use --model FOLDER")
        script = attached_result(home, attached)
        script.step, measured = script.score()
        say("this is the script's last evaluation, on its held-out data")
        metrics = _metrics(script, "validation", measured)
    else:
        result = load_model(
            home,
            swarm,
            task,
            task_set,
            weights,
            device,
            personal=personal,
            learns_held_out=bool(data) and not has_split,
        )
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
        if not (data or personal):
            with waiting("evaluating"):
                findings = commands_of(result.task).findings(result)
            metrics |= findings.fields
    others = [whole_file.measure_other(one, metrics["context"], cfg, device) for one in beside]
    lines = [*map(_described, [metrics, *others]), *map(by_source.described, metrics.get("sources", ()))]
    lines += filter(None, [scores.own_metrics(metrics.get("metrics", {}))])
    if card := metrics.get("scorecard"):
        if not (data or task or weights or personal):
            card = _with_gain(find_swarm(home, swarm), card, result.weights_hash())
        metrics["scorecard"] = card
        lines += _card_lines(card)
    if metrics.get("answers") is not None and not (data or task or weights):
        stored = home_result.read(find_swarm(home, swarm))
        lines += filter(None, [scores.unseen(stored.result.unseen if stored else None)])
    lines += [clean(one, LINE_CHARS_MAX) for one in metrics.get("caveats", ())]
    lines += findings.lines
    text = "\n".join([*lines, *(answers.lines(metrics["comparison"]) if "comparison" in metrics else ())])
    if not (data or task or model) and _has_other_files(find_swarm(home, swarm)):
        say("this is on your own files; `p2ptrain status` has the score on all members' files")
    print_result(metrics | ({"beside": others} if others else {}), text, json_file)


def _check_personal(home: Home, swarm: str | None, other_model: object) -> None:
    if other_model:
        raise click.UsageError("--personal takes a swarm's model; leave out --task, --weights and --model.")
    check_possible(find_swarm(home, swarm))


def _with_gain(folder: SwarmFolder, card: Scorecard, weights: str) -> Scorecard:
    """Add what the trainer has found out about joining, if that is of these weights and examples.

    The loss tells whether the member's files have changed since, and stands in for a card's missing hash.
    """
    found = score_file.card_of(folder.checkpoint, weights) or score_file.card_of(folder.checkpoint, "")
    if found is None or not math.isclose(found.loss, card.loss, rel_tol=SAME_LOSS):
        return card
    return replace(card, gain=found.gain)


def _card_lines(card: Scorecard) -> list[str]:
    classes = [table(scorecard.class_rows(card.of_classes), right=" rrr")] if card.of_classes else []
    return list(filter(None, [scorecard.summary(card), scorecard.worth(card), *classes]))


def _has_other_files(folder: SwarmFolder) -> bool:
    manifest = folder.manifest()
    return manifest.has_own_data and manifest.learns_from_all and folder.has_others()


def _metrics(result: TrainedModel | LoopResult, split: str, measured: Evaluation) -> dict[str, Any]:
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


def personal_suffix(is_personal: bool) -> str:
    return " (data like this node's)" if is_personal else ""
