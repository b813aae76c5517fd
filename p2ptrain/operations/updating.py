"""Finds out how p2ptrain was installed, and so how to update it."""

import subprocess
import sys
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

import p2ptrain
from p2ptrain.control.build import build
from p2ptrain.protocol.errors import P2PTrainError
from p2ptrain.protocol.types import clean
from p2ptrain.system import installation as installed
from p2ptrain.system.installation import origin, shell_line
from p2ptrain.system.server_install import is_server_install


class Installation(Struct, frozen=True):
    """How p2ptrain was installed, and the commands that check for an update and apply it.

    first: an optional command to run before `update`.
    clone, commit: the folder that `check` fetches into, or else the installed commit, which it may print.
    """

    method: str
    check: tuple[str, ...]
    update: tuple[str, ...]
    first: tuple[str, ...] = ()
    clone: str = ""
    commit: str = ""


def has_update(found: Installation) -> bool:
    """Ask the source whether it has newer code. Raises P2PTrainError if that fails."""
    answer = _output(found.check)
    if not found.clone:
        return not answer.startswith(found.commit) and bool(answer)  # a pinned commit has no name there
    is_behind = _output(("git", "-C", found.clone, "rev-list", "--count", "HEAD..@{upstream}")) != "0"
    return is_behind or build(Path(found.clone, "p2ptrain")) != build()  # pulled, but not installed


def _output(command: tuple[str, ...]) -> str:
    line = shell_line(command)
    try:
        done = subprocess.run(command, capture_output=True, text=True, errors="replace", check=False)
    except OSError as error:
        raise P2PTrainError(
            f"{command[0]} cannot be run: {error.strerror}", f"run `{line}` yourself"
        ) from None
    if done.returncode:
        cause = clean(" ".join(done.stderr.split()), 300)
        raise P2PTrainError(f"the check has failed: {cause or line}", "try again when you are online")
    return done.stdout.strip()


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
        return Installation(
            f"clone in {clone}", (*git, "fetch"), (*git, "pull", "--ff-only"), clone=str(clone)
        )
    method, _ = installer(environment)
    source = origin()
    found, vcs = installed.environment(environment, source, package.parent), source.get("vcs_info", {})
    *first, last = map(tuple, found.update())
    if vcs.get("vcs") == "git":
        check = "git", "ls-remote", str(source.get("url", "")), vcs.get("requested_revision", "HEAD")
        return Installation(
            f"{method}, at {vcs['commit_id'][:7]}",
            check,
            last,
            first[0] if first else (),
            commit=vcs["commit_id"],
        )
    if not found.place or not (Path(found._repository) / ".git").exists():
        steps = replace(found, place="FOLDER/server" if is_server_install() else "FOLDER").update()
        raise P2PTrainError(
            f"p2ptrain was installed by {method}, but not from a clone that still exists",
            f"get a newer version from the same source, then run: {shell_line(steps[-1])}",
        )
    git = ("git", "-C", found._repository)
    return Installation(method, (*git, "fetch"), last, (*git, "pull", "--ff-only"), found._repository)
