"""How an operation speaks to the user, whether in a terminal, in `top` or in a program."""

import logging
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar
from typing import TYPE_CHECKING

from msgspec import Struct

from p2ptrain.display import brevity
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.types import clean

if TYPE_CHECKING:
    from p2ptrain.home.swarms import SwarmFolder

LINE_CHARS_MAX = 2000

log = logging.getLogger(__name__)


class Activity(Struct):
    """A slow operation. Its description `what` may change; an empty one hides the status line."""

    what: str
    since: float = 0.0


class Frontend:
    """Logs what it is told, and agrees to nothing. A subclass shows it to somebody.

    Peers control parts of every text, so a subclass must sanitise them.
    """

    def say(self, text: str) -> None:
        log.info("%s", clean(text, LINE_CHARS_MAX))

    def warn(self, text: str) -> None:
        log.warning("%s", clean(text, LINE_CHARS_MAX))

    def suggest(self, command: str) -> None:
        """Show a command in full, for the user to copy."""
        log.warning("%s", clean(command, len(command)))

    def confirm(self, question: str) -> None:
        """Return if the user agrees, and raise otherwise."""
        raise ConfigError(f"nobody is there to answer: {question}")

    def waiting(self, what: str, *, at_once: bool) -> AbstractContextManager[Activity]:
        return nullcontext(Activity(what))

    def turn_to(self, folder: SwarmFolder) -> None:
        """Note the swarm that an operation is about."""

    def has_named_data(self) -> bool:
        """Return whether the user has named files for this operation, in place of the swarm's."""
        return False


_defaults = [Frontend()]
_chosen: ContextVar[Frontend] = ContextVar("frontend")


def install(frontend: Frontend) -> None:
    """Make this the front end of the whole process."""
    _defaults[0] = frontend


@contextmanager
def using(frontend: Frontend) -> Iterator[None]:
    """Use another front end in this thread or task."""
    token = _chosen.set(frontend)
    try:
        yield
    finally:
        _chosen.reset(token)


def current() -> Frontend:
    return _chosen.get(_defaults[0])


def say(text: str) -> None:
    """Tell the user something that may be left out."""
    current().say(text)


def detail(text: str) -> None:
    """Tell the user something that a brief command leaves out."""
    if not brevity.is_on():
        say(text)


def warn(text: str) -> None:
    """Tell the user something that must be seen."""
    current().warn(text)


def confirm(question: str, yes: bool) -> None:
    """Ask unless the user has said `yes` beforehand. Raises unless the answer is yes."""
    if not yes:
        current().confirm(question)


def waiting(what: str, *, at_once: bool = False) -> AbstractContextManager[Activity]:
    """Describe a slow step. Use `at_once` if it holds the GIL, so that nothing could be drawn later."""
    return current().waiting(what, at_once=at_once)


def status_line_hidden() -> AbstractContextManager[Activity]:
    """Leave the screen to a library that draws its own progress."""
    return waiting("")
