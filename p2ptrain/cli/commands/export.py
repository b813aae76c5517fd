"""`export`: write weights with a model card, as one file or as a folder that another library can load."""

import sys
from dataclasses import replace
from typing import TYPE_CHECKING

import click

from p2ptrain.cli.commands.evaluate import personal_suffix
from p2ptrain.cli.common.context import pass_home, use_data
from p2ptrain.cli.common.options import data_option, device_option, personal_option, trust_option, yes_option
from p2ptrain.cli.common.output import confirm, outputs, say, warn
from p2ptrain.cli.common.progress import waiting
from p2ptrain.display import overview, scores
from p2ptrain.display.formatting import number, percent
from p2ptrain.display.progress import quality
from p2ptrain.home import consent
from p2ptrain.home.home import Home
from p2ptrain.home.result import outcome_of
from p2ptrain.operations.home import find_swarm
from p2ptrain.operations.results.exporting import (
    at_stage,
    check_folder,
    check_weights,
    outdated_files,
    recorded_test,
    samples_at,
    save_alone,
    save_with_card,
    swarms_test,
    weights_to_export,
    write_folder,
)
from p2ptrain.operations.results.model_card import LOADING, Card
from p2ptrain.operations.results.models import attached_result, spare_device
from p2ptrain.operations.results.overview import count_trainers
from p2ptrain.operations.results.personal import adapt, check_possible, learn_held_out
from p2ptrain.operations.results.push import check_can_push, push
from p2ptrain.operations.results.visiting import is_visitor
from p2ptrain.protocol.errors import ConfigError, P2PTrainError
from p2ptrain.trainer import file_tasks
from p2ptrain.trainer.data.folders import parse_path

if TYPE_CHECKING:
    from p2ptrain.trainer.evaluation import Evaluation
    from p2ptrain.trainer.loop.result import LoopResult
    from p2ptrain.trainer.result import TrainedModel

DEFAULT_OUTPUT = "model.safetensors"


