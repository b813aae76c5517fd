"""What a task does in its own way for `try`, `evaluate`, `export` and `swarm add`; see `Task.commands`."""

from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from msgspec import Struct

from p2ptrain.protocol.manifest import Settings

if TYPE_CHECKING:
    from p2ptrain.data.additions import Additions
    from p2ptrain.trainer.at_home import HomeTraining
    from p2ptrain.trainer.data.loader import Splits
    from p2ptrain.trainer.result import TrainedModel
    from p2ptrain.trainer.task import Task


class Terminal(NamedTuple):
    """How a task speaks to the user. Each of these sanitises its text.

    show: prints an answer.
    write_rows: writes a header and rows as CSV, to a file or else to stdout.
    """

    show: Callable[[str], None]
    say: Callable[[str], None]
    warn: Callable[[str], None]
    waiting: Callable[[str], AbstractContextManager[object]]
    write_rows: Callable[[Iterable[Sequence[Any]], Path | None], None]


class TryRequest(NamedTuple):
    """The words of `try`, and its options `-o` and `--sort`."""

    words: Sequence[str]
    out: Path | None
    sort: Path | None


class Findings(Struct, frozen=True):
    """What `evaluate` adds to its JSON, and to its text."""

    fields: dict[str, Any] = {}
    lines: Sequence[str] = ()


Training = Callable[["TrainedModel", "Splits"], str]
"""Changes a model's weights at home, and says how; or leaves them and says nothing."""


class Commands:
    """As it stands, it leaves everything to the commands."""

    def try_(self, model: TrainedModel, request: TryRequest, terminal: Terminal) -> bool:
        """Answer `try`. Return False to leave that to `Task.sample` and `Task.predict`."""
        return False

    def findings(self, model: TrainedModel) -> Findings:
        """Look at the member's own files with the swarm's model."""
        return Findings()

    def learning_held_out(self, model: TrainedModel, *, is_alone: bool, has_ended: bool) -> Training | None:
        """Return how a model that is put to use learns held-out data which is unlike the rest."""
        return None

    instead_of_common: Callable[[TrainedModel, Splits], HomeTraining | None] | None = None
    """Returns a personal model, if the members' common one is a loss to this member."""

    def additions(self, cfg: Any, kept: Collection[str] = ()) -> Additions:
        """Return what this member's files have and the model lacks. `kept` is the option `--keep`."""
        raise NotImplementedError

    def widened(self, cfg: Any, added: Additions) -> Settings:
        """Return the settings that change if the model gets these."""
        raise NotImplementedError


def commands_of(task: Task) -> Commands:
    return task.commands if isinstance(task.commands, Commands) else Commands()
