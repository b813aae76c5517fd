"""What a plan says beyond itself: an open model that would do better, and what a crowd should do."""

from typing import TYPE_CHECKING, Any

from p2ptrain.cli.common import data_flags, group_flags
from p2ptrain.cli.common.options import parse_settings
from p2ptrain.display.formatting import in_hours, rounded
from p2ptrain.operations.data.files import resolve_data_path
from p2ptrain.operations.plans import group_options
from p2ptrain.operations.plans.plan_text import indented, shortfall
from p2ptrain.planning.crowd import Crowd, crowd_of
from p2ptrain.protocol.manifest import SHARED, Manifest
from p2ptrain.strategies.diloco.messages import MEMBERS_MAX
from p2ptrain.system.installation import shell_line
from p2ptrain.trainer.data import mix

if TYPE_CHECKING:
    from p2ptrain.planning.bases import Recommendation


def base_command(base: Recommendation, options: dict[str, Any], verb: str = "start -d") -> str:
    from p2ptrain.planning.bases import GENERAL_SHARE, GENERAL_TEXT, mixes_in_general_text
    from p2ptrain.planning.stage import OF_THE_FILES

    data = resolve_data_path(options["data"])
    words = ["p2ptrain", *verb.split(), "--task", "text", *data_flags.flags(data)]
    if mixes_in_general_text(base.manifest.task_config):
        words += ["--data", str(mix.Choice(GENERAL_TEXT, GENERAL_SHARE))]
    if base.manifest.task_config.get("data") == SHARED and not mix.is_on_hub(data):
        words.append("--share-data")
    pairs = [one for one in options["task_set"] if parse_settings((one,)).keys() & {*OF_THE_FILES, "data"}]
    pairs += [f"model={base.model}", "recipe=continue"]
    if base.lora:
        pairs.append(f"lora={base.lora}")
    return shell_line(
        [*words, *(word for pair in pairs for word in ("--set", pair)), *group_flags.flags(options)]
    )


def base_lines(base: Recommendation, last_row: tuple[str, str]) -> list[str]:
    filled = f"{in_hours(base.scratch_seconds)} of {in_hours(base.available_seconds)}"
    trained = f"adapters of rank {base.lora}" if base.lora else "all weights"
    why = "it has already read far more text than these hours can"
    if base.is_text_short:
        why = f"from scratch, this text fills only {filled} of computing"
    rows = [
        ("why", why),
        ("base", f"{base.model}: {rounded(base.parameters)} parameters, licence {base.licence}"),
        ("trains", f"{trained}, in about {in_hours(base.seconds)} of computing; all need the extra `models`"),
    ]
    if not base.is_counted:
        rows.append(("", "tokens and times are rough: the base's tokeniser was not fetched"))
    rows.append(last_row)
    return ["recommended: continue an open model, rather than train from scratch", *indented(rows)]


def doubts(manifest: Manifest, bases: list[Recommendation], options: dict[str, Any]) -> list[str]:
    """Say in brief why a group may want another plan. One person's run gets its advice when it has ended."""
    if not (manifest.plan and manifest.plan.people and manifest.tokens):
        return []
    found = []
    if bases:
        found.append(f"continuing {bases[0].model} would give a better model")
    elif shortfall(manifest, options):
        found.append("the text is used up early; more would give a better model")
    if too_many := crowd(manifest, options):
        found.append(f"only {too_many.useful} members can usefully train at once")
    if manifest.plan.people > 1 and not options["with_server"]:
        found.append("without --server, members must be online together")
    return indented([("" if at else "note", one) for at, one in enumerate(found)])


def crowd(manifest: Manifest, options: dict[str, Any]) -> Crowd | None:
    group = group_options.plan_options(options)["group"]
    return crowd_of(manifest, group) if group and manifest.tokens else None


def crowd_lines(manifest: Manifest, options: dict[str, Any]) -> list[str]:
    found = crowd(manifest, options)
    if found is None:
        return []
    outcome = "the planned tokens are used up sooner and buy less"
    if manifest.dates and manifest.dates.tokens_max >= 2 * manifest.tokens:
        outcome = "they add tokens, and the model gains a little"
    rows = [
        ("at once", f"{found.useful} can usefully train at once, of about {found.online} who are online"),
        ("", f"they are {found.speedup:.1f} times as fast as one; the plan counts on {found.counted} people"),
        ("", "these are estimates: the largest group that was measured for them had 12 members"),
        (
            "the others",
            f"should take other hours: around the clock (--apart 24), {found.in_shifts} are useful",
        ),
        ("", "or they can run a server (`p2ptrain bootstrap`), or train another model in a second swarm"),
        ("", f"if they come anyway, {outcome}"),
        ("", f"beyond {MEMBERS_MAX} at once, they rest until a place is free"),
    ]
    return indented(rows)
