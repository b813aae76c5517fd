"""A report's scores of a table's or a picture's result: beside guessing, by class, and beside no swarm."""

from collections.abc import Sequence

from markupsafe import Markup

from p2ptrain.cli.commands.report import charts
from p2ptrain.display import scorecard
from p2ptrain.display.formatting import percent
from p2ptrain.protocol.scorecard import Scorecard


def sentences(card: Scorecard) -> list[str]:
    said = scorecard.summary(card), scorecard.failing(card), scorecard.worth(card)
    tested = f"These figures are of the result, on {card.examples:,} test examples."
    return [tested, *(f"{one[0].upper()}{one[1:]}." for one in said if one)]


def figures(card: Scorecard) -> list[tuple[str, Markup]]:
    alone = [("alone", card.gain.alone)] if card.gain else []
    if number := card.of_number:
        errors = [("the model", number.rmse), *alone, ("guessing", number.guess_rmse)]
        rows = [(name, error, scorecard.amount(error)) for name, error in errors]
        return [("RMSE; lower is better", charts.bars(rows, max(error for _, error in errors)))]
    if (scores := card.of_classes) is None:
        return []
    worst = scores.classes[: charts.ROWS_MAX]
    shares: dict[str, Sequence[tuple[str, float | None]]] = {
        "Accuracy": [("the model", scores.accuracy), *alone, ("guessing", scores.guess_accuracy)],
        "Recall: the share of a class that is found, worst first": [(one.name, one.recall) for one in worst],
        "Precision: how often naming a class is right": [(one.name, one.precision) for one in worst],
    }
    return [
        (title, charts.bars([(name, share or 0.0, percent(share, 1)) for name, share in rows], 1.0))
        for title, rows in shares.items()
    ]
