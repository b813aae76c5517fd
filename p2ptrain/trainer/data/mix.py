"""Several `--data` with their shares, as one string that goes wherever a path does. Needs no torch."""

import json
from typing import NamedTuple

PREFIX = "mix:["
HUB_PREFIX = "hf://datasets/"


class Choice(NamedTuple):
    """A path or a hub address, and its share of the tokens. Those with 0 divide the rest by size."""

    place: str
    share: float = 0.0

    @property
    def is_on_hub(self) -> bool:
        return self.place.startswith(HUB_PREFIX)

    def __str__(self) -> str:
        """As it is given to `--data`."""
        return f"{self.place}:{100 * self.share:.6g}%" if self.share else self.place


def encode(choices: list[Choice]) -> str:
    return "mix:" + json.dumps(choices)


def is_mix(data: str) -> bool:
    return data.startswith(PREFIX)


def choices(data: str) -> list[Choice]:
    """Return the sources of a mix, or else the one that `data` names."""
    if is_mix(data):
        return [Choice(*one) for one in json.loads(data.removeprefix("mix:"))]
    return [Choice(data)] if data else []


def local_paths(data: str) -> list[str]:
    return [one.place for one in choices(data) if not one.is_on_hub]


def is_on_hub(data: str) -> bool:
    return bool(data) and not local_paths(data)
