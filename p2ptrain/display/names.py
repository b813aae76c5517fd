"""Puts nicknames in place of ids. The core and the network know only ids, and write sentences with those."""

import re
from collections.abc import Callable

_COMMAND_OR_ID = re.compile(r"`[^`]*`|(?<![\w/.-])[a-z2-7]{8}(?![\w/-])")


def with_names(text: str, name_of: Callable[[str], str | None]) -> str:
    """Replace each short id for which `name_of` has a name. A command keeps its ids, as it needs them."""

    def named(found: re.Match[str]) -> str:
        word = found[0]
        return word if word.startswith("`") else name_of(word) or word

    return _COMMAND_OR_ID.sub(named, text)
