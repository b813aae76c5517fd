"""Puts a scorecard into words, for `evaluate`, `status`, `top` and the report."""

from p2ptrain.display.formatting import percent
from p2ptrain.protocol.scorecard import ClassScores, Scorecard
from p2ptrain.protocol.types import clean, plural

FAILING_RECALL, FAILING_EXAMPLES_MIN = 0.5, 3
"""A class fails if the model finds under this share of it, and the test data has enough of it to tell."""

FAILING_SHOWN = 3

CLEAR_ERRORS = 2.0
"""A difference of fewer standard errors may be chance."""


def amount(value: float) -> str:
    """Format a figure in a column's unit, with at least three significant digits."""
    return f"{value:,.0f}" if 100 <= abs(value) < 1e15 else f"{value:.3g}"


def summary(card: Scorecard) -> str:
    """Set the model beside guessing, or count its right answers."""
    if card.answers is not None:
        chats = plural(card.examples, "chat")
        return f"{percent(card.answers, 0)} of the answers in {chats} are right word for word"
    if number := card.of_number:
        error = "" if number.rmse_error is None else f" ± {amount(float(f'{number.rmse_error:.2g}'))}"
        errors = f"RMSE {amount(number.rmse)}{error}, mean absolute error {amount(number.mae)}"
        guessed = f"{amount(number.guess_rmse)} and {amount(number.guess_mae)}"
        return f"the error in `{clean(number.name)}`: {errors}; guessing would have {guessed}"
    if (scores := card.of_classes) is None:
        return ""
    guessed = f"always guessing `{clean(scores.guess)}` would get {percent(scores.guess_accuracy, 1)} right"
    return guessed + ("" if scores.auc is None else f"; AUC {scores.auc:.3f}")


def class_rows(scores: ClassScores) -> list[list[str]]:
    """Return a table of the classes, with its heading."""
    rows = [
        [clean(one.name), percent(one.recall, 1), percent(one.precision, 1), f"{one.examples:,}"]
        for one in scores.classes
    ]
    return [["CLASS", "RECALL", "PRECISION", "EXAMPLES"], *rows]


def failing(card: Scorecard | None) -> str:
    """Name the classes that the model mostly misses; usually empty."""
    classes = card.of_classes.classes if card and card.of_classes else ()
    tested = (one for one in classes if one.examples >= FAILING_EXAMPLES_MIN)
    missed = [one for one in tested if one.right < FAILING_RECALL * one.examples]
    if not missed:
        return ""
    named = ", ".join(
        f"{one.right:,} of {one.examples:,} `{clean(one.name)}`" for one in missed[:FAILING_SHOWN]
    )
    more = f", and misses {len(missed) - FAILING_SHOWN:,} more" if missed[FAILING_SHOWN:] else ""
    return f"the model finds only {named}{more}"


def worth(card: Scorecard | None) -> str:
    """Say whether joining has helped on this member's own test data; empty if that is not known."""
    if card is None or (gain := card.gain) is None:
        return ""
    error = gain.error
    if card.of_number:
        lead = gain.alone - gain.together
        figures = (
            f"RMSE {amount(gain.together)} together and {amount(gain.alone)} alone (± {amount(gain.error)})"
        )
    else:
        lead = gain.together - gain.alone
        right = f"{percent(gain.together, 1)} right together and {percent(gain.alone, 1)} alone"
        figures = f"{right} (± {100 * gain.error:.1f})"
    if losses := gain.losses:
        lead, error = losses.alone - losses.together, losses.error
        figures = f"loss {losses.together:.3f} together and {losses.alone:.3f} alone (± {error:.3f}), with "
        figures += f"{percent(gain.together, 1)} and {percent(gain.alone, 1)} right"
    if lead > CLEAR_ERRORS * error:
        return f"joining helped on your own test data: {figures}"
    if lead < -CLEAR_ERRORS * error:
        return f"joining did not help on your own test data: {figures}"
    return f"joining did not measurably help on your own test data: {figures}"
