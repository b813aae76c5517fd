"""Asks about join requests in the terminal in which `start` runs. Training goes on meanwhile."""

import logging
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from threading import Event, Thread

import click

from p2ptrain.cli.common import keyboard
from p2ptrain.cli.common.output import warn
from p2ptrain.control.api import JoinRequest
from p2ptrain.control.client import Client
from p2ptrain.daemon.reporting.logs import ConsoleFormatter, logger
from p2ptrain.home.home import Home
from p2ptrain.home.swarms import SwarmFolder
from p2ptrain.operations.home import connect
from p2ptrain.protocol.errors import ControlError
from p2ptrain.protocol.types import Seconds

POLL_S: Seconds = 0.5

HELD_LINES_MAX = 100
"""Of the log, while a question is open. Its file has them all."""


@contextmanager
def asking_about_requests(home: Home, folder: SwarmFolder) -> Iterator[None]:
    """Put each request to the user, while the swarm is visible and somebody is at the terminal."""
    is_over = Event()

    def watch() -> None:
        while not is_over.wait(POLL_S):
            with suppress(ControlError, OSError):  # the daemon is restarting, or the terminal is gone
                if folder.visible and keyboard.is_attended():
                    client = connect(home)
                    if requests := client.requests().requests:
                        _decide(client, requests[0])

    if keyboard.is_attended():
        Thread(target=watch, daemon=True).start()
    try:
        yield
    finally:
        is_over.set()


def _decide(client: Client, request: JoinRequest) -> None:
    with _log_held_back():
        keyboard.discard_input()
        warn(f"\n{request.name} at {request.address} asks to join.")
        click.echo(f"Does its screen show {request.code}, and may it join? [y/N]: ", nl=False, err=True)
        try:
            answer = _answer(client, request)
        finally:
            click.echo(err=True)  # the status line stays away until a line has ended
    if answer is None:
        warn(f"{request.name} is no longer waiting")
    elif answer.strip().lower() in ("y", "yes"):
        client.admit(request.code)
    else:
        client.refuse(request.code)
        warn(f"{request.name} was not admitted")


def _answer(client: Client, request: JoinRequest) -> str | None:
    """Wait for a line. Return None once the request is withdrawn, or was decided elsewhere."""
    while request.code in (one.code for one in client.requests().requests):
        if keyboard.has_input(POLL_S) and keyboard.is_attended():
            return keyboard.read_line()
    return None


@contextmanager
def _log_held_back() -> Iterator[None]:
    """Show the log's lines only afterwards, so that they do not scroll a question away."""
    held: deque[logging.LogRecord] = deque(maxlen=HELD_LINES_MAX)

    def hold(record: logging.LogRecord) -> bool:
        held.append(record)
        return False

    consoles = [one for one in logger.handlers if isinstance(one.formatter, ConsoleFormatter)]
    for console in consoles:
        console.addFilter(hold)
    try:
        yield
    finally:
        for console in consoles:
            console.removeFilter(hold)
            while held:
                console.handle(held.popleft())
