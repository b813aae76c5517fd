"""The commands that a new member runs, as invites and pages show them. They follow the README."""

SYSTEMS = {"linux": "Linux", "windows": "Windows", "macos": "macOS"}


def install_command(system: str) -> str:
    """Return the command that installs p2ptrain on one of `SYSTEMS`. Show `install_note` with it."""
    # Never by name: the name on PyPI does not belong to this project.
    return "uv tool install ." if system == "macos" else "uv tool install --torch-backend auto ."


def install_note(source: str = "") -> str:
    """Say where the install command runs. `source` is the URL of a repository, if the founder named one."""
    return (
        f"Install p2ptrain with uv (https://docs.astral.sh/uv), in a clone of {source or 'its repository'}. "
        "For an older NVIDIA card, see Platforms in its README."
    )


def join_command(invite: str) -> str:
    """Return the command that joins by a link or a word. Double quotes protect `#` in every shell."""
    return f'p2ptrain join "{invite}"' if "/" in invite else f"p2ptrain join {invite}"
