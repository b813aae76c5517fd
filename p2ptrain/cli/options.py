"""Options that say how the training data are divided among peers.

Durations, shares, rates and settings as people write them on a command line.
"""

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, TypeVar

import click
from msgspec.structs import replace

from p2ptrain.protocol.manifest import CLASSES, KEEP, Manifest
from p2ptrain.protocol.validation import Duration, Quantity, Rate, Share

if TYPE_CHECKING:
    from p2ptrain.protocol.manifest import Manifest

SET_HELP = "A setting of the task, or of the strategy."


class QuantityType(click.ParamType[float]):
    """An option that is read as `protocol/validation.py` says."""

    def __init__(self, type_: type[Quantity]) -> None:
        self.name = type_.__name__.lower()
        self._type = type_

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        """Return the number in plain units."""
        if isinstance(value, int | float):
            return float(value)
        try:
            return float(self._type.read(value))
        except ValueError as error:
            self.fail(str(error), param, ctx)


DURATION = QuantityType(Duration)
SHARE = QuantityType(Share)
RATE = QuantityType(Rate)
NATURAL = click.IntRange(0)
POSITIVE = click.IntRange(1)


def parse_settings(pairs: tuple[str, ...]) -> dict[str, Any]:
    """Read `name=value` pairs; values are JSON where they can be, words otherwise.

    Raises:
        BadParameter: a pair without `=`.
    """
    import msgspec

    settings: dict[str, Any] = {}
    for pair in pairs:
        name, equals, text = pair.partition("=")
        if not equals or not name:
            raise click.BadParameter(f"`{pair}` is not name=value")
        try:
            value = msgspec.json.decode(text)
        except msgspec.DecodeError:
            value = text
        settings[name.strip()] = text if isinstance(value, list | dict) else value
    return settings


def settings_of(
    task: str, task_set: tuple[str, ...], strategy: str, strategy_set: tuple[str, ...]
) -> tuple[dict[str, Any], dict[str, Any]]:
    """Read the settings of a task and of a strategy; one that only the strategy knows may stand with either.

    Raises:
        BadParameter: a pair without `=`.
        ManifestError: there is no such strategy, or no such task.
    """
    of_task, of_strategy = parse_settings(task_set), parse_settings(strategy_set)
    if not of_task:
        return of_task, of_strategy
    from p2ptrain.sim.scenario import TOY
    from p2ptrain.strategies import load
    from p2ptrain.trainer.task import find

    names = of_task.keys() & _names(load(strategy).config)
    if names and task != TOY:  # only torch itself can tell: that takes a second
        names -= _names(find(task).config)
    moved = {name: of_task.pop(name) for name in sorted(names)}
    return of_task, moved | of_strategy


def _names(config: Any) -> set[str]:
    import msgspec

    return {field.name for field in msgspec.inspect.type_info(config).fields}  # type: ignore[attr-defined]


def make_manifest(**values: Any) -> "Manifest":
    """Build a manifest that every member will be able to read.

    Raises:
        ConfigError: a value is outside its bounds.
        ManifestError: two values contradict each other.
    """
    import msgspec

    from p2ptrain.protocol.errors import ConfigError
    from p2ptrain.protocol.manifest import Manifest
    from p2ptrain.protocol.validation import explain

    try:
        manifest = msgspec.convert(values, Manifest)
        manifest.encode()
    except (msgspec.ValidationError, OverflowError) as error:
        raise ConfigError(f"there can be no such swarm: {explain(error)}") from None
    manifest.check()
    return manifest


_F = TypeVar("_F", bound=Callable[..., Any])

FORMATIONS = ["static", "dynamic", "stochastic", "hybrid"]
NAMES = ("pool", "skew", "balance", "classes", "uneven", "formation", "keep", "disjoint")

_OPTIONS = (
    click.option("--epochs", type=POSITIVE, help="In place of steps: times through a part of the data."),
    click.option("--pool", type=NATURAL, default=0, help="Examples that nobody trains on, to decide on."),
    click.option("--skew", type=float, default=0.0, help="Divide classes by Dirichlet(SKEW); 0: evenly."),
    click.option(
        "--balance", type=SHARE, help="Share of each part that has all classes.  [default: all of it]"
    ),
    click.option(
        "--classes", type=POSITIVE, default=CLASSES, help="With --balance: classes of the rest.  [default: 2]"
    ),
    click.option("--uneven", type=float, default=0.0, help="Parts of log-normal size; 0: equal ones."),
    click.option(
        "--formation",
        type=click.Choice(FORMATIONS),
        default="static",
        show_default=True,
        help="Whether parts stay, are divided anew each round, drawn anew, or in part.",
    ),
    click.option("--keep", type=SHARE, default=KEEP, help="Share that hybrid parts keep.  [default: 50%]"),
    click.option("--disjoint", is_flag=True, help="Parts that are drawn have nothing in common."),
)


def division_options(command: _F) -> _F:
    """Add the options; `division` reads them."""
    for option in reversed(_OPTIONS):
        command = option(command)
    return command


def division(options: dict[str, Any]) -> dict[str, Any]:
    """Return the fields of a manifest that these options fill."""
    return {name: options[name] for name in NAMES}


def with_steps(manifest: Manifest, epochs: int | None) -> Manifest:
    """Put the steps into a manifest that go so often through a part of the data, of the usual size.

    Raises:
        BadParameter: the steps are there already, or the task has no data.
        ManifestError, ConfigError: the task or its data is not here.
    """
    if epochs is None:
        return manifest
    from p2ptrain.sim.scenario import TOY
    from p2ptrain.trainer.process.messages import Setup
    from p2ptrain.trainer.solo import steps_of_an_epoch

    if manifest.steps:
        raise click.BadParameter("give steps or epochs, not both", param_hint="--epochs")
    if manifest.task == TOY:
        raise click.BadParameter("the toy has no data to go through", param_hint="--epochs")
    names = ("task", "task_config", "seed", "parts", "pool")
    setup = Setup(**{name: getattr(manifest, name) for name in names})
    return replace(manifest, steps=epochs * steps_of_an_epoch(setup))
