"""Finds out how p2ptrain was installed, and so how to update it."""

import sys
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

import p2ptrain
from p2ptrain.protocol.errors import P2PTrainError
from p2ptrain.system import installation as installed
from p2ptrain.system.installation import origin, shell_line
from p2ptrain.system.server_install import is_server_install


class Installation(Struct, frozen=True):
    """How p2ptrain was installed, and the commands that check for an update and apply it.

    first: an optional command to run before `update`.
    """

    method: str
    check: tuple[str, ...]
    update: tuple[str, ...]
    first: tuple[str, ...] = ()


def installer(environment: Path = Path(sys.prefix)) -> tuple[str, list[str]]:
    """Return the environment's installer, and the start of a command that adds a package to it."""
    found = installed.environment(environment, {})
    return "pip" if found.installer == "uv pip" else found.installer, found.pip


def installation(
    environment: Path = Path(sys.prefix), package: Path = Path(p2ptrain.__file__).parent
) -> Installation:
    """Detect how p2ptrain was installed, and from where.

    Updates always come from the original source, because the name on PyPI does not belong to this project.

    Raises:
        P2PTrainError: the source is unknown or no longer exists.
    """
    clone = package.parent
    if (clone / ".git").exists() and (clone / "pyproject.toml").exists():
        git = ("git", "-C", str(clone))
        return Installation(f"clone in {clone}", (*git, "fetch", "--dry-run"), (*git, "pull", "--ff-only"))
    method, _ = installer(environment)
    source = origin()
    found, vcs = installed.environment(environment, source, package.parent), source.get("vcs_info", {})
    *first, last = map(tuple, found.update())
    if vcs.get("vcs") == "git":
        check = "git", "ls-remote", str(source.get("url", "")), vcs.get("requested_revision", "HEAD")
        return Installation(f"{method}, at {vcs['commit_id'][:7]}", check, last, *first)
    if not found.place or not (Path(found._repository) / ".git").exists():
        steps = replace(found, place="FOLDER/server" if is_server_install() else "FOLDER").update()
        raise P2PTrainError(
            f"p2ptrain was installed by {method}, but not from a clone that still exists",
            f"get a newer version from the same source, then run: {shell_line(steps[-1])}",
        )
    git = ("git", "-C", found._repository)
    return Installation(method, (*git, "fetch", "--dry-run"), last, (*git, "pull", "--ff-only"))
