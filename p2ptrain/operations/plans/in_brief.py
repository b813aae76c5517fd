"""The few facts of a plan by which a person decides. `plan_text.py` has all of them."""

from p2ptrain.display.formatting import human_bytes
from p2ptrain.operations.plans.plan_text import in_hours, indented
from p2ptrain.planning.costs import Costs
from p2ptrain.planning.group import GroupCosts
from p2ptrain.planning.needs import needs_of
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.types import clean, plural

Rows = list[tuple[str, str]]

TEXT_CHARS_MAX = 300


def founder_lines(manifest: Manifest, data_bytes: int) -> list[str]:
    """Say what a planned run trains and how long that takes, and for a group what it costs.

    `data_bytes` is this computer's limit for cached data.
    """
    rows = [*_model(manifest), ("time", _time(manifest))]
    is_for_friends = manifest.combines_adapters and manifest.plan is not None and manifest.plan.people > 1
    if _is_group(manifest):
        group = GroupCosts(manifest)
        rows.append(
            (
                "traffic",
                f"each member sends {human_bytes(group.sent)} and receives {human_bytes(group.received)}",
            )
        )
        most = human_bytes(group.server_sent + group.relayed)
        rows.append(("", f"a server sends {human_bytes(group.server_sent)}, or {most} as everybody's relay"))
    elif is_for_friends:
        rows.append(("traffic", traffic(manifest)))
    if _is_group(manifest) or is_for_friends:
        rows.append(("needs", _needs(manifest, data_bytes)))
    return indented(rows)


def member_lines(manifest: Manifest, data_bytes: int) -> list[str]:
    """Tell someone who is about to join of the model, the time, and what the computer needs."""
    rows = _model(manifest)
    settings = manifest.task_config
    if manifest.shares_data:
        licence = f", licence {clean(str(settings['data_licence']))}" if settings.get("data_licence") else ""
        rows.append(("data", f"comes with the swarm{licence}; you need none"))
    if manifest.plan is not None:
        rows.append(("time", _time(manifest)))
        rows.append(("needs", _needs(manifest, data_bytes)))
    return indented(rows)


def traffic(manifest: Manifest) -> str:
    """Return a member's traffic in the whole run; empty if the plan does not bound that."""
    if manifest.plan and manifest.combines_adapters:
        return f"{human_bytes(Costs(manifest).exchange_bytes)} an adapter, a few times"
    if not _is_group(manifest):
        return ""
    group = GroupCosts(manifest)
    return f"{human_bytes(group.sent)} up and {human_bytes(group.received)} down in all"


def _is_group(manifest: Manifest) -> bool:
    return bool(manifest.plan and manifest.plan.people and manifest.tokens)


def _model(manifest: Manifest) -> Rows:
    settings = manifest.task_config
    rows = [("trains", str(settings.get("about") or f"the task {manifest.task}"))]
    if isinstance(size := settings.get("base_bytes"), int):
        rows.append(
            ("base model", f"{settings.get('model')}: {human_bytes(size)}, licence {settings.get('licence')}")
        )
    return [(label, clean(text, TEXT_CHARS_MAX)) for label, text in rows]


def _time(manifest: Manifest) -> str:
    assert manifest.plan is not None
    plan = manifest.plan
    if _is_group(manifest):
        group = GroupCosts(manifest)
        who = f"{plan.people} people" if plan.people > 1 else "one person"
        if group.days <= 1:
            return f"about {in_hours(3600 * group.days * plan.hours)} for {who}"
        return f"{plural(group.whole_days, 'day')} of {plan.hours:g} h for {who}"
    if seconds := Costs(manifest).seconds(1):
        how = "at most" if manifest.combines_adapters and not manifest.steps else "about"
        return f"{how} {in_hours(seconds)} on {clean(plan.device)}"
    return "until the loss stops falling"


def _needs(manifest: Manifest, data_bytes: int) -> str:
    disk = f"{human_bytes(Costs(manifest).disk(data_bytes))} of disk"
    needs = needs_of(manifest)
    if needs is None:
        return disk
    return f"{human_bytes(needs.gpu)} on a GPU, {human_bytes(needs.ram)} of RAM, {disk}"
