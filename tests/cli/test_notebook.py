"""The example notebook joins, trains and stops. Its cells are plain Python, so no kernel is needed."""

import json
from pathlib import Path
from types import SimpleNamespace

import pytest

from lab.daemon.helpers import MARK, ROOT
from tests.daemon.conftest import MakeHome

pytestmark = pytest.mark.usefixtures("forked_trainers")


def test_the_notebook_lends_its_computer(
    homes: MakeHome, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    founder, lender = homes("founder"), homes("lender")
    founder.found("--steps", "1000000", task="digits")
    founder.start("bootstrap")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv(MARK, str(lender.home))

    notebook = json.loads((ROOT / "examples" / "lend_a_gpu.ipynb").read_text("utf-8"))
    settings, *cells, watching = (
        "".join(cell["source"]) for cell in notebook["cells"] if cell["cell_type"] == "code"
    )
    names: dict[str, object] = {}
    exec(settings, names)
    names |= {"LINK": founder.invite(), "HOME": str(lender.home), "HOURS": 1 / 6}
    for cell in cells:
        exec(cell, names)

    slept = []

    def sleep(seconds: float) -> None:
        """Let the time pass once the founder has heard of the lender's steps."""
        founder.until(lambda status: any(one.step for one in status.node.peers), "no steps are reported")
        slept.append(seconds)

    names["time"] = SimpleNamespace(monotonic=lambda: sum(slept), sleep=sleep)
    exec(watching, names)
    assert "1 of 1 peers connected" in capsys.readouterr().out
    assert not lender.control.exists()
    assert any(lender.folder.checkpoint.iterdir())
