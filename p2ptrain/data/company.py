"""Who else has a part in the swarm that this process works for, as the folder around its files shows.

`home/swarms.py` and `home/consent.py` write the files that are looked for.
"""

from p2ptrain.trainer import swarm_files


def _has(name: str) -> bool:
    """Files that only stand in for a swarm's have no such folder."""
    files = swarm_files.folder_in_use()
    return files is not None and (files.parent / name).exists()


def is_member() -> bool:
    return _has("membership")


def is_founder() -> bool:
    return _has("root")
