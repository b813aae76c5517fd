"""`demo` and `bench` leave no process behind, even if they are interrupted while they start it."""

import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from p2ptrain.bench import local_swarm
from p2ptrain.bench.pipe import BaselinePipe

SLEEP = ["-c", "import time; time.sleep(600)"]


@pytest.fixture(params=[signal.SIGINT, signal.SIGTERM], ids=["Ctrl+C", "SIGTERM"])
def children(request, monkeypatch):
    """The processes that were started. Each only sleeps, and a signal arrives before its `Popen` returns."""
    started = []

    class Interrupted(subprocess.Popen):
        def __init__(self, command, **options):
            super().__init__([sys.executable, *SLEEP], **options)
            started.append(self)
            signal.raise_signal(request.param)

    monkeypatch.setattr(subprocess, "Popen", Interrupted)
    monkeypatch.setattr(local_swarm, "STOP_S", 0.1)  # on Windows, a sleeper does not hear the request to stop
    previous = signal.signal(request.param, signal.default_int_handler)
    yield started
    signal.signal(request.param, previous)
    for child in started:
        with child:
            child.kill()


def test_a_baseline_is_killed(children):
    with pytest.raises(KeyboardInterrupt), ExitStack() as stack:
        BaselinePipe.start(stack, SLEEP)
    [child] = children
    assert child.poll() is not None


def test_a_daemon_is_stopped(children, tmp_path):
    daemon = local_swarm.LocalDaemon(tmp_path / "home")
    with pytest.raises(KeyboardInterrupt):
        daemon.start()
    daemon.stop()
    [child] = children
    assert child.poll() is not None


def test_a_thread_can_start_a_baseline_although_it_cannot_handle_signals():
    with ExitStack() as stack, ThreadPoolExecutor() as pool:
        pipe = pool.submit(BaselinePipe.start, stack, ["-c", "pass"]).result()
        assert list(pipe.each(int)) == []
