"""Runs a command for `top`, which shows its output and passes its questions on to the user.

So the user agrees to the command's own terms, and nothing happens before the answer. A question ends with a
NUL, which text from peers cannot hold. A line on stdin answers it, and the end of stdin declines.
"""

import io
import sys

import click.termui

from p2ptrain.cli.main import main


class Keyboard(io.TextIOWrapper):
    """Commands ask only if stdin is a terminal."""

    def isatty(self) -> bool:
        return True


def ask(question: str) -> str:
    sys.stdout.write(f"{question}\0")
    sys.stdout.flush()
    if not (answer := sys.stdin.readline()):
        raise EOFError
    return answer.rstrip("\r\n")


if __name__ == "__main__":
    sys.stdin = Keyboard(sys.stdin.buffer, encoding="utf-8")
    click.termui.visible_prompt_func = ask
    main()
