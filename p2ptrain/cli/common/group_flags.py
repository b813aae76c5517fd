"""The options that describe a group, for `start`, `swarm create` and `advise`."""

from collections.abc import Callable
from typing import Any

import click

from p2ptrain.operations.plans.group_options import HERE, given
from p2ptrain.protocol.limits import PEERS_MAX
from p2ptrain.protocol.validation import Duration


class Amount(click.ParamType[float]):
    """A number of hours or days, also as `4,5` or with a unit, as in `90m`."""

    name = "number"

    def __init__(self, unit: str, least: float, most: float) -> None:
        self._unit = unit
        self._least = least
        self._most = most

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        text = str(value).strip().replace(",", ".")
        try:
            amount = Duration.read(text + self._unit * text[-1:].isdigit()) / Duration.read(f"1{self._unit}")
        except ValueError:
            amount = 0.0
        if not self._least <= amount <= self._most:
            self.fail(f"give a number from {self._least:g} to {self._most:g}", param, ctx)
        return amount


OPTIONS = (
    click.option("--people", type=click.IntRange(1, PEERS_MAX), help="Plan `text` for so many members."),
    click.option("--hours", type=Amount("h", 0.1, 24), help="Each member's hours a day.  [default: 4]"),
    click.option("--days", type=Amount("d", 1, 365), help="Days that the run may take.  [default: 14]"),
    click.option(
        "--apart",
        type=Amount("h", 0.1, 24),
        help="Hours between the first and the last member's start; 24 for any time.  [default: 3]",
    ),
    click.option(
        "--gpu",
        metavar="NAME",
        help=f"GPU to plan `text` for.  [default: `{HERE}`; with several --people, one with 8 GB]",
    ),
    click.option(
        "--cycles",
        type=click.IntRange(25, 10**6),
        help="Exchanges of the whole model in the run; fewer save traffic.  [default: 250 or more]",
    ),
)


def group_options[Command: Callable[..., Any]](command: Command) -> Command:
    for option in reversed(OPTIONS):
        command = option(command)
    return command


def flags(options: dict[str, Any]) -> list[str]:
    """Return the options again, for another command."""
    words = []
    for name, value in given(options).items():
        words += [f"--{name}", f"{value:g}" if isinstance(value, float) else str(value)]
    return words
