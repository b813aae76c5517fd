"""Released properties that nothing here uses. `additions.PROPERTIES` names their classes."""

from typing import Any

from p2ptrain.protocol import _features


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


def has_first_reader(cfg: object) -> bool:
    return _features.of_config(cfg).reader == 1


def has_third_reader(cfg: object) -> bool:
    return _features.of_config(cfg).reader >= 3


def has_fourth_reader(cfg: object) -> bool:
    return _features.of_config(cfg).reader >= 4


def has_quick_muon(cfg: object) -> bool:
    return _features.of_config(cfg).has_quick_muon


def has_third_recipe(cfg: object) -> bool:
    return _features.of_config(cfg).edition >= 3


def chosen_edition(cfg: object) -> int:
    return _features.of_config(cfg).edition
