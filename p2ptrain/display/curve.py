"""Lays the swarm's curve out for a chart, with its stages side by side, and describes it."""

from itertools import groupby
from typing import NamedTuple

from p2ptrain.control.run import Account, RunPoint, RunRollback
from p2ptrain.display import roster
from p2ptrain.display.formatting import number, rounded


class Layout(NamedTuple):
    """Positions are the work of all stages so far.

    stages: each one's (position, loss) points. They are not joined, since their data can differ.
    marks: the positions and names of new stages and rollbacks.
    """

    stages: list[list[tuple[float, float]]]
    marks: list[tuple[float, str]]


def layout(account: Account) -> Layout:
    found = Layout([], [])
    start = 0
    for stage, points in groupby(account.curve, lambda one: one.stage):
        line = [(float(start + one.work), one.loss) for one in points]
        end = round(line[-1][0])
        if stage > 1:
            found.marks.append((start, f"stage {stage}"))
        for one in account.rollbacks:
            if one.stage == stage:
                found.marks.append((min(start + one.work, end), "restored" if one.is_ordered else "rollback"))
        found.stages.append(line)
        start = end
    return found


def can_draw(account: Account | None) -> bool:
    return account is not None and len(account.curve) > 1


def latest(account: Account | None) -> RunPoint | None:
    """Return the newest point of the current stage."""
    is_known = account is not None and account.curve and account.curve[-1].stage == account.stage
    return account.curve[-1] if account and is_known else None


def trend(account: Account | None) -> str:
    """Say whether the model gets better, as in `loss 3.08, down from 6.24`; empty if that is not known."""
    if account is None or (last := latest(account)) is None:
        return ""
    first = next(one for one in account.curve if one.stage == last.stage)
    if number(first.loss) == number(last.loss):
        return f"loss {number(last.loss)}"
    way = "down" if last.loss < first.loss else "up"
    return f"loss {number(last.loss)}, {way} from {number(first.loss)}"


def described(rollback: RunRollback, account: Account) -> str:
    what = "the founder restored a snapshot" if rollback.is_ordered else "spoilt weights were rolled back"
    return f"{what}, which gave up {rounded(rollback.lost)} {roster.unit(account.example_tokens)}"
