"""How fast a leader believes visitors to train, on the word of the members that have checked their work.

Invariants:

1. No visitor counts for more than the plan until a judge has found it faster.
2. A judge that is a visitor must have passed itself, and raises nobody above its own speed. So any number of
   identities count for no more each than the fastest that a trusted or invited member has checked.
"""

from p2ptrain.coordination.bookkeeping import remember
from p2ptrain.coordination.contract import Context
from p2ptrain.protocol.types import PeerId
from p2ptrain.strategies.diloco.messages import MEMBERS_MAX, CheckedSpeeds


class Checked:
    def __init__(self, ctx: Context) -> None:
        self._ctx = ctx
        self._speeds: dict[PeerId, float] = {}

    def on_speeds(self, judge: PeerId, message: CheckedSpeeds) -> None:
        most = self._speeds.get(judge, 0.0)
        is_visitor = self._ctx.board.brief.is_visitor(judge)
        for one in message.speeds:
            speed = one.examples_per_s
            if is_visitor:  # nor does it lower what others have found, or a liar could stretch the run
                speed = max(min(speed, most), self._speeds.get(one.peer, 0.0))
            if speed or one.peer in self._speeds:
                remember(self._speeds, one.peer, speed, 4 * MEMBERS_MAX)

    def speed(self, peer: PeerId) -> float:
        """Return the examples a second that checks bear out for a member; 0 if there are none."""
        return self._speeds.get(peer, 0.0)
