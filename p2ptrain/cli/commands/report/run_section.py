"""A report's account of the whole run, in the words of `top` and `status`."""

from datetime import UTC, datetime
from typing import NamedTuple

from markupsafe import Markup

from p2ptrain.control.api import Account, Overview, Status
from p2ptrain.display import curve, curve_svg, overview, progress, run_status


class RunSection(NamedTuple):
    sentences: list[str]
    chart: Markup
    sample: str


def section(
    account: Account,
    status: Status | None,
    now: float,
    *,
    is_private: bool = False,
    view: Overview | None = None,
) -> RunSection:
    """Describe the run. Warnings are left out, since they can hold paths and reports are passed on.

    So is the sample of a model that `is_private`.
    """
    sample = status.sample if status and not (is_private or status.node.has_own_data) else None
    sentences = []
    if view is not None:
        state, score = overview.state(view), overview.score(view)
        sentences += [f"The swarm trains {overview.subject(view)}", state[:1].upper() + state[1:]]
        sentences.append(score and f"Its {'result' if view.ended else 'model'} has {score}")
    if status is not None:
        sentences += [progress.sentence(progress.progress_of(status), now), run_status.work(status, now)]
    if trend := curve.trend(account):
        sentences.append(f"On held-out data, the swarm's model has {trend}")
    for one in account.rollbacks:
        when = datetime.fromtimestamp(one.time, UTC)
        sentences.append(f"On {when:%Y-%m-%d %H:%M} UTC, {curve.described(one, account)}")
    return RunSection(
        [f"{one}." for one in sentences if one],
        curve_svg.draw(account) if curve.can_draw(account) else Markup(),
        sample.text if sample else "",
    )
