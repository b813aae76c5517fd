"""Two real daemons with different columns of `digits` match rows privately and beat training alone."""

from pathlib import Path

import pytest

from lab.daemon.helpers import end_in_order
from tests.daemon.conftest import homes_in

pytestmark = pytest.mark.usefixtures("forked_trainers")

STEPS = 400
BEST_ALONE = 0.83
"""The accuracy with one peer's columns after the same number of steps."""


def test_two_halves_of_each_digit_are_learned_together(tmp_path: Path) -> None:
    with homes_in(tmp_path) as make:
        first, second = make("first"), make("second")
        settings = ["--strategy", "federated", "--strategy-set", "silence_s=120"]
        settings += ["--set", "mode=vertical", "--parts", "2"]
        first.found("--steps", str(STEPS), *settings, task="digits")
        first.start()
        assert second.join(first.invite()).code == 0
        second.start()
        homes = [first, second]
        for home in homes:
            home.until(lambda status: status.node.test_loss is not None, "it does not finish")
        seen = [home.now() for home in homes]
        left = [file.name for home in homes for file in home.folder.blobs.glob("*.names")]
        end_in_order(homes)
    assert not left, "unblinded row names were left on disk"
    for status in seen:
        assert status.notes.get("columns_taken", 0) > 0
        assert not status.notes.get("peer_charged")
        assert (status.node.test_accuracy or 0.0) > BEST_ALONE
