"""`config path` names every folder that has to be deleted after uninstalling."""

from pathlib import Path

import pytest

from lab.daemon.helpers import Home
from p2ptrain.operations.data import sample_text
from p2ptrain.trainer import swarm_files
from tests.systems import only_linux_has


@only_linux_has("a variable that moves the cache")
def test_what_is_cached_lies_in_a_folder_that_is_named(
    home: Home, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.delenv(swarm_files.VARIABLE, raising=False)
    sample_text.resolved(sample_text.NAME)
    swarm_files.current().put([b"a tokeniser"])

    shown = home.call("config", "path", "--json").json
    named = [Path(one) for name, one in shown.items() if name != "schema"]
    files = [one for one in (tmp_path / "cache").rglob("*") if one.is_file()]
    assert len(files) == 3, "the text, its seal and the tokeniser"
    assert [one for one in files if not any(map(one.is_relative_to, named))] == []
