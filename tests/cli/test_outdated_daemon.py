"""`status`, `top` and `doctor` say when the package was updated under a running daemon."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from lab.daemon.helpers import Home
from p2ptrain.control import build
from p2ptrain.daemon.doctor import diagnosis as doctor
from p2ptrain.home.home import Home as HomeFolder
from p2ptrain.tui.connection import Node, ViewModel, live
from p2ptrain.tui.views.computer import greeting


async def test_all_three_name_the_cause_and_the_remedy(home: Home, monkeypatch: pytest.MonkeyPatch) -> None:
    home.found(task="digits")
    home.start("bootstrap")
    assert "another version" not in home.call("status").out
    released = replace(home.now(), version="0.2.0", build="")
    assert "0.2.0" in build.with_warning(released).warnings[0]

    monkeypatch.setattr(build, "build", lambda: "after the update")
    frames = live(Node(home.home, home.control))
    in_top = greeting(ViewModel(await anext(frames)), 60, 6).plain
    await frames.aclose()
    (finding,) = (one for one in doctor.examine(HomeFolder(home.home)) if one.name == "daemon")
    for shown in (home.call("status").out, in_top, f"{finding.seen} {finding.repair}"):
        assert "another version" in " ".join(shown.split())
        assert "`p2ptrain stop`" in " ".join(shown.split())


def test_two_commits_of_one_version_differ_and_two_installations_do_not(tmp_path: Path) -> None:
    def build_of(name: str, source: str) -> str:
        (tmp_path / name / "daemon" / "__pycache__").mkdir(parents=True)
        (tmp_path / name / "daemon" / "__pycache__" / f"{name}.pyc").touch()
        (tmp_path / name / "daemon" / "daemon.py").write_text(source)
        return build.build(tmp_path / name)

    assert build_of("first", "old") == build_of("second", "old") != build_of("third", "newer")
