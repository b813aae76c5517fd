"""`bench train --task text`."""

import subprocess
import sys

import psutil
import pytest

from lab.daemon.helpers import p2ptrain
from p2ptrain.bench.time_slices import alternating
from p2ptrain.system.polling import poll
from tests.systems import wine_lacks


@wine_lacks("the state of a suspended process")
def test_processes_take_turns_and_all_run_afterwards():
    words = [sys.executable, "-c", "import sys; sys.stdin.read()"]
    with (
        psutil.Popen(words, stdin=subprocess.PIPE) as one,
        psutil.Popen(words, stdin=subprocess.PIPE) as other,
    ):

        def reaches(*stopped):
            return poll(
                lambda: tuple(each.status() == psutil.STATUS_STOPPED for each in (one, other)) == stopped, 60
            )

        with alternating([one.pid], [other.pid]):
            assert reaches(True, False)
            assert reaches(False, True)
        assert reaches(False, False)


@pytest.mark.thorough
def test_all_three_loops_are_measured_and_agree_with_the_cpu():
    words = "--task text --set size=140k --members 1 --no-compile --seconds 1 --rounds 1 --steps 200 --json"
    result = p2ptrain("bench", "train", *words.split()).json
    assert result["agrees_with_cpu"]
    assert all(
        result[name]["tokens_per_s"] * result[name]["memory_bytes"] > 0
        for name in ("plain", "alone", "daemon")
    )
