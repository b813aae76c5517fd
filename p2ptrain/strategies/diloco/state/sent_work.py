"""How much of a member's own training has gone into the shared weights, and how much never will."""

from dataclasses import dataclass, field


@dataclass
class SentWork:
    """All counts are in the member's own examples, as `Work.samples` is.

    since: for each fragment, the count when it was last sent or replaced.
    followed: the count when the member was last in touch with others.
    moved: for each fragment, the digest of the last record that has moved its local weights.
    lost: its examples that have dropped out of its weights.
    """

    since: list[int]
    followed: int = 0
    moved: dict[int, bytes] = field(default_factory=dict)
    lost: float = 0.0

    def resume(self, since: list[int], followed: int, moved: dict[int, bytes], lost: float) -> None:
        self.since, self.followed, self.moved, self.lost = since, followed, moved, lost

    def count_from(self, samples: int, fragments: int) -> None:
        """Count the work from here, for a model of so many fragments."""
        self.since = [samples] * fragments

    def on_replaced(self, samples: int) -> None:
        """The local weights have become the shared ones."""
        self.count_from(samples, len(self.since))
        self.moved = {}

    def on_followed(self, samples: int) -> None:
        self.followed = samples

    def on_moved(self, fragment: int, digest: bytes) -> None:
        self.moved[fragment] = digest

    def on_sent(self, fragment: int, examples: int, covered: float, held: float) -> None:
        """A round has averaged the share `covered` of an update, and its means have the share `held`."""
        self.since[fragment] += round(covered * examples)
        self.lose((covered - held) * examples / len(self.since))

    def on_dropped(self, fragment: int, samples: int) -> None:
        """A round has gone on without this member's work."""
        self.lose(max(0, samples - self.since[fragment]) / len(self.since))
        self.since[fragment] = samples

    def lose(self, examples: float) -> None:
        self.lost += examples
