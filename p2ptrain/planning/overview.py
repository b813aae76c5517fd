"""Says what a swarm trains, what that costs a member, and how it stands. Every screen takes those from here.

Anyone may read all of it, so it has no names of columns, classes or files.
"""

import re

from msgspec.structs import replace

from p2ptrain.control.overview import Outcome, Overview, Pace, State, SwarmScore
from p2ptrain.control.run import Account, Progress
from p2ptrain.coordination.result import has_common_model
from p2ptrain.display import curve
from p2ptrain.display.formatting import human_bytes, in_hours, rounded
from p2ptrain.display.progress import TEXT_TASKS, ending, in_utc
from p2ptrain.home.config import Config, stays_awake
from p2ptrain.net.trust.certificates import wall_clock
from p2ptrain.planning.costs import Costs
from p2ptrain.planning.group import GroupCosts
from p2ptrain.planning.needs import needs_of
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.traits import Summaries
from p2ptrain.protocol.types import clean, plural
from p2ptrain.trainer.data.folders import HUB_PREFIX
from p2ptrain.trainer.file_tasks import about

Rows = list[tuple[str, str]]

TEXT_CHARS_MAX = 300
STEP_S_MAX, TIME_MAX = 1e6, 2.0**34

MEMBERS_COMPUTERS = "the members' computers"

DATA_SETS = {
    "cifar10": ("a classifier of small photos", "CIFAR-10"),
    "cifar100": ("a classifier of small photos", "CIFAR-100"),
    "digits": ("a classifier of handwritten digits", "the digits that come with p2ptrain"),
    "fashion": ("a classifier of clothes", "Fashion-MNIST"),
    "mnist": ("a classifier of handwritten digits", "MNIST"),
    "shakespeare": ("a small language model", "Shakespeare's plays"),
    "tiny_imagenet": ("a classifier of small photos", "Tiny ImageNet"),
}
"""The tasks that train on published data, with their model and that data. Others may read private files."""


# -- how it stands ---------------------------------------------------------------------------------------


def overview_of(
    manifest: Manifest,
    account: Account,
    outcome: Outcome | None,
    run: Progress | None = None,
    training: int = 0,
) -> Overview:
    """Sum a swarm up. Only a running daemon knows the `run`, and how many computers are `training`."""
    points = [one for one in account.curve if one.stage == account.stage]
    score, began = None, points[0].time if points else None
    if outcome is not None:
        score, began = outcome.score, outcome.began
    elif last := curve.latest(account):
        token_bytes = run.token_bytes if run else 0.0
        score = SwarmScore(time=last.time, loss=last.loss, accuracy=last.accuracy, token_bytes=token_bytes)
    is_kept = outcome is not None and outcome.is_kept
    return Overview(
        subject=subject(manifest),
        data=data(manifest),
        is_text=manifest.task in TEXT_TASKS,
        state=_state(outcome, run, training, has_score=score is not None),
        training=training,
        score=score,
        caveats=outcome.caveats if outcome else account.caveats,
        began=began,
        ended=outcome.score.time if outcome else None,
        model="none" if not has_common_model(manifest) else "server" if is_kept else "members",
        pace=_pace(run) if run else None,
    )


def _pace(run: Progress) -> Pace | None:
    has_end = run.ends is not None and (run.ends_by != "plan" or bool(run.surplus_tokens))
    if not (has_end or run.step_s):
        return None
    pace = Pace(step_s=min(run.step_s, STEP_S_MAX), planned_hours=run.planned_hours)
    if run.ends is None or not has_end:
        return pace
    later = run.ends_in_hours and min(run.ends_in_hours, TIME_MAX)
    return replace(pace, ends=min(run.ends, TIME_MAX), ends_by=run.ends_by, ends_in_hours=later)


def _state(outcome: Outcome | None, run: Progress | None, training: int, *, has_score: bool) -> State:
    if outcome is not None or (run is not None and run.is_finished and not training):
        return "ended"
    if run is None:
        return "unknown"
    if training:
        return "training"
    return "idle" if run.steps or has_score else "empty"


# -- what it trains --------------------------------------------------------------------------------------


def subject(manifest: Manifest) -> str:
    """Name the model, as in `a language model of 350 million parameters`."""
    if manifest.is_attached:
        return "the model of the founder's script"
    is_on_files = manifest.reads_files or manifest.plan  # `advise` has read none
    kind = about(manifest.task).model if is_on_files else DATA_SETS.get(manifest.task, ("",))[0]
    kind = kind or f"the model of the task {manifest.task}"
    settings = manifest.task_config
    if manifest.reads_files and settings.get("model"):
        # Without a revision it is from the founder's folder, whose name may be private.
        kind += f" based on {settings['model'] if settings.get('revision') else 'a trained one'}"
    elif manifest.plan is not None and manifest.plan.parameters:
        kind += f" with {rounded(manifest.plan.parameters)} parameters"
    return clean(kind, TEXT_CHARS_MAX)


