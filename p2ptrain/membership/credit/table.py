"""Credit for members' work, timed and signed by other members. CREDIT.md describes it for users.

This module holds what front ends see. Text from peers is sanitised, but not escaped.
"""

from msgspec import Struct

CARDS = ("none", "cpu", "apple", "gpu", "gpu-small", "gpu-medium", "gpu-large")
"""GPU classes. `none` does not train, and `gpu` is a GPU whose memory is unknown."""


class CreditTotals(Struct, frozen=True, gc=False):
    """Work in the model, checked work and the two times are credit. The rest affects no rank.

    examples: trained on, by the member's own count.
    served_bytes: the weights that peers say they downloaded.
    training_s: the part of `online_s` in which peers kept taking in new weights from the member.
    checked: the examples that passed other members' spot checks; 0 in a swarm that has none.
    checked_tokens: the same in tokens; 0 unless the task is `text`.
    in_model, in_model_tokens: the work that has gone into the model, checked or not; 0 unless under `diloco`.
    """

    examples: int = 0
    online_s: int = 0
    served_bytes: int = 0
    training_s: int = 0
    checked: int = 0
    checked_tokens: int = 0
    in_model: int = 0
    in_model_tokens: int = 0

    @property
    def merit(self) -> tuple[int, int, int, int]:
        """What members are ranked by. The greatest comes first."""
        return max(self.in_model, self.checked), self.checked, self.training_s, self.online_s


class CreditRow(Struct, frozen=True, gc=False):
    """One member's credit.

    id: names the credit, whatever the member's name or computer. `peer` is its present computer.
    card: the GPU class that the member declares. It affects no figure.
    weeks: recent ISO weeks in UTC, such as `2026-W52`.
    confirmed: whether the credit has three witnesses. In a swarm too small for that, they have one.
    unconfirmed_s: training time beyond a confirmed `total` that has fewer witnesses.
    """

    id: str
    peer: str
    name: str
    card: str
    total: CreditTotals = CreditTotals()
    weeks: dict[str, CreditTotals] = {}
    confirmed: bool = False
    unconfirmed_s: int = 0


class CreditTable(Struct, frozen=True):
    """The current week, and the members' credit in the order of `merit`."""

    week: str
    rows: tuple[CreditRow, ...] = ()


class OwnCredit(Struct, frozen=True):
    """This node's credit.

    taken_in: how often, since the daemon started, a peer said that it took in this node's work.
    taken_by, taken_age_s: the short id of the last such peer, and the time since.
    moved_to: the id of the computer that the credit was transferred to, if any.
    """

    enabled: bool = True
    row: CreditRow | None = None
    taken_in: int = 0
    taken_by: str = ""
    taken_age_s: float | None = None
    moved_to: str = ""
