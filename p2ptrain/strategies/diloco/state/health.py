"""How far a member trusts its own steps. `recovery.py` decides, and the rounds obey.

state       takes steps           in the rounds   ends when
TRAINING    yes                   yes             its loss rises
PROBATION   at a quarter rate     no              the loss shows what its own steps do
CONFIRMING  yes                   yes             it has a vote, and has evaluated the shared weights again
STOPPED     no                    no              its GPU repeats a known loss
"""

from enum import Enum, auto

MISCOMPUTES = "its GPU gives a wrong loss for weights that are known to be good"
NOT_FINITE = "its steps give values that are not finite, even at the lowest learning rate"
DIFFERS = "its steps keep spoiling good weights, and other members' steps do not"
"""These are the only reasons to blame a GPU."""


class Health(Enum):
    TRAINING = auto()
    PROBATION = auto()
    CONFIRMING = auto()
    STOPPED = auto()


APART = (Health.PROBATION, Health.STOPPED)

NEXT = {
    Health.TRAINING: (Health.PROBATION, Health.CONFIRMING, Health.STOPPED),
    Health.PROBATION: (Health.TRAINING, Health.CONFIRMING, Health.STOPPED),
    Health.CONFIRMING: (Health.TRAINING, Health.PROBATION, Health.STOPPED),
    Health.STOPPED: (Health.TRAINING, Health.PROBATION),
}
