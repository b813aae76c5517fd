"""Released properties that nothing here uses. `additions.PROPERTIES` names their classes."""

from typing import Any


def raw_texts(column: Any) -> dict[str, int]:
    """Return the number of each distinct cell."""
    return {text: code for code, text in enumerate(column.cells.unique().to_pylist())}


def raw_codes(column: Any) -> list[int]:
    """Return that number for each row."""
    codes = raw_texts(column)
    return [codes[text] for text in column.cells.to_pylist()]


def parsed_texts(column: Any) -> list[str]:
    from p2ptrain.tasks._data.sources.cells import normalise_cell

    return [normalise_cell(text) for text in raw_texts(column.raw)]
