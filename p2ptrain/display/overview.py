"""Puts a swarm's overview into words, for the page, `join`, `status`, `top`, `credit`, reports and cards."""

from collections.abc import Sequence
from datetime import UTC, datetime

from p2ptrain.control.overview import Overview, SwarmScore
from p2ptrain.display.formatting import human_seconds
from p2ptrain.display.progress import ago, quality
from p2ptrain.protocol.caveats import kinds_of, sentences_of
from p2ptrain.protocol.types import plural


def subject(view: Overview) -> str:
    return f"{view.subject}, on {view.data}"


def state(view: Overview) -> str:
    """Say whether anybody trains; empty if that is not known."""
    if view.state == "ended":
        if view.ended is None:
            return "the run has ended"
        return f"the run has ended, on {date(view.ended)}, after {length(view)}"
    trains = f"{plural(view.training, 'computer')} train{'s' if view.training == 1 else ''} now"
    words = {"empty": "nobody has trained yet", "idle": "nobody trains now", "training": trains}
    return words.get(view.state, "")


def length(view: Overview) -> str:
    """Say how long a run that has ended took; otherwise return an empty string."""
    if view.began is None or view.ended is None:
        return ""
    return human_seconds(max(0.0, view.ended - view.began))


def date(time: float) -> str:
    return f"{datetime.fromtimestamp(time, UTC):%d %b %Y, %H:%M} UTC"


def score(view: Overview, now: float | None = None) -> str:
    """Describe the score, as in `loss 2.836, perplexity 17.0 on test data`; empty without one.

    With `now`, a Unix time, an old score of a run that goes on has its age.
    """
    if (found := view.score) is None:
        return ""
    figures = quality(found.loss, found.accuracy, is_text=view.is_text)
    age = ago(found.time, now) if now and view.ended is None else ""
    note = "before the latest files were added" if view.added else age
    return f"{figures} on {measured_on(found)}" + (f" ({note})" if note else "")


def measured_on(found: SwarmScore) -> str:
    data = "test data" if found.on == "test" else "held-out data"
    if found.members > 1:
        return f"{found.members} members' {data}"
    return f"one member's {data}" if found.members else data


def caveats(view: Overview, own: Sequence[str] = ()) -> list[str]:
    """Return the caveats in sentences. A member's `own` say more, and so replace those of their kind."""
    return [*own, *sentences_of(one for one in view.caveats if one not in kinds_of(own))]


def rows(view: Overview, now: float | None = None) -> list[tuple[str, str]]:
    """Return the state, the score and its caveats, each with its label."""
    found = [("state", state(view)), ("result" if view.ended else "score", score(view, now))]
    found += [("caveat", one) for one in caveats(view)]
    return [(label, text) for label, text in found if text]
