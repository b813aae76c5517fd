"""Draws the swarm's curve for the page and for `report`."""

from markupsafe import Markup

from p2ptrain.control.run import Account
from p2ptrain.display import curve, roster, svg
from p2ptrain.display.formatting import number

FACTORS = {"": 1.0, "thousand": 1e3, "million": 1e6, "billion": 1e9}
MARKS_MAX = 6


def draw(account: Account, *, is_labelled: bool = True) -> Markup:
    """Draw a curve of at least one point. A spike is cut off, because it would flatten the rest.

    Beside a result's score, the last value `is_labelled` only at the risk of passing for a second one.
    """
    stages, marks = curve.layout(account)
    limit = 3 * max(abs(line[0][1]) for line in stages) or 1.0
    # Rounded, since an axis cannot be divided between values that are almost equal.
    stages = [[(at, float(f"{round(min(loss, limit), 9):.5g}")) for at, loss in line] for line in stages]
    losses = [loss for line in stages for _, loss in line]
    rules = [[(at, min(losses)), (at, max(losses))] for at, _ in marks]
    lines = [svg.ChartCurve(rule, "d dashed", name) for rule, (_, name) in zip(rules, marks, strict=True)]
    lines = lines[-MARKS_MAX:] + [svg.ChartCurve(line, "b") for line in stages[:-1]]
    lines.append(svg.ChartCurve(stages[-1], "b", number(account.curve[-1].loss) if is_labelled else ""))
    scales = [svg.AxisScale(word, factor) for word, factor in FACTORS.items()]
    x = svg.choose_scale(scales, stages[-1][-1][0], roster.unit(account.example_tokens))
    title = f"Validation {curve.trend(account) or 'loss'}"
    return svg.draw(svg.Chart(title, lines, x, svg.PLAIN, shows_warmup=True))
