"""The source of a release, from the repository's history."""

import subprocess
from pathlib import Path

ROOT = Path(__file__).parents[2]


def unpack(commit: str, folder: Path) -> Path:
    """Return a folder for PYTHONPATH. Raises CalledProcessError or OSError without that history."""
    archive = subprocess.run(
        ["git", "-C", ROOT, "archive", commit, "p2ptrain"], capture_output=True, check=True
    )
    folder.mkdir()
    subprocess.run(["tar", "-x", "-C", folder], input=archive.stdout, check=True)
    return folder
