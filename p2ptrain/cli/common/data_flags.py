"""Reads `--data` where it is given more than once, as in `--data ours.txt --data fineweb-edu:20%`."""

import os
import re

import click

from p2ptrain.cli.common.output import warn
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.trainer.data import folders, mix
from p2ptrain.trainer.data.mix import Choice

WEIGHTED = re.compile(r"(.+?)\s*[:=]\s*([-+]?\d{0,9}[.,]?\d{1,9})\s*(%?)\s*", re.S)

HINT = "give shares, as in `--data ours.txt --data fineweb-edu:20%`"


def the_last(_context: click.Context, _option: click.Parameter, given: tuple[str, ...]) -> str | None:
    """Return the last `--data` for a command that takes one source, and warn if there are others."""
    if len(set(given)) > 1:
        warn(f"this command takes one --data, so it uses only {given[-1]}")
    return given[-1] if given else None


def mixed(_context: click.Context, _option: click.Parameter, given: tuple[str, ...]) -> str | None:
    """Return one source, or several as a mix, for `resolve_data_path`. Raises ConfigError."""
    if len(given) < 2:
        return given[0] if given else None
    from p2ptrain.data.storage.index import SOURCES_MAX

    if len(given) > SOURCES_MAX:
        raise ConfigError(f"a swarm has at most {SOURCES_MAX} sources", "put files into folders")
    places, weights = zip(*map(_with_weight, given), strict=True)
    total = sum(weights)
    has_percent = any(
        weight and one.rstrip().endswith("%") for one, weight in zip(given, weights, strict=True)
    )
    if all(weights) and has_percent and abs(total - 1) > 0.02:
        raise ConfigError(f"the shares of --data add up to {100 * total:g} %", "make them add up to 100 %")
    if not all(weights) and total >= 1:
        raise ConfigError("the weights leave nothing for the --data that has none", HINT)
    scale = total if all(weights) else 1
    return mix.encode(
        [Choice(one, round(weight / scale, 8)) for one, weight in zip(places, weights, strict=True)]
    )


def _with_weight(text: str) -> tuple[str, float]:
    """Return a source and its weight, or 0. A file that has the whole text as its name comes first."""
    found = WEIGHTED.fullmatch(text)
    if found is None or os.path.exists(folders.parse_path(text)):
        return text, 0.0
    weight = float(found[2].replace(",", ".")) / (100 if found[3] else 1)
    if weight <= 0:
        raise ConfigError(f"the weight of {found[1]} must be above 0", HINT)
    return found[1], weight


def flags(data: str) -> list[str]:
    """Return the options again, for another command."""
    return [word for one in mix.choices(data) for word in ("--data", str(one))]
