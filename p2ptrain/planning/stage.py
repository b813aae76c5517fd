"""In what a new stage exceeds what a member has agreed to: its costs, and what it reads."""

import math

from p2ptrain.coordination.budget import PER_DAY
from p2ptrain.planning.costs import Costs
from p2ptrain.protocol.manifest import Manifest, Settings
from p2ptrain.protocol.traits import Summaries
from p2ptrain.trainer.file_tasks import about

MARGIN = 1.1
"""Plans are estimates, so a smaller rise is none."""

OF_THE_FILES = (
    "field",
    "fields",
    "encoding",
    "header",
    "quotes",
    "sheet",
    "splits",
    "subset",
    "train_on",
    "files",
)
"""The settings that say what is read of a text's files."""

READ_LESS = {"train_on": "answers", "splits": True}
"""These defaults read a part of what any other value does."""

FILES = "of your own files"


def read_anew(agreed: Manifest, new: Manifest) -> list[str]:
    """Return the settings by which a stage may read more of a member's files than the one agreed to."""
    if not (agreed.needs_files and new.needs_files):
        return []
    before, after = agreed.task_config, new.task_config
    names = [
        one for one in (*OF_THE_FILES, *about(new.task).read) if before.get(one, "") != after.get(one, "")
    ]
    names = [one for one in names if one not in READ_LESS or after.get(one) not in (None, READ_LESS[one])]
    if agreed.has_own_data and not new.has_own_data:  # details are replaced only in a member's own text
        names.append("data")
    return names


def rising(agreed: Manifest, new: Manifest) -> list[str]:
    """Return what a stage needs more of."""
    reads_more = new.needs_files > agreed.needs_files or bool(read_anew(agreed, new))
    return _rising_costs(agreed, new) + [FILES] * reads_more


def _rising_costs(agreed: Manifest, new: Manifest) -> list[str]:
    if new.experiment is not None:  # its code and its settings can do anything
        return ["time", "traffic"]
    task = about(agreed.task)
    if task.widened and _fixed(agreed) == _fixed(new):  # after `swarm add`
        return task.more_needed(agreed.task_config, new.task_config)
    if agreed.plan is None or new.plan is None:  # nothing was said, so anything may be more
        return ["time", "traffic"]
    before = _costs(agreed)
    return [name for name, cost in _costs(new).items() if cost > MARGIN * before[name]]


def _fixed(manifest: Manifest) -> tuple[Settings, Summaries]:
    widened = about(manifest.task).widened
    return {
        name: one for name, one in manifest.task_config.items() if name not in widened
    }, manifest.summaries


def _costs(manifest: Manifest) -> dict[str, float]:
    assert manifest.plan is not None
    costs, people = Costs(manifest), manifest.plan.people or 1
    context = manifest.task_config.get("context")
    return {
        "time": manifest.tokens / people or manifest.steps * manifest.step_tokens or math.inf,
        "hours a day": manifest.plan.hours or 24,
        "traffic": costs.sent(max(2, people)) or math.inf,
        "traffic a day": max(costs.budget, PER_DAY),
        "downloads": costs.downloaded_data(people) + costs.joining_bytes,
        "memory": manifest.plan.parameters * context if isinstance(context, int) else math.inf,
    }
