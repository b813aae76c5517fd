"""What a history keeps of other members: all that a picture needs, and no more."""

from p2ptrain.daemon.history import FOLLOWED_MAX, PresenceTracker
from p2ptrain.node.view import PeerView


def peer(name: str, samples: int | None = None, *, connected: bool = True) -> PeerView:
    return PeerView(peer=name, short=name, name=name, connected=connected, trouble="", samples=samples)


def test_coming_going_and_growing_are_kept_and_nothing_else() -> None:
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
    kept = [one for time, day in enumerate(days) for one in presence.news(day, float(time))]
    assert [(one.time, one.connected, one.samples) for one in kept] == [
        (1, True, 0),
        (3, True, 1000),
        (5, False, 1021),
    ]


def test_a_life_of_work_takes_few_rows_and_a_crowd_no_more_than_its_share() -> None:
    presence = PresenceTracker(boot=1)
    rows = sum(len(presence.news([peer("ann", 1000 * step)], step)) for step in range(1, 100_000))
    assert rows < 700
    crowd = [peer(str(number), 1) for number in range(1000)]
    assert len(presence.news(crowd, 0.0)) == FOLLOWED_MAX - 1
