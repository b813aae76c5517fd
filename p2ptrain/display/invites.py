"""How invites are shown: the commands that a new member runs, as in the README, and QR codes."""

BORDER = 4
"""Width of the quiet zone, in modules (ISO/IEC 18004)."""

BLACK_ON_WHITE = "\x1b[38;5;16;48;5;231m"
"""Fixed palette colours, because many cameras cannot read a light code on a dark background."""

PLAIN = "\x1b[0m"
HALVES = {(0, 0): " ", (1, 0): "▀", (0, 1): "▄", (1, 1): "█"}


def data_note(*, shares_data: bool, needs_files: bool) -> str:
    """Say what data a new member needs; empty if the task brings its own."""
    if needs_files:
        return "You need your own files to train on: name them in place of PATH, after --data."
    return "You need no data: the swarm shares its own." if shares_data else ""


def secure(link: str | None) -> str:
    """Return a link if people may be sent to it. Anybody on the way can change a page without HTTPS."""
    return link if link and link.startswith("https://") else ""


def export_command(invite: str) -> str:
    """Return the command that fetches the finished model."""
    return join_command(invite).replace("join", "export", 1)


def join_command(invite: str, *, needs_files: bool = False) -> str:
    """Return the command that joins by a link or a word. Double quotes protect `#` in every shell."""
    command = f'p2ptrain join "{invite}"' if "/" in invite else f"p2ptrain join {invite}"
    return f"{command} --data PATH" if needs_files else command


def draw_qr(text: str) -> str:
    """Draw a QR code with two rows of modules per line. Upper-case text gives a smaller code."""
    import segno  # megabytes of memory that most daemons never need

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
