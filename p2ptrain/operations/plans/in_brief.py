"""The few facts of a plan by which a person decides. `plan_text.py` has all of them."""

from p2ptrain.display.formatting import human_bytes
from p2ptrain.operations.plans.plan_text import indented
from p2ptrain.planning import overview
from p2ptrain.planning.costs import Costs
from p2ptrain.planning.group import AT_ONCE_MAX, GroupCosts
from p2ptrain.planning.overview import TEXT_CHARS_MAX, Rows
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.traits import Summaries
from p2ptrain.protocol.types import clean


def founder_lines(manifest: Manifest, data_bytes: int) -> list[str]:
    """Say what a planned run trains and how long that takes, and for a group what it costs.

    `data_bytes` is this computer's limit for cached data.
    """
    rows = [*_model(manifest), ("time", overview.time(manifest))]
    is_for_friends = (
        manifest.summaries is Summaries.COMBINED and manifest.plan is not None and manifest.plan.people > 1
    )
    if overview.is_group(manifest):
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
        rows.append(("traffic", overview.traffic(manifest)))
    if overview.is_group(manifest) or is_for_friends:
        rows.append(("needs", overview.needs(manifest, data_bytes)))
    return indented(rows)


def advice_lines(manifest: Manifest, data_bytes: int) -> list[str]:
    """Also say what a lone computer needs, and what a group gains."""
    assert manifest.plan is not None
    people = min(manifest.plan.people, AT_ONCE_MAX)
    if overview.is_group(manifest) and people > 1:
        gain = Costs(manifest).speedup(people)
        more = [("gain", f"{gain:.1f} times as fast as one computer, if {people} train at once")]
    else:
        more = (
            []
            if people > 1 or overview.is_group(manifest)
            else [("needs", overview.needs(manifest, data_bytes))]
        )
    return [*founder_lines(manifest, data_bytes), *indented(more)]


def member_rows(manifest: Manifest) -> Rows:
    """Tell someone who is about to join of the model and its data."""
    rows = _model(manifest)
    settings = manifest.task_config
    if manifest.shares_data:
        licence = f", licence {clean(str(settings['data_licence']))}" if settings.get("data_licence") else ""
        rows.append(("data", f"{overview.data(manifest)}{licence}; you need none"))
    return rows


def _model(manifest: Manifest) -> Rows:
    """A member may also know the names of the columns or classes, which the overview leaves out."""
    settings = manifest.task_config
    rows = [("trains", overview.subject(manifest))]
    if settings.get("about") and (manifest.task != "text" or settings.get("model")):
        rows.append(("", str(settings["about"])))
    if isinstance(size := settings.get("base_bytes"), int):
        rows.append(
            ("base model", f"{settings.get('model')}: {human_bytes(size)}, licence {settings.get('licence')}")
        )
    return [(label, clean(text, TEXT_CHARS_MAX)) for label, text in rows]
