"""Who else has a part in the swarm that this process works for, as the folder around its files shows.

`home/swarms.py` and `home/consent.py` write the files that are looked for.
"""

from p2ptrain.trainer import swarm_files


def _has(name: str, bytes_min: int = 0) -> bool:
    """Files that only stand in for a swarm's have no such folder."""
    files = swarm_files.folder_in_use()
    try:
        return files is not None and (files.parent / name).stat().st_size >= bytes_min
    except FileNotFoundError:
        return False


def is_member() -> bool:
    return _has("membership")


def is_founder() -> bool:
    return _has("root")


def is_alone() -> bool:
    """Return whether this is a founder who has let nobody come. An empty list of contacts takes one byte."""
    return is_founder() and not (_has("consent") or _has("invites") or _has("contacts.msgpack", 2))
