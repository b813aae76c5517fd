"""When a validation loss counts as worse than the best so far."""

CLEARLY = 0.05
"""Two healthy evaluations of a language model differ by far less than this share."""

RUINED_SHARE, RUINED_MIN = 0.5, 0.5
"""In nats. A loss near zero rises by any share through chance alone."""

FLOOR_NATS = 3.0
"""The noise of a low loss is not smaller in proportion, so `raised` takes shares of at least this loss."""


def raised(loss: float, share: float) -> float:
    """Return the loss that lies this share above another."""
    return loss + share * max(abs(loss), FLOOR_NATS)


def is_clearly_worse(loss: float, best: float) -> bool:
    return not loss <= best + CLEARLY * abs(best)


def is_ruined(loss: float, best: float) -> bool:
    return not loss <= best + max(RUINED_SHARE * abs(best), RUINED_MIN)
