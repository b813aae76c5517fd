"""Recognises the server's install, `server/pyproject.toml`, which lacks the libraries for training."""

import importlib.util
from importlib import metadata

from msgspec.structs import replace

from p2ptrain.protocol.errors import ConfigError
from p2ptrain.system.installation import NAME, environment, shell_line


def is_server_install() -> bool:
    """Return whether torch is missing on purpose, and not because the installation is damaged."""
    if importlib.util.find_spec("torch") is not None:
        return False
    try:
        required = metadata.requires(NAME) or ()
    except metadata.PackageNotFoundError:
        return False
    return not any(one.startswith("torch") for one in required)


def missing_library(name: str) -> ConfigError:
    """Return the error for a command that needs more than a server has, with the command that adds it."""
    found = environment()
    whole = replace(found, place=found._repository or ".", libraries=())
    commands = "`, then `".join(shell_line(one) for one in whole.update())
    where = "" if found.place else " in a clone"
    return ConfigError(
        f"this needs {name}, which the server's install leaves out",
        f"a server runs `p2ptrain bootstrap`; to install the rest, run `{commands}`{where}",
    )


def require_torch() -> None:
    """Raise ConfigError on a server's install, before a command joins or creates a swarm to train in."""
    if is_server_install():
        raise missing_library("torch")