def data(manifest: Manifest) -> str:
    """Name the data, as in `each member's own texts`."""
    settings = manifest.task_config
    if not manifest.reads_files:
        if manifest.is_attached:
            return "the script's data"
        return DATA_SETS[manifest.task][1] if manifest.task in DATA_SETS else "that task's data"
    files = about(manifest.task).files
    if manifest.has_own_data:
        return f"each member's own {files}"
    if not manifest.shares_data:
        return f"{files} of which each member has a copy"
    source = str(settings.get("source", "")).removeprefix(HUB_PREFIX).partition("@")[0]
    named = source or " and ".join(hub_sources(manifest)) or f"{files} that the founder shares"
    return clean(named, TEXT_CHARS_MAX)


def hub_sources(manifest: Manifest) -> list[str]:
    """Return the hub's data sets in a mixture. Its other parts are named after the founder's files."""
    return re.findall(r"% ([\w.-]+/[\w.-]+)", str(manifest.task_config.get("sources", "")))


# -- what it costs ---------------------------------------------------------------------------------------


def costs(manifest: Manifest, config: Config, pace: Pace | None, traffic_text: str = "") -> Rows:
    """Say what taking part costs a member with these settings.

    `traffic_text` replaces the usual words where the plan does not bound the traffic.
    """
    limits = config.limits
    sent = traffic(at_pace(manifest, pace)) or traffic_text or daily_traffic(manifest, config)
    if limits.per_day:
        sent = f"at most {limits.per_day} a day"
    elif config.network.relay:
        sent += f"; relays {f'up to {limits.relay_per_day} a day' if limits.relay_per_day else 'any amount'}"
    duty = min(limits.duty, limits.in_use.duty)
    awake = ", which stays awake" if stays_awake(config, manifest) else ""
    planned = [("time", time(manifest, pace))] if manifest.plan or (pace and pace.ends) else []
    planned += [("needs", needs(manifest, limits.data))] if manifest.plan else []
    return [*planned, ("computing", f"at most {duty} while you use this computer{awake}"), ("traffic", sent)]


def at_pace(manifest: Manifest, pace: Pace | None) -> Manifest:
    """Put the members' measured step in place of the planned one. Slower members exchange more often."""
    if manifest.plan is None or pace is None or not pace.step_s:
        return manifest
    return replace(manifest, plan=replace(manifest.plan, step_s=pace.step_s, device=MEMBERS_COMPUTERS))


def seen(name: str, *, has_page: bool, is_open: bool) -> Rows:
    """Say what others learn of a member. `name` is how they know it, as in `the name otter`."""
    rows = [("others see", f"your IP address, GPU and results, and {name}")]
    if has_page:
        joins = "may join, and " if is_open else ""
        rows.append(("anyone", f"{joins}sees that name, your work, perhaps your address"))
    return rows


def is_group(manifest: Manifest) -> bool:
    return bool(manifest.plan and manifest.plan.people and manifest.tokens)


def traffic(manifest: Manifest) -> str:
    """Return a member's traffic in the whole run; empty if the plan does not bound that."""
    if manifest.plan and manifest.summaries is Summaries.COMBINED:
        return f"{human_bytes(Costs(manifest).exchange_bytes)} an adapter, a few times"
    if not is_group(manifest):
        return ""
    group = GroupCosts(manifest)
    return f"{human_bytes(group.sent)} up and {human_bytes(group.received)} down in all"


def daily_traffic(manifest: Manifest, config: Config) -> str:
    if per_day := manifest.plan and Costs(manifest).sent_per_day:
        return f"up to {human_bytes(per_day)} of weights a day each way"
    budget = config.limits.budget
    return f"about {budget} of weights a day at most" if budget else "weights without a limit"


def time(manifest: Manifest, pace: Pace | None = None) -> str:
    """Say when the run ends, as `status` does. Until that is measured, say what the plan assumes."""
    if pace is not None and pace.ends is not None:
        return in_utc(ending(pace, wall_clock()))
    manifest = at_pace(manifest, pace)
    assert manifest.plan is not None
    plan = manifest.plan
    device = clean(plan.device)
    if is_group(manifest):
        group = GroupCosts(manifest)
        who = f"{plan.people} people" if plan.people > 1 else "one person"
        if group.days <= 1:
            return f"about {in_hours(3600 * group.days * plan.hours)} for {who}, on {device}"
        return f"{plural(group.whole_days, 'day')} of {plan.hours:g} h for {who}, on {device}"
    if seconds := Costs(manifest).seconds(1):
        how = "at most" if manifest.summaries is Summaries.COMBINED and not manifest.steps else "about"
        return f"{how} {in_hours(seconds)} on {device}"
    return "until the loss stops falling"


def needs(manifest: Manifest, data_bytes: int) -> str:
    """Say what memory and disk a planned run needs. `data_bytes` is the member's limit for cached data."""
    disk = f"{human_bytes(Costs(manifest).disk(data_bytes))} of disk"
    memory = needs_of(manifest)
    if memory is None:
        return disk
    return f"{human_bytes(memory.gpu)} on a GPU, {human_bytes(memory.ram)} of RAM, {disk}"
