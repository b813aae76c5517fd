"""The fixed list of members' states, and the words for a row of the roster."""

from typing import NamedTuple

from p2ptrain.control.api import Status
from p2ptrain.control.run import Member
from p2ptrain.coordination.delivery import ADVICE
from p2ptrain.display.formatting import rounded
from p2ptrain.display.names import label
from p2ptrain.display.progress import sample_age

FAILING = "failing"


class State(NamedTuple):
    word: str
    reason: str = ""


STATES = {
    "training": State("training"),
    "starting": State("starting"),
    "catching_up": State("waiting", "fetches newer weights"),
    "no_data": State("waiting", "takes no steps for now"),
    "awaits_turn": State("waiting", "others must train first"),
    "apart": State("waiting", "is out of the rounds"),
    "paused": State("paused"),  # by its user or a rule: nobody learns that somebody is playing a game
    "no_traffic": State("paused", "has used up its traffic"),
    "unagreed": State("paused", "must agree to a change"),
    "disk_full": State(FAILING, "its disk is full"),
    "no_device": State(FAILING, "its GPU is missing"),
    "no_memory": State(FAILING, "it has too little memory"),
    "gpu_fault": State(FAILING, "its GPU computes wrongly"),
    "no_task": State(FAILING, "it lacks the task's module"),
    "other_task": State(FAILING, "it has another version of the task"),
    "other_code": State(FAILING, "it has other code, and waits for the founder's"),
    "other_data": State(FAILING, "it has other data, and waits for the founder's"),
    "other_code_data": State(FAILING, "it has other code and other data, and waits for the founder's"),
    "crashed": State(FAILING, "its trainer has crashed"),
    "helping": State("helping", "does not train"),
    "serving": State("server"),
    "finished": State("finished"),
    "removed": State("removed"),
}
"""By the code that members send. Later versions may add codes."""


def members(status: Status) -> tuple[Member, ...]:
    """Return the roster, this member first; empty for a recording without one."""
    return status.account.members if status.account else ()


def name_of(member: Member) -> str:
    return label(member.name, member.peer)


def names_by_id(status: Status) -> dict[str, str]:
    """Return the name of each member, this one's too."""
    found = {one.peer: one.name for one in status.node.peers if one.name}
    found |= {one.peer: one.name for one in members(status) if one.name}
    return found | {status.peer: status.name}


def names(status: Status) -> dict[str, str]:
    """Return the names by short id."""
    return {peer[:8]: name for peer, name in names_by_id(status).items()}


def state_of(member: Member) -> State:
    """Return a member's state. One that left while it failed keeps the reason, for a founder who was away."""
    state = STATES.get(member.state, State("unknown"))
    if member.is_online:
        return state
    return State("away", state.reason if state.word == FAILING else "")


def described(member: Member) -> str:
    return ": ".join(filter(None, state_of(member)))


def last_visit(member: Member, now: float) -> str:
    if member.is_online:
        return "now"
    return sample_age(member.seen, now) if member.seen else "—"


def speed(member: Member, example_tokens: int) -> str:
    """Format a member's last speed, in tokens a second or else in examples."""
    rate = float(f"{member.examples_per_s * (example_tokens or 1):.2g}")
    if not rate:
        return "—"
    return rounded(round(rate)) if rate >= 10 else f"{rate:g}"


def kept(member: Member) -> str:
    """Format how much of a member's recent work went into the model."""
    return "—" if member.kept_percent is None else f"{member.kept_percent} %"


def loss_of_work(member: Member) -> str:
    """Say why a member loses much of its work; empty if it does not."""
    if not member.lost_to:
        return ""
    reasons = {str(cause): advice.reason for cause, advice in ADVICE.items()}
    return reasons.get(member.lost_to, "its `p2ptrain status` says why")


def unit(example_tokens: int) -> str:
    return "tokens" if example_tokens else "examples"


def head_count(roster: tuple[Member, ...]) -> str:
    """Count the members by state, as in `2 training, 1 away`. Servers are left out."""
    words = [state_of(one).word for one in roster if one.state != "serving"]
    order = dict.fromkeys([*(one.word for one in STATES.values()), *sorted(words)])
    return ", ".join(f"{words.count(word)} {word}" for word in order if word in words)
