"""Checks and changes the name and the description that people see."""

import msgspec
from msgspec.structs import replace

from p2ptrain.daemon.public.profile import set_profile
from p2ptrain.home.home import Home
from p2ptrain.home.swarms import SwarmFolder
from p2ptrain.net.admission.swarm_state import SwarmState
from p2ptrain.operations.frontend import LINE_CHARS_MAX, say
from p2ptrain.operations.home import daemon_status, notify_daemon
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.types import clean
from p2ptrain.protocol.validation import explain


def checked(field: str, typed: str) -> str:
    """Return a `name` or an `about` on one line. Raise ConfigError if it is too long, or an empty name."""
    text = clean(" ".join(typed.split()), LINE_CHARS_MAX)
    if field == "name" and not text:
        raise ConfigError("a swarm's name cannot be empty")
    (kind,) = (one.type for one in msgspec.structs.fields(SwarmState) if one.name == field)
    try:
        msgspec.convert(text, kind)
    except msgspec.ValidationError as error:
        raise ConfigError(f"`{field}` is too long: {explain(error)}") from None
    return text


def change(home: Home, folder: SwarmFolder, texts: dict[str, str]) -> bool:
    """Sign `checked` texts, and return whether members had to be told. Only the founder can."""
    state = folder.decide(lambda before: replace(before, **texts))
    if state.profile is not None:  # it and the listing repeat them
        set_profile(folder, replace(state.profile, about=texts.get("about", state.profile.about)))
    if not (folder.has_others() or daemon_status(home, folder)):
        return False
    say(f"changed `{folder.title}`")
    notify_daemon(home, folder)
    return True
