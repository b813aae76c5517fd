"""Parses commands and prints their results. What they do is in `_operations/`.

Each section of `p2ptrain help --all` has a folder, and `main.COMMANDS` names each command's file.
"""

from p2ptrain._operations import frontend
from p2ptrain.cli._common.terminal import Terminal

frontend.install(Terminal())
