"""Tells a member whether its work counts, what goes on, and what it must do. Front ends only show this.

`progress.py` says when the run ends, `curve.py` whether the model gets better, and `roster.py` who trains.
"""

import re
from collections.abc import Mapping
from datetime import datetime
from typing import Literal, NamedTuple

from p2ptrain.control.api import Status
from p2ptrain.control.run import Account
from p2ptrain.display import claims, history, overview, progress, scorecard
from p2ptrain.display import roster as display_roster
from p2ptrain.display import scores as display_scores
from p2ptrain.display.formatting import clock, number
from p2ptrain.display.names import label
from p2ptrain.node.lifecycle import NodeView, PeerView
from p2ptrain.protocol.types import plural

SEARCHES = ("restart", "polytope")
"""Under these strategies members compete, so work counts only while it leads."""

FAILING_SHOWN = 3
LOSING_SHOWN = 2

HEARD_S = 120.0
"""A member that cannot be reached from here still trains if others pass on reports of this age."""

Remedy = Literal[
    "", "resume", "agree", "settings", "doctor", "admit", "invite", "members", "restore", "export"
]


class Notice(NamedTuple):
    text: str
    remedy: Remedy = ""


def work(status: Status, now: float) -> str:
    """Say whether this member's work counts; empty for a recording without an account. `now` is Unix time."""
    account = status.account
    if account is None:
        return ""
    if status.node.state == "serving":
        job = "keeps the model" if account.keeps_history and status.node.is_current else "connects members"
        return f"This computer {job}; {display_roster.head_count(account.members) or 'nobody has come yet'}"
    if len(account.members) < 2:
        return "You train alone, so all your work is in the model"
    part = status.contribution
    has_share = part is not None and part.samples > 0
    share = f"; your share of all work is {part.percent:.1f} %" if part and has_share else ""
    kept = "" if account.kept_percent is None else f"; lately {account.kept_percent} % of it is in the model"
    return _delivery(status, account, now) + kept + share


def _delivery(status: Status, account: Account, now: float) -> str:
    node = status.node
    if status.swarm.strategy in SEARCHES and node.state == "finished":
        return "The search is over"
    if status.swarm.strategy in SEARCHES and node.loss is not None:
        better = sum(one.loss is not None and one.loss < node.loss for one in node.peers)
        return f"You search behind {plural(better, 'other')}" if better else "Your weights lead the search"
    if node.chats is not None:
        is_in = node.step and node.state == "finished"
        return "Your chats are in the model" if is_in else "Your chats go into the model once they are learnt"
    if status.result and status.result.solved_from and not node.step:
        return f"Your {status.swarm.examples} are in the head" if node.samples else "You have not trained yet"
    if average := account.average:
        partner = label(display_roster.names_by_id(status).get(average.peer), average.peer)
        losses = f"loss {number(average.before)} before, {number(average.after)} after"
        return f"You averaged with {partner} {_age(average.time, now)}: {losses}"
    if account.delivered is None:
        return "Your work has not reached the others yet" if node.step else "You have not trained yet"
    age = _age(account.delivered, now)
    if not account.keeps_history:
        return f"You exchanged weights {age}"
    last = "last " if _is_cut_off(status) or account.members[0].state != "training" else ""
    return f"Your work {last}reached {'the server' if account.reached_server else 'the others'} {age}"


def _age(time: float, now: float) -> str:
    return progress.ago(time, now) or f"{max(1, round(now - time))} s ago"


def activity(status: Status) -> str:
    """Say what the strategy does. The hash of the shared weights is left to JSON and the log."""
    return re.sub(r", shared weights [0-9a-f]{8}", "", status.node.activity)


def move(member: NodeView | PeerView, strategy: str, names: Mapping[str, str]) -> str:
    """Describe a member's last jump to other weights. `names` are those of `display_roster.names`."""
    if not member.adopted_from:
        return member.last_move
    source = label(names.get(member.adopted_from), member.adopted_from)
    return adoption(source, strategy) + member.last_move.removeprefix("adopted")


def adoption(source: str, strategy: str) -> str:
    return f"{'restarted from' if strategy == 'restart' else 'adopted the weights of'} {source}"


def situation(status: Status, now: float) -> Notice:
    """Explain this member's state."""
    node = status.node
    if node.state == "paused":
        return _pause(status, now)
    if status.is_failing:
        return Notice(node.reason, "doctor")
    if status.asking:
        return Notice("a computer on the local network wants to join", "admit")
    if node.download:
        return Notice(f"the swarm's model {history.download(status)}")
    if status.is_stalled:
        return Notice("") if node.gpu_fault else Notice(node.reason, "doctor")  # a warning has the fault
    if node.state == "finished":
        scores = scorecard.failing(status.scorecard), scorecard.worth(status.scorecard)
        return Notice("; ".join(filter(None, (node.reason, _overall(status), *scores))), "export")
    if ended := swarms_result(status):
        return Notice(ended, "" if node.state == "serving" else "export")
    has_problem = status.account is not None and node.state == "training" and node.partners is None
    if has_problem:
        return Notice(node.reason, "doctor")
    return _loneliness(status) or Notice(_company(status))


