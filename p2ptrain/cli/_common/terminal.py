"""The terminal as the front end of operations."""

from contextlib import AbstractContextManager

import click

from p2ptrain._operations.frontend import Activity, Frontend
from p2ptrain.cli._common import output, progress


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

    def has_named_data(self) -> bool:
        context = click.get_current_context(silent=True)
        return bool(context and context.params.get("data"))
