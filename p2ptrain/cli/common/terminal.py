"""The terminal as the front end of operations."""

from contextlib import AbstractContextManager
from typing import TYPE_CHECKING

import click

from p2ptrain.cli.common import output, progress, subject
from p2ptrain.operations.frontend import Activity, Frontend

if TYPE_CHECKING:
    from p2ptrain.home.swarms import SwarmFolder


class Terminal(Frontend):
    def say(self, text: str) -> None:
        output.say(text)

    def warn(self, text: str) -> None:
        output.warn(text)

    def suggest(self, command: str) -> None:
        click.echo(f"  {command}", err=True)

    def confirm(self, question: str) -> None:
        output.confirm(question, yes=False)

    def waiting(self, what: str, *, at_once: bool) -> AbstractContextManager[Activity]:
        return progress.waiting(what, at_once=at_once)

    def turn_to(self, folder: SwarmFolder) -> None:
        subject.turn_to(folder)
        output.check_json_file()  # now it is known which swarm the result is about

    def has_named_data(self) -> bool:
        context = click.get_current_context(silent=True)
        return bool(context and context.params.get("data"))
