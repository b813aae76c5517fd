"""What `start` says in its terminal when the run has finished: the result, a sample and the next step."""

import asyncio
import logging
import textwrap
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from p2ptrain.cli.common.output import say
from p2ptrain.control.api import Status
from p2ptrain.daemon.reporting.logs import logger
from p2ptrain.display import scorecard, scores
from p2ptrain.display.progress import progress_of, quality
from p2ptrain.home.home import Home
from p2ptrain.operations.frontend import LINE_CHARS_MAX
from p2ptrain.operations.home import connect
from p2ptrain.protocol.errors import P2PTrainError
from p2ptrain.protocol.types import clean

SAMPLE_WIDTH, SAMPLE_LINES = 76, 5


class _OnTested(logging.Handler):
    """The test of the result is the last thing that happens in a run."""

    def __init__(self, home: Home) -> None:
        super().__init__()
        self._home, self._loop = home, asyncio.get_running_loop()

    def emit(self, record: logging.LogRecord) -> None:
        if getattr(record, "event", "") == "tested":
            self._loop.run_in_executor(None, _tell, self._home)  # the daemon answers from this loop


@contextmanager
def told_when_finished(home: Home) -> Iterator[None]:
    """Print the ending whenever the daemon in this process finishes a run."""
    handler = _OnTested(home)
    logger.addHandler(handler)
    try:
        yield
    finally:
        logger.removeHandler(handler)


def _tell(home: Home) -> None:
    with suppress(P2PTrainError):  # the daemon is stopping
        client = connect(home)
        status = client.status()
        sample = (
            client.sample().text if progress_of(status).is_text and scores.can_sample_result(status) else ""
        )
        say("\n".join(ending(status, sample)))


def ending(status: Status, sample: str) -> list[str]:
    node, run = status.node, progress_of(status)
    result = quality(
        node.test_loss, node.test_accuracy, is_text=run.is_text, token_bytes=run.test_token_bytes
    )
    data = scores.tested_on(status) if node.peers or scores.is_on_trained(status) else "test data"
    lines = ["", f"the run has finished: {result} on {data}"]
    if overall := scores.overall(node, is_text=run.is_text):
        lines.append(f"overall: {overall}")
    if card := status.scorecard:
        lines += filter(None, [scorecard.summary(card), scorecard.failing(card), scorecard.worth(card)])
        lines += filter(None, [scores.unseen(node.chats.unseen if node.chats else None)])
    lines += status.caveats
    words = clean(" ".join(sample.split()), LINE_CHARS_MAX)
    if rows := textwrap.wrap(words, SAMPLE_WIDTH, max_lines=SAMPLE_LINES, placeholder=" …"):
        lines += ["the model writes:", *(f"  | {row}" for row in rows)]
    if run.is_text:
        lines += [
            'next: `p2ptrain try "Some words"` continues your text',
            "      `p2ptrain export --as gguf` writes the model for Ollama",
            "      `p2ptrain advise text --people 12` plans a real run with your friends",
            "      with `--data FILE`, it says whether an open model would be a better start",
        ]
    else:
        lines.append("next: `p2ptrain try` runs the model, and `p2ptrain export` saves it")
    return [*lines, "press Ctrl+C to quit; until then, other members can download the model from here"]
