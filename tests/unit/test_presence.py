"""The history records only as much peer presence as a chart needs."""

from p2ptrain.home.history import FOLLOWED_MAX, PresenceTracker
from p2ptrain.node.lifecycle import PeerView


def peer(name: str, samples: int | None = None, *, connected: bool = True) -> PeerView:
    return PeerView(peer=name, short=name, name=name, connected=connected, trouble="", samples=samples)


def test_only_arrivals_departures_and_progress_are_recorded() -> None:
    presence = PresenceTracker(boot=7)
    days = [
        [],
        [peer("ann")],
        [peer("ann")],
        [peer("ann", 1000)],
        [peer("ann", 1019), peer("bob", connected=False)],
        [peer("ann", 1021, connected=False)],
        [peer("ann", 1021, connected=False)],
    ]
    kept = [one for time, day in enumerate(days) for one in presence.changes(day, float(time))]
    assert [(one.time, one.connected, one.samples) for one in kept] == [
        (1, True, 0),
        (3, True, 1000),
        (5, False, 1021),
    ]


def test_sightings_stay_few_for_long_runs_and_large_swarms() -> None:
    presence = PresenceTracker(boot=1)
    rows = sum(len(presence.changes([peer("ann", 1000 * step)], step)) for step in range(1, 100_000))
    assert rows < 700
    crowd = [peer(str(number), 1) for number in range(1000)]
    assert len(presence.changes(crowd, 0.0)) == FOLLOWED_MAX - 1
