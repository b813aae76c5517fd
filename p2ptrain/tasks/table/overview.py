"""Shows the founder of a new swarm how the table was read."""

from p2ptrain.data.sources import splits
from p2ptrain.data.sources.dividing import Division
from p2ptrain.data.sources.groups import described
from p2ptrain.data.sources.reading_report import ReadingReport, detail, listed, notify
from p2ptrain.data.table_schema import ColumnSpec, TableSchema
from p2ptrain.tasks.table.describing import purpose
from p2ptrain.tasks.table.own_table import Rows
from p2ptrain.tasks.table.scaling import shown, unscaled

WEEKDAYS = "Monday", "Tuesday", "Wednesday", "Thursday", "Friday", "Saturday", "Sunday"


def show(
    schema: TableSchema,
    left_out: list[str],
    rows: Rows,
    report: ReadingReport,
    division: Division,
    time: str,
) -> None:
    """Tell the founder what the model will see. `rows` are those of `OwnTable.rows`."""
    notify(f"{len(rows):,} rows: {purpose(schema.target)}")
    for kind, title in (("number", "numbers"), ("date", "dates"), ("category", "categories")):
        if names := [one.name for one in schema.inputs if one.kind == kind and not one.is_constant]:
            detail(f"  {title + ':':<12}{listed(names, 30)}")
    if constants := listed((one.name for one in schema.inputs if one.is_constant), 30):
        detail(f"  constant:   {constants}; kept, since other members may have other values")
    if left_out:
        notify(f"  left out:   {listed(left_out, 30)}")
    detail(f"  rows:       {splits.summary(rows[:, -1].astype(int))}")
    if division.groups:
        notify(f"  groups:     {described(division.groups)}")
    if division.is_by_time:
        notify(f"  tested:     the newest rows by `{time}`; `--set time=none` ends that")
    report.show()
    for caveat in division.caveats:
        notify(caveat)
    _show_example(schema, rows[0])


def _show_example(schema: TableSchema, row: Rows) -> None:
    def cell(column: ColumnSpec, value: float) -> str:
        if column.is_part:
            part = f"{value:.4g}" if column.kind == "hour" or value != value else WEEKDAYS[int(value)]
            return f"its {column.kind}={part}"
        if value != value or column.categories:
            return f"{column.name}={'' if value != value else column.categories[int(value)]}"
        return f"{column.name}={shown(unscaled(column, [value])[0], column.std)}"

    *given, trained = map(cell, (*schema.inputs, schema.target), row.tolist(), strict=False)
    detail("the first row, as the model sees it:")
    detail(f"  given    {listed(given, 12)}")
    detail(f"  trained  {trained}")
