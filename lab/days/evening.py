"""A public swarm's first evening, in which strangers come within 45 minutes."""

from collections import Counter
from random import Random

from lab.days.quick import QuickRun
from lab.days.run import Settings
from lab.days.schedules import HOUR, Visit
from p2ptrain.sim.history_checks import engine_of
from p2ptrain.strategies.diloco.messages import WaitFor

FIRST_S = 8 * 60.0
LOOK_S = 10.0

PLAN = {"plan": "group", "members": 12, "days": 14, "zones": 1, "done": 1e9, "step_s": (3.55,)}


class Evening(QuickRun):
    """The founder is there throughout. Each visitor stays within an eighth of `stay_s`.

    seconds: how long visitors have been there (`all`), and how long of that they `waited` for weights.
    """

    def __init__(self, people: int, stay_s: float, within_s: float = 45 * 60.0, **settings: object) -> None:
        self._crowd = people, stay_s, within_s
        super().__init__(Settings(**PLAN | {"parameters": 350e6, "fragments": 8} | settings))
        self.seconds: Counter[str] = Counter()
        self.rationed: set[int] = set()
        self.failed: set[int] = set()
        self.world.after(FIRST_S, self._look)

    def make_visits(self) -> list[Visit]:
        people, stay_s, within_s = self._crowd
        rng = Random(self.settings.seed)
        begins = sorted(FIRST_S + rng.uniform(0, within_s) for _ in range(people))
        visits = [
            Visit(1 + at, begin, begin + stay_s * rng.uniform(7 / 8, 9 / 8))
            for at, begin in enumerate(begins)
        ]
        return [Visit(0, 0.0, max(one.end for one in visits)), *visits]

    def _look(self) -> None:
        self.world.after(LOOK_S, self._look)
        standings = engine_of(self.server).member.standings
        for host in (one for one in self.members[1:] if one.is_in_visit):
            rounds = engine_of(host)
            self.seconds["all"] += LOOK_S
            self.seconds["waited"] += LOOK_S * (rounds is None or rounds.following.is_outdated)
            if rounds is not None and rounds.following.turned_away is WaitFor.RATION:
                self.rationed.add(host.number)
            if standings.has_failed(host.peer):
                self.failed.add(host.number)

    def figures(self) -> dict[str, object]:
        """`sent_gb_an_hour` has the mean of the visitors and their most."""
        visits = [one for one in self.visits if one.member]
        sent = [self.members[one.member].bytes_sent / 1e9 / (one.left - one.begin) * HOUR for one in visits]
        figures = super().figures()
        return {key: figures[key] for key in ("share", "server_gb", "budget_used")} | {
            "waited": round(self.seconds["waited"] / self.seconds["all"], 4),
            "rationed": len(self.rationed),
            "failed": len(self.failed),
            "sent_gb_an_hour": [round(sum(sent) / len(sent), 2), round(max(sent), 2)],
        }
