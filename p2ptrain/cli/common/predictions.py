"""Writes the predictions of `try` as CSV, with cells that a spreadsheet does not run."""

import csv
import re
import sys
from collections.abc import Iterable, Sequence
from itertools import chain
from pathlib import Path
from typing import IO, Any

from p2ptrain.cli.common.output import say
from p2ptrain.cli.common.progress import status_line_hidden, waiting
from p2ptrain.protocol.errors import ConfigError, writing
from p2ptrain.protocol.types import clean

FORMULA = re.compile(r"(^|[;\t\r\n])(?=[ \"]*[=+\-@＝＋－＠])")
"""Where semicolons separate cells, a spreadsheet would begin one after each."""

NUMBER = re.compile(r"\s*[+-][\d., ]*(e[+-]?\d+)?[%€$£]?", re.I)


def as_text(cell: Any) -> Any:
    """Put an apostrophe before whatever could be taken for a formula."""
    return FORMULA.sub(r"\1'", cell) if isinstance(cell, str) and not NUMBER.fullmatch(cell) else cell


def write_predictions(rows: Iterable[Sequence[Any]], source: Path, out: Path | None) -> None:
    """Write a header and rows to a file, or to stdout."""
    if out is not None and out.exists() and out.samefile(source):
        raise ConfigError(f"{out} is the file to predict", "choose another path with -o")
    with waiting("predicting"):
        rows = iter(rows)
        rows = chain([next(rows)], rows)  # a bad source fails here, before anything is overwritten
        if out is None:
            with status_line_hidden():
                _write(
                    ([clean(one, len(one)) if isinstance(one, str) else one for one in row] for row in rows),
                    sys.stdout,
                )
            return
        with writing(out), out.open("w", encoding="utf-8-sig", errors="replace", newline="") as stream:
            count = _write(rows, stream)  # without the BOM, Excel assumes a legacy encoding
    say(f"wrote {count - 1:,} predictions to {out}")


def _write(rows: Iterable[Sequence[Any]], stream: IO[str]) -> int:
    writer = csv.writer(stream, lineterminator="\n")
    return sum(bool(writer.writerow(map(as_text, row))) for row in rows)
