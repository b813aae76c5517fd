"""Fixtures that locate the real data sets and isolate each test's data folders."""

from collections.abc import Callable
from pathlib import Path

import pytest

from tests.tasks.own_models import hindi  # noqa: F401

SHARED = Path(__file__).parents[3] / "shared" / "data"
FASHION = Path("/usr/share/datasets/fashion-mnist")


@pytest.fixture(autouse=True)
def own_folders(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Hide the user's data and cache, and disable downloads."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setenv("P2PTRAIN_OFFLINE", "1")
    monkeypatch.delenv("P2PTRAIN_DATA", raising=False)


@pytest.fixture(scope="session")
def shared() -> Callable[[str], Path]:
    """Return a folder of the real data, or skip."""

    def find(name: str) -> Path:
        if not (SHARED / name).exists():
            pytest.skip(f"there is no {SHARED / name}")
        return SHARED / name

    return find
