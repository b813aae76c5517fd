"""What of a home cannot be made again, as one file: who this node is, its memberships, its swarms' keys.

Weights are not in it: other members have them, and `p2ptrain export` writes them.
"""

import re
import zipfile
from collections.abc import Iterator
from io import BytesIO
from pathlib import Path

from p2ptrain.daemon.home import Home
from p2ptrain.daemon.swarms import Swarms
from p2ptrain.net.trust.identity import PRIVATE_BYTES_MAX, Identity, read_private, write_private
from p2ptrain.protocol.errors import ConfigError

IDENTITY = "identity.pem"
KEPT = (
    "swarm.msgpack",
    "membership",
    "contacts.msgpack",
    "root",
    "issuer",
    "invites",
    "state",
    "admissions",
    "claim",
)
"""Of each swarm's folder, see `swarms.py`."""

PLACE = re.compile(
    rf"{re.escape(IDENTITY)}|swarms/[0-9a-f]{{16}}/({'|'.join(map(re.escape, KEPT))}|files/[0-9a-f]{{64}})"
)

SHARED_BYTES_MAX = PRIVATE_BYTES_MAX // 2
"""Of the swarms' shared files, the smallest first: without its tokeniser or schema a swarm cannot train."""


def back_up(home: Home, file: Path) -> int:
    """Write the backup, readable by its owner only; return how many swarms are in it.

    Raises:
        ConfigError: there is nothing to back up.
        OSError: the file cannot be written.
    """
    Identity.load(home.identity)
    swarms = Swarms(home.swarms).all()
    kept = BytesIO()
    with zipfile.ZipFile(kept, "w", zipfile.ZIP_DEFLATED) as archive:
        archive.writestr(IDENTITY, read_private(home.identity))
        for folder in swarms:
            for name in KEPT:
                if (folder.path / name).exists():
                    archive.writestr(f"swarms/{folder.path.name}/{name}", read_private(folder.path / name))
        room = SHARED_BYTES_MAX
        shared = [one for folder in swarms for one in folder.files.glob("[0-9a-f]" * 64)]
        for size, one in sorted((one.stat().st_size, one) for one in shared):
            if (room := room - size) >= 0:
                archive.writestr(f"swarms/{one.parents[1].name}/files/{one.name}", one.read_bytes())
    write_private(file, kept.getvalue())
    return len(swarms)


def restore(home: Home, file: Path) -> int:
    """Bring a backup into a home that is nobody yet, or the same; return how many swarms came back.

    Raises:
        ConfigError: it is no backup, or the home is somebody else.
    """
    try:
        parts = dict(_parts(file))
        identity = parts[IDENTITY]
    except (zipfile.BadZipFile, KeyError, OSError, ValueError) as error:
        raise ConfigError(
            f"{file} is no backup of p2ptrain: {error}", "`p2ptrain identity backup` makes one"
        ) from None
    home.prepare()
    if home.identity.exists() and read_private(home.identity) != identity and Swarms(home.swarms).all():
        raise ConfigError(
            f"{home.path} is already somebody else, and in a swarm",
            "restore into another folder with --home, or leave those swarms first",
        )
    for name, data in parts.items():
        place = home.path / name
        place.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_private(place, data)
    swarms = Swarms(home.swarms).all()
    for folder in swarms:
        folder.prepare()
    Identity.load(home.identity)
    return len(swarms)


def _parts(file: Path) -> Iterator[tuple[str, bytes]]:
    """Read the files of a backup; whatever does not belong into one is an error, not a file."""
    with zipfile.ZipFile(file) as archive:
        entries = archive.infolist()
        if sum(entry.file_size for entry in entries) > PRIVATE_BYTES_MAX:
            raise ValueError("it is too large")
        for entry in entries:
            if PLACE.fullmatch(entry.filename) is None:
                raise ValueError(f"it holds `{entry.filename[:80]}`")
            yield entry.filename, archive.read(entry)
