"""Which costs of a new stage exceed what a member has agreed to."""

import math

from p2ptrain.coordination.budget import PER_DAY
from p2ptrain.planning.costs import Costs
from p2ptrain.protocol.manifest import Manifest, Settings

MARGIN = 1.1
"""Plans are estimates, so a smaller rise is none."""

WIDENED = ("schema", "about", "classes", "columns", "optional", "start")
"""The settings that change when a model gets further classes, categories or columns."""


def rising(agreed: Manifest, new: Manifest) -> list[str]:
    if agreed.task != "text" and _fixed_settings(agreed) == _fixed_settings(new):  # after `swarm add`
        return ["of your columns"] * (agreed.task_config.get("columns") != new.task_config.get("columns"))
    if agreed.plan is None or new.plan is None:  # nothing was said, so anything may be more
        return ["time", "traffic"]
    before = _costs(agreed)
    return [name for name, cost in _costs(new).items() if cost > MARGIN * before[name]]


def _fixed_settings(manifest: Manifest) -> Settings:
    return {name: one for name, one in manifest.task_config.items() if name not in WIDENED}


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
        "of your own files": manifest.needs_files,
    }
