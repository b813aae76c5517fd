"""Writes the predictions of `try` as CSV, with cells that a spreadsheet does not run."""

import csv
import io
import os
import re
import sys
from collections.abc import Iterable, Sequence
from functools import lru_cache
from itertools import chain
from pathlib import Path
from typing import IO, Any

from p2ptrain.cli.common.output import outputs, say
from p2ptrain.cli.common.progress import status_line_hidden, waiting
from p2ptrain.operations.outputs import likeness
from p2ptrain.operations.outputs.origin import Origin
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.types import clean

FORMULA = re.compile(r"[;\t\r\n](?=[ \"]*[=+\-@＝＋－＠])")
"""The separator before one. Where semicolons separate cells, a spreadsheet would begin one after each."""

NUMBER = re.compile(r"\s*[+-][\d., ]*(e[+-]?\d+)?[%€$£]?", re.I)


@lru_cache(maxsize=2**16)
def as_text(cell: str, *, is_shown: bool = False) -> str:
    """Put an apostrophe before whatever could be taken for a formula. Clean a cell that a terminal shows."""
    cell = clean(cell, len(cell)) if is_shown else cell
    return cell if NUMBER.fullmatch(cell) else FORMULA.sub(r"\g<0>'", f";{cell}")[1:]


def check_predictions(out: Path, source: Path, origin: Origin) -> None:
    """Raise unless the file may be written, as far as can be told before the model is loaded."""
    if os.path.exists(source) and out.exists() and out.samefile(source):
        raise ConfigError(f"{out} is the file to predict", "choose another path with -o")
    outputs(origin).check(out, likeness.any_predictions)


def write_predictions(rows: Iterable[Sequence[Any]], out: Path | None) -> None:
    """Write a header and rows to a file, or to stdout."""
    with waiting("predicting"):
        rows = iter(rows)
        header = next(rows)  # a bad source fails here, before anything is overwritten
        rows = chain([header], rows)
        if out is None:
            with status_line_hidden():
                _write(rows, sys.stdout, is_shown=True)
            return
        _write([header], first_line := io.StringIO())
        with status_line_hidden():
            outputs().check(out, likeness.predictions_under(first_line.getvalue()))
        with (
            outputs().writing(out),
            out.open("w", encoding="utf-8-sig", errors="replace", newline="") as stream,
        ):
            count = _write(rows, stream)  # without the BOM, Excel assumes a legacy encoding
    say(f"wrote {count - 1:,} predictions to {out}")


def _write(rows: Iterable[Sequence[Any]], stream: IO[str], *, is_shown: bool = False) -> int:
    write, count = csv.writer(stream, lineterminator="\n").writerow, 0
    for row in map(tuple, rows):
        texts = ";" + ";".join([one for one in row if isinstance(one, str)])  # most rows need only one look
        if FORMULA.search(texts) or (is_shown and not (texts.isascii() and texts.isprintable())):
            write([as_text(one, is_shown=is_shown) if isinstance(one, str) else one for one in row])
        else:
            write(row)
        count += 1
    return count