@click.command(
    epilog="\b\nExamples:\n  p2ptrain export\n  p2ptrain export friends -o friends.safetensors\n"
    '  p2ptrain export "https://example.org/j/73f2…#p2pt1aaaa…"\n'
    "  p2ptrain export --as transformers -o my-model\n  p2ptrain export --as gguf --push me/my-model"
)
@click.argument("swarm", required=False)
@click.option(
    "-o", "out", metavar="FILE", default=DEFAULT_OUTPUT, show_default=True, help="Output file or folder."
)
@click.option(
    "--as",
    "form",
    type=click.Choice(list(LOADING)),
    help="Write a folder for this library; gguf is for Ollama and llama.cpp.",
)
@click.option("--push", "repository", metavar="OWNER/NAME", help="Also upload the folder to Hugging Face.")
@click.option("--public", is_flag=True, help="Let --push create or fill a public repository.")
@click.option("--licence", "--license", default="", help="For the model card; by default that of `publish`.")
@click.option("--about", default="", help="A description for the model card; by default that of `publish`.")
@click.option("--last", is_flag=True, help="Take this computer's last weights, even if others are better.")
@click.option("--stage", type=click.IntRange(1), help="Take the result of an earlier stage.")
@click.option("--snapshot", metavar="ID", help="Take one of `p2ptrain swarm snapshots`.")
@personal_option
@yes_option
@trust_option
@data_option
@device_option
@pass_home
def export(
    home: Home,
    swarm: str | None,
    out: str,
    form: str | None,
    data: str | None,
    device: str,
    repository: str | None = None,
    public: bool = False,
    licence: str = "",
    about: str = "",
    last: bool = False,
    stage: int | None = None,
    snapshot: str | None = None,
    yes: bool = False,
    personal: bool | None = None,
    trusted: tuple[str, ...] = (),
) -> None:
    """Export SWARM's model as safetensors, with a JSON model card.

    It has the last weights, or the best of the run if those are clearly better. If the server or a
    member has a newer model, that is fetched. SWARM may be a link or an invite: this computer
    then joins without training.
    """
    use_data(data)
    swarm = swarm and _joined_if_invited(home, swarm, trusted, yes=yes)
    folder, history = at_stage(find_swarm(home, swarm), stage)
    manifest = folder.manifest()
    if personal:
        check_possible(folder)
    if form == "state_dict" and out != DEFAULT_OUTPUT and out.endswith(".safetensors"):
        form = None
    is_secret = consent.is_private(find_swarm(home, swarm))
    if repository is not None:
        check_can_push(repository)
        if public and is_secret:
            from p2ptrain.daemon.peers.invites import Invites

            Invites(find_swarm(home, swarm)).check_may_open()
            warn("this model has read private files, and with --public anyone can find out what they hold")
            confirm("Upload it in public?", yes or not sys.stdin.isatty())
        form = form or file_tasks.about(manifest.task).hub_form(manifest.task_config)
    path = parse_path("model" if form and out == DEFAULT_OUTPUT else out)
    if form:
        check_folder(outputs(), path, form)
    else:
        check_weights(outputs(), path, has_card=not manifest.is_attached)

    def write(
        form: str, result: TrainedModel | LoopResult, measured: Evaluation | None, *, is_swarms: bool = False
    ) -> str:
        with waiting("writing the model"):
            card = Card.of(home, folder, measured, licence, about)
            card = replace(card, history=history, is_swarms_result=is_swarms)
            note, files = write_folder(outputs(), result, card, form, path)
        if form.startswith("gguf"):
            say(f"to run it, in {path}: {LOADING[form]}")
        if repository:
            address = push(
                files, repository, outdated_files(form).fullmatch, is_public=public, is_secret=is_secret
            )
            say(
                f"uploaded to {address}"
                + ("" if public else "; a new repository is private without --public")
            )
        return note

    if snapshot is not None and (manifest.is_attached or stage):
        raise ConfigError(
            "a snapshot can be exported only from a task's present stage", "leave out --snapshot"
        )
    if manifest.is_attached:
        attached = attached_result(home, folder)
        note = write(form, attached, None) if form else save_alone(outputs(), attached, path)
        return click.echo(f"{path}: step {attached.step:,}. {note}".strip())
    result, history["weights"] = weights_to_export(
        home, folder, spare_device(home, device), snapshot, last=last
    )
    if personal is None and (last or stage or snapshot):
        personal = False
    history["weights"] = adapt(folder, result, personal) or history["weights"]
    say(f"exporting {history['weights']}")
    reason = ""
    is_visit = not (last or snapshot) and is_visitor(folder)
    weights = result.weights_hash()
    swarms = swarms_test(folder, weights)
    measured = swarms if is_visit else None
    if is_borrowed := measured is not None:
        say("the score is the swarm's, and was not measured here")
    else:
        try:
            with waiting("evaluating on the test data"):
                measured = result.tested()
        except P2PTrainError as error:
            if last or snapshot or (measured := recorded_test(folder, weights)) is None:
                reason = error.message
                say(f"the weights could not be evaluated: {reason}")
        if measured is not None:
            say(f"evaluated on {measured.examples:,} test examples")
    if personal is not False and not is_visit and (words := learn_held_out(folder, result)):
        say(f"it is a model {words}")
        history["weights"] += f", {words}"
        swarms = None
    extra = {"swarm": manifest.name, "strategy": manifest.strategy, "members": count_trainers(home, folder)}
    ended = outcome_of(folder) if is_borrowed else None
    measured_on = overview.measured_on(ended.score) if ended else "test data"
    samples = None if snapshot else samples_at(folder, result.step or 0)
    if form:
        write(form, result, None if is_borrowed else measured, is_swarms=swarms is not None)
    else:
        say(
            save_with_card(
                outputs(),
                result,
                path,
                measured,
                **extra,
                samples=samples,
                unmeasured=reason,
                weights=history["weights"],
                measured_on=measured_on if measured else "",
            )
        )
    if result.task.export is None and (note := result.note):
        warn(note)
    figure = _figure(result, measured)
    score = f"{figure} on {measured_on}" if ended and ended.score.on != "test" else f"test {figure}"
    click.echo(f"{path if form else out}: step {result.step:,}, {score}")
    for caveat in measured.caveats if measured else ():
        warn(caveat)


def _joined_if_invited(home: Home, swarm: str, trusted: tuple[str, ...], *, yes: bool) -> str:
    from p2ptrain.cli.common.joining import visit  # a plain export needs no network
    from p2ptrain.operations.swarms.joining import is_invitation

    return visit(home, swarm, trusted, yes=yes).path.name if is_invitation(swarm) else swarm


def _figure(result: TrainedModel, measured: Evaluation | None) -> str:
    if measured and measured.answers is not None:
        return scores.on_chats(measured.loss, measured.answers)
    if measured and measured.bits_per_byte is not None:
        return f"{quality(measured.loss, None, is_text=True)}, {measured.bits_per_byte:.3f} bits per byte"
    if measured and measured.metrics and measured.accuracy is None:
        return f"loss {number(measured.loss)}, {scores.own_metrics(measured.metrics)}"
    accuracy = percent(measured.accuracy) if measured else "not measured"
    return f"accuracy {accuracy}{personal_suffix(result.is_personal)}"
