"""The milestones of a run. A key such as `accuracy:90` is stable, so peers exchange keys and not text."""

from collections.abc import Collection, Mapping

_EXAMPLES = {
    10**6: "a million",
    10**7: "ten million",
    10**8: "a hundred million",
    10**9: "a billion",
    10**10: "ten billion",
}

SOLO_S = {3600: "an hour", 86_400: "a day", 7 * 86_400: "a week", 365 * 86_400: "a year"}

MARKS: dict[str, dict[int, str]] = {
    "computers": {n: f"{n} computers trained together" for n in (2, 5, 10, 25, 50, 100)},
    "examples": {n: f"members reported training on {words} examples" for n, words in _EXAMPLES.items()},
    "accuracy": {n: f"validation accuracy reached {n} %" for n in (25, 50, 75, 80, 85, 90, 95, 98, 99)},
    "solo": {n: f"better than one computer could do in {words} (estimated)" for n, words in SOLO_S.items()},
    "sentence": {1: "the model wrote its first whole sentence"},
}
"""For each kind of measurement, its marks and their descriptions."""

_SENTENCES = {f"{kind}:{mark}": text for kind, marks in MARKS.items() for mark, text in marks.items()}


def sentence_of(key: str) -> str:
    """Describe a milestone; empty if the key is unknown."""
    return _SENTENCES.get(key, "")


def newly_reached(measured: Mapping[str, float], known: Collection[str]) -> list[str]:
    """Return the key of the highest mark that each measurement reaches, unless it or a higher one is known.

    Lower marks are skipped, so that a late joiner is not told the whole history as news.
    """
    keys = []
    for kind, value in measured.items():
        reached = max((mark for mark in MARKS[kind] if mark <= value), default=0)
        if reached > max((mark for mark in MARKS[kind] if f"{kind}:{mark}" in known), default=0):
            keys.append(f"{kind}:{reached}")
    return keys