def swarms_result(status: Status) -> str:
    """Say how the run has ended, to a member that has no result of its own; usually empty."""
    view = status.overview
    if view is None or view.ended is None or status.node.state == "finished":
        return ""
    return f"{overview.state(view)}: {overview.score(view)}"


def warnings(status: Status) -> list[Notice]:
    """Return what is wrong here, and for the founder also what is wrong with others."""
    is_founder = status.account is not None and status.account.is_founder
    found = [Notice(one, _remedy(one, is_founder=is_founder)) for one in status.warnings]
    found += map(
        Notice, overview.caveats(status.overview, status.caveats) if status.overview else status.caveats
    )
    failing = [
        one
        for one in display_roster.members(status)[1:]
        if display_roster.state_of(one).word == display_roster.FAILING
    ]
    if is_founder and failing:
        named = [
            f"{display_roster.name_of(one)} is {display_roster.described(one)}"
            for one in failing[:FAILING_SHOWN]
        ]
        named += [f"so are {len(failing) - FAILING_SHOWN} more"] if failing[FAILING_SHOWN:] else []
        found.append(Notice("; ".join(named), "members"))
    if is_founder and (losing := _losing_members(status)):
        found.append(Notice(losing, "members"))
    return found


def _losing_members(status: Status) -> str:
    """Name the members of whose work the least reaches the model."""
    heard = {one.peer for one in status.node.peers if one.age_s is not None and one.age_s < HEARD_S}
    present = [one for one in display_roster.members(status)[1:] if one.is_online or one.peer in heard]
    losing = sorted(filter(display_roster.loss_of_work, present), key=lambda one: one.kept_percent or 0)
    named = []
    for one in losing[:LOSING_SHOWN]:
        whose = f"{display_roster.kept(one)} of {display_roster.name_of(one)}'s work"
        named.append(f"only {whose} reaches the model: {display_roster.loss_of_work(one)}")
    more = len(losing) - len(named)
    rest = [f"`p2ptrain peers` shows {more} more"] if more > 0 else []
    return "; ".join([*named, *rest])


def _remedy(warning: str, *, is_founder: bool) -> Remedy:
    """Return the way to do what a warning names. The doctor explains all the others."""
    if "`--set " in warning:  # it takes a new swarm
        return ""
    if "`p2ptrain swarm snapshots`" in warning:
        return "restore" if is_founder else ""
    return "settings" if re.search(r"`(limits|when|training)\.", warning) else "doctor"


def _pause(status: Status, now: float) -> Notice:
    policy = status.manners
    text = policy.sentence or status.node.reason
    roster = display_roster.members(status)
    if roster and roster[0].state == "removed":
        return Notice(text)
    if roster and roster[0].state == "unagreed":
        return Notice(text, "agree")
    try:
        until = datetime.fromisoformat(policy.until or status.node.until).astimezone()
        text += f" until {clock(until, datetime.fromtimestamp(now).astimezone())}"
    except ValueError:
        pass  # it has no known end
    return Notice(text, "resume" if policy.reason in ("", "user") else "settings")


def _is_cut_off(status: Status) -> bool:
    return not any(one.connected for one in status.node.peers)


def _loneliness(status: Status) -> Notice | None:
    """Tell a new swarm, an evening alone and an outage apart."""
    node = status.node
    others = display_roster.members(status)[1:]
    if node.state in ("training", "serving") and not (node.peers or others):
        return Notice("no peers yet; others can train with you", "invite")
    if node.state != "training" or any(one.connected and one.trains for one in node.peers):
        return None
    if _is_cut_off(status):
        has_server = any(one.state == "serving" for one in others)
        who = "neither the server nor another member" if has_server else "no other member"
        return Notice(f"{who} is reachable; training continues alone", "doctor")
    if all(one.state == "serving" for one in others) and not any(one.trains for one in node.peers):
        return Notice("connected to the server; others can train with you", "invite")
    return Notice("connected to the server; the others are away")


def _overall(status: Status) -> str:
    score = display_scores.overall(status.node, is_text=progress.progress_of(status).is_text)
    return score and f"overall {score}"


def _company(status: Status) -> str:
    node = status.node
    rule = status.manners.sentence if status.manners.reason else ""
    if status.role.why and status.role.name != "trainer":
        return status.role.why
    if overall := _overall(status):
        return "; ".join(filter(None, (overall, rule)))
    if node.state == "training" and (speed := claims.speed(node)):
        return "; ".join(filter(None, (speed, rule or claims.limit(node.together))))
    if node.state != "training":
        return rule or node.reason
    partners = sum(one.is_online and one.state == "training" for one in display_roster.members(status)[1:])
    company = f"with {plural(partners, 'other member')}" if partners else "nobody else trains now"
    return rule or "; ".join(filter(None, (company if status.account else node.reason, activity(status))))
