"""Gossip averaging: every few steps two peers average their weights.

Both publish a snapshot, download the other's and move by half the difference while training continues:
own <- own + (theirs - mine) / 2, which preserves their sum. Each first evaluates the mixture on its
validation data. It rejects a peer whose weights keep doing harm and clips unusually long moves (robust
mixing). A turn counter pairs the peers so that both pick each other, and a late or absent partner is
replaced. At the end the peers wait for each other and average a few times without training.

If members' data differ, no loss decides. Moves are clipped to the usual length, larger files count for more,
and a member that is ahead waits for its partners.

Settings add outer momentum (NoLoCo), or exchanges of one fragment per turn.

With `race`, the run opens with a search for the learning rate; see `race/`.

Sources: D-PSGD, Lian 2017; the pairing follows Ying 2021.
"""

from p2ptrain.strategies.gossip.config import Config
from p2ptrain.strategies.gossip.ending import PHASES, Phase
from p2ptrain.strategies.gossip.strategy import MESSAGES, Strategy, build

__all__ = ["MESSAGES", "PHASES", "Config", "Phase", "Strategy", "build"]
