"""What a row has measured, and the limits that it must keep."""

from msgspec import Struct

SMALL_TIME_MAX, LARGE_TIME_MAX, LARGE_MEMORY_MAX, GROWTH_MAX = 1.5, 1.3, 2.0, 12.0


class Cost(Struct, frozen=True):
    """User and system time of all processes, and the highest sampled sum of their resident sizes."""

    cpu_s: float
    wall_s: float
    memory_mb: float

    def times(self, factor: float) -> Cost:
        return Cost(factor * self.cpu_s, factor * self.wall_s, self.memory_mb)

    def then(self, later: Cost) -> Cost:
        """Add the time of what follows. Its memory is in a row of its own."""
        return Cost(self.cpu_s + later.cpu_s, self.wall_s + later.wall_s, self.memory_mb)


def _cpu_s(cost: Cost) -> float:
    return cost.cpu_s


class Pair(Struct, frozen=True):
    """The costs of one input."""

    ours: Cost
    other: Cost | None = None

    def best(self, again: Pair) -> Pair:
        """Return each side's quicker run, since a busy computer can only slow one down."""
        others = filter(None, (self.other, again.other))
        return Pair(min(self.ours, again.ours, key=_cpu_s), min(others, key=_cpu_s, default=None))

    def worded(self) -> list[str]:
        """Return the CPU seconds, wall seconds and megabytes, each as "ours / other"."""
        both = [
            (f"{one.cpu_s:.3g}", f"{one.wall_s:.3g}", f"{one.memory_mb:.0f}")
            for one in (self.ours, self.other)
            if one
        ]
        return [" / ".join(figures) for figures in zip(*both, strict=True)]


class Measured(Struct, frozen=True):
    """A row's figures, as they are stored."""

    row: str
    size: int
    unit: str
    instead: str
    small: Pair
    large: Pair

    def ratios(self) -> dict[str, tuple[float, float]]:
        """Return each ratio with its limit. Times are CPU times, which a busy computer hardly changes."""
        small, large = self.small, self.large
        found = {"growth": (large.ours.cpu_s / small.ours.cpu_s, GROWTH_MAX)}
        if small.other and large.other:
            found["small time"] = small.ours.cpu_s / small.other.cpu_s, SMALL_TIME_MAX
            found["large time"] = large.ours.cpu_s / large.other.cpu_s, LARGE_TIME_MAX
            found["large memory"] = large.ours.memory_mb / large.other.memory_mb, LARGE_MEMORY_MAX
        return found

    def misses(self) -> list[str]:
        return [
            f"{name} {ratio:.2f} > {most:g}" for name, (ratio, most) in self.ratios().items() if ratio > most
        ]
