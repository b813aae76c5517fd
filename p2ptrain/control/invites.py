"""How invites are shown: the commands that a new member runs, as in the README, and QR codes."""

import segno

SYSTEMS = {"linux": "Linux", "windows": "Windows", "macos": "macOS"}

BORDER = 4
"""Width of the quiet zone, in modules (ISO/IEC 18004)."""

BLACK_ON_WHITE = "\x1b[38;5;16;48;5;231m"
"""Fixed palette colours, because many cameras cannot read a light code on a dark background."""

PLAIN = "\x1b[0m"
HALVES = {(0, 0): " ", (1, 0): "▀", (0, 1): "▄", (1, 1): "█"}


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


def draw_qr(text: str) -> str:
    """Draw a QR code with two rows of modules per line. Upper-case text gives a smaller code."""
    code = segno.make(text, error="l", micro=False)
    rows = [[int(bool(module)) for module in row] for row in code.matrix_iter(border=BORDER)]
    rows += [[0] * len(rows[0])] * (len(rows) % 2)
    lines = []
    for upper, lower in zip(rows[::2], rows[1::2], strict=True):
        drawn = "".join(HALVES[pair] for pair in zip(upper, lower, strict=True))
        lines.append(f"{BLACK_ON_WHITE}{drawn}{PLAIN}")
    return "\n".join(lines)


def width(drawn: str) -> int:
    """Return how many columns a drawn code takes."""
    return len(drawn.splitlines()[0]) - len(BLACK_ON_WHITE) - len(PLAIN)
