import sys
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from p2ptrain.protocol.errors import ManifestError, P2PTrainError

LINE_CHARS_MAX = 300

CHECK = "run `p2ptrain task check` to find the cause"


def blame(error: BaseException) -> str:
    """Summarise an error in one line, with its location in the task's code."""
    if isinstance(error, SyntaxError):
        return f"SyntaxError: {error.msg} ({Path(error.filename or '?').name}, line {error.lineno})"
    lines = str(error).strip().splitlines()
    summary = f"{type(error).__name__}: {lines[0]}" if lines else type(error).__name__
    location = _place(error)
    return f"{summary[:LINE_CHARS_MAX]} ({location})" if location else summary[:LINE_CHARS_MAX]


def _place(error: BaseException) -> str:
    """Return the innermost frame outside torch and the trainer, where errors merely surface."""
    skipped = [Path(__file__).parent, *getattr(sys.modules.get("torch"), "__path__", ())]
    for frame in reversed(traceback.extract_tb(error.__traceback__)):
        path = Path(frame.filename)
        if path.is_file() and not any(path.is_relative_to(folder) for folder in skipped):
            return f"{path.name}, line {frame.lineno}"
    return ""


@contextmanager
def own_code(what: str | Callable[[], str], fix: str = CHECK) -> Iterator[None]:
    """Run a task's code, turning unexpected exceptions into a one-line ManifestError.

    `what` describes the failure; a function is called after the error. `fix` is the hint.
    """
    try:
        yield
    except P2PTrainError:
        raise
    except Exception as error:
        raise ManifestError(f"{what if isinstance(what, str) else what()}: {blame(error)}", fix) from error
