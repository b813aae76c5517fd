"""The scenes of the golden screens. `python -m tests.tui.golden` regenerates their files."""

import asyncio
import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from msgspec.structs import replace

from lab.tui.made import GUEST, HOSTILE, FakeNode, fortnight, frames
from p2ptrain.control.api import Frame, Manners, Milestone, Progress, RecentSample, RoleView
from p2ptrain.daemon.reporting.highlights import Tally, summarise
from p2ptrain.daemon.training.roles import DUTIES
from p2ptrain.display.milestones import sentence_of
from p2ptrain.membership.credit.table import CreditRow, CreditTotals, OwnCredit
from tests.tui.showing import SIZES, opened, press

FOLDER = Path(__file__).parent / "golden"


class Tour(NamedTuple):
    """The frames to play, and the keys that lead from each scene to the next."""

    frames: Callable[[], list[Frame]]
    scenes: dict[str, tuple[str, ...]]
    graph: str = "braille"
    node: FakeNode | None = None


def usual() -> list[Frame]:
    """A dozen peers, some with hostile names."""
    return list(frames(peers=12, names=HOSTILE))


def alone() -> list[Frame]:
    return list(frames(peers=0))


def fresh() -> list[Frame]:
    """A daemon that has just started and has no metrics yet."""
    return [replace(one, points=(), turns=()) for one in frames(peers=2, seconds=2)]


def asked() -> list[Frame]:
    """A pending join request."""
    return [replace(one, status=replace(one.status, asking=1)) for one in frames(seconds=2)]


def paused() -> list[Frame]:
    """Paused because the computer is in use."""
    last = usual()[-1]
    why = Manners("in_use", "you are using the computer", "2025-12-17T19:55:00+00:00", "")
    node = replace(last.status.node, state="paused", reason=why.sentence, activity="")
    return [*usual()[:-1], replace(last, status=replace(last.status, node=node, manners=why))]


def back() -> list[Frame]:
    """An evaluator whose user has been away."""
    *earlier, last = usual()
    quotes = {"computers:10": "", "solo:86400": "", "sentence:1": "I will not be [b]so[/b] long."}
    milestones = tuple(Milestone(key, last.time, sentence_of(key), quote) for key, quote in quotes.items())
    earned = CreditTotals(1_204_000, 30_000, 210_000_000, training_s=27_000)
    status = replace(
        last.status,
        role=RoleView("evaluator", f"{DUTIES['evaluator']}; most others are 14 times as fast"),
        node=replace(
            last.status.node, peers=tuple(replace(one, paused=True) for one in last.status.node.peers[:3])
        ),
        milestones=milestones,
        away=summarise(Tally(last.time - 29_000, 0, 1.0, 0.7), Tally(last.time, 0, 0.3, 0.9), milestones),
        credit=OwnCredit(row=CreditRow("", "", "", "cpu", earned, confirmed=True)),
    )
    return [*earlier, replace(last, status=status)]


def writing() -> list[Frame]:
    """A language model with a goal in tokens, whose loss is old."""
    *earlier, last = frames(peers=3)
    run = Progress(steps=37_900, goal=100_000, is_joint=True, step_tokens=25_000, is_text=True)
    run = replace(run, ends=last.time + 140 * 3600, measured=last.time - 1500)
    sample = RecentSample(last.time - 20, 1800, "Once upon a time there was a [b]little[/b] fox.\n" * 9)
    return [*earlier, replace(last, status=replace(last.status, progress=run, sample=sample))]


def searching() -> list[Frame]:
    """Restart selection, in which one member has begun anew and another from a third's weights."""
    *earlier, last = frames(peers=3)
    first, second, third = last.status.node.peers
    peers = (
        replace(first, last_move="adopted at step 1500", adopted_from=second.short),
        second,
        replace(third, last_move="restarted at step 350"),
    )
    status = replace(last.status, swarm=replace(last.status.swarm, strategy="restart"))
    return [*earlier, replace(last, status=replace(status, node=replace(status.node, peers=peers)))]


TOURS = {
    "search": Tour(searching, {"search": ()}),
    "run": Tour(lambda: fortnight(names=HOSTILE), {"run": (), "roster": ("2",), "chat": ("v",)}),
    "writing": Tour(writing, {"writing": ()}),
    "back": Tour(back, {"back": (), "milestones": ("3",)}),
    "usual": Tour(
        usual,
        {
            "overview": (),
            "pause": ("p",),
            "stop": ("escape", "S"),
            "peers": ("escape", "2"),
            "peer": ("down", "enter"),
            "keys": ("question_mark",),
            "training": ("escape", "3"),
            "network": ("4",),
            "logs": ("5",),
            "settings": ("6",),
        },
    ),
    "asked": Tour(
        asked,
        {"asked": (), "asking": ("a",), "admit": ("1",), "week": ("escape", "6", "down", "enter")},
        node=FakeNode(GUEST),
    ),
    "paused": Tour(paused, {"paused": ()}),
    "alone": Tour(alone, {"alone": ()}),
    "fresh": Tour(fresh, {"fresh": ()}),
    "ascii": Tour(usual, {"ascii": ()}, "ascii"),
    "block": Tour(usual, {"block": ()}, "block"),
}


async def run_tour(name: str, size: tuple[int, int]) -> dict[Path, str]:
    """Return the screen of each scene, keyed by its golden file."""
    tour = TOURS[name]
    async with opened(tour.frames(), size, graph=tour.graph, node=tour.node) as pilot:
        return {
            FOLDER / f"{scene}-{size[0]}x{size[1]}.txt": await press(pilot, *keys)
            for scene, keys in tour.scenes.items()
        }


async def write() -> None:
    FOLDER.mkdir(exist_ok=True)
    for old in FOLDER.glob("*.txt"):
        old.unlink()
    for name in TOURS:
        for size in SIZES:
            for path, shown in (await run_tour(name, size)).items():
                path.write_text(shown)


if __name__ == "__main__":
    os.environ["TZ"] = "UTC"
    time.tzset()
    asyncio.run(write())
