"""Labels members as `name (id)`. The core and the network know only ids, and write sentences with those."""

import re
from collections.abc import Callable

_COMMAND_LABEL_OR_ID = re.compile(r"`[^`]*`|\([a-z2-7]{8}\)|(?<![\w/.-])[a-z2-7]{8}(?![\w/-])")


def label(name: str | None, peer: str) -> str:
    """Anybody can choose any name, so the start of the id goes with it."""
    return f"{name} ({peer[:8]})" if name and name != peer[:8] else peer[:8]


def with_names(text: str, name_of: Callable[[str], str | None]) -> str:
    """Label each short id for which `name_of` has a name. A command keeps its ids, as it needs them."""

    def named(found: re.Match[str]) -> str:
        word = found[0]
        return word if word[0] in "`(" else label(name_of(word), word)

    return _COMMAND_LABEL_OR_ID.sub(named, text)
