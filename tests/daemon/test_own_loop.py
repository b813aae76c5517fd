"""Custom training loops with real daemons. This process runs all the loops."""

import contextlib
import logging
import os
import runpy
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import psutil
import pytest
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader

import p2ptrain
from lab.daemon.helpers import MARK, end_all, processes, until
from lab.daemon.helpers import p2ptrain as command
from p2ptrain import Attached
from p2ptrain.attached import link, member
from p2ptrain.control.client import Client
from p2ptrain.protocol.errors import ConfigError, ManifestError, P2PTrainError
from p2ptrain.tasks import digits
from p2ptrain.trainer.process.attach import AttachRequest, DaemonProcess
from tests.daemon.forked_attach import forked_attach, usual_start  # noqa: F401
from tests.systems import IS_WINDOWS

EXAMPLES = Path(__file__).parents[2] / "examples"
STEPS = 200
EXCHANGE_STEPS = 10


def dataset(split: str) -> tuple[Tensor, Tensor]:
    images, classes = digits.data(digits.Config(), split).tensors
    return images.float() / 16, classes


def small(width: int = 24) -> nn.Module:
    return nn.Sequential(nn.Flatten(), nn.Linear(64, width), nn.ReLU(), nn.Linear(width, 10))


def accuracy(net: nn.Module) -> float:
    images, classes = dataset("test")
    return float((net(images).argmax(1) == classes).float().mean())


class Loop:
    """A user's script: a model, an optimiser and some of the classes."""

    def __init__(self, home: Path, classes: range = range(10), **options: Any) -> None:
        self.net = options.pop("net", None) or small()
        self.optimizer = torch.optim.SGD(self.net.parameters(), lr=0.05, momentum=0.9)
        images, labels = dataset("train")
        mine = torch.isin(labels, torch.tensor(list(classes)))
        self.images, self.labels = images[mine], labels[mine]
        self.swarm: Attached | None = None
        self.options = {"held_out": dataset("test"), "home": home, "optimizer": self.optimizer, **options}

    def attach(self) -> Attached:
        self.swarm = p2ptrain.attach(self.net, **self.options)
        return self.swarm

    def train(self, steps: int = 1) -> None:
        for _ in range(steps):
            batch = torch.randint(len(self.images), (32,))
            self.optimizer.zero_grad()
            cross_entropy(self.net(self.images[batch]), self.labels[batch]).backward()
            self.optimizer.step()
            if self.swarm is not None:
                self.swarm.step(32)

    def train_until(self, condition: Callable[[], object], what: str) -> None:
        def step_and_check() -> object:
            self.train()
            return condition()

        until(step_and_check, what)


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """A folder of homes. Leftover processes are stopped afterwards."""
    monkeypatch.setenv(MARK, str(tmp_path))
    monkeypatch.setattr(link, "RETRY_FIRST_S", 0.1)
    monkeypatch.setattr(member, "POLL_INTERVAL_S", 0.03)
    torch.set_num_threads(1)
    torch.manual_seed(0)
    for name in ("a", "b", "c"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "config.toml").write_text(
            '[network]\nlisten = "127.0.0.1"\nlan = false\nmap_port = false\n'
        )
    yield tmp_path
    end_all(tmp_path)


def wait_for_exchanges(*swarms: Attached, count: int) -> None:
    """Wait until each loop has judged its partner's weights so often, as if steps were slow."""

    def judged(swarm: Attached) -> int:
        swarm.wait_for(1, 0.05)  # lets the daemon reach the weights
        notes = swarm.status().notes
        return notes.get("averaged", 0) + notes.get("refused", 0)

    until(lambda: min(map(judged, swarms)) >= count, "they do not exchange")


def daemons(folder: Path) -> list[int]:
    """Return the session leaders, which excludes the daemons' short-lived tools."""
    return [process.pid for process in processes(folder) if leads_a_session(process.pid)]


def leads_a_session(pid: int) -> bool:
    if IS_WINDOWS:  # it has no sessions; this finds the launcher of each
        with contextlib.suppress(psutil.Error):
            return psutil.Process(pid).ppid() == os.getpid() and "p2ptrain" in str(
                psutil.Process(pid).cmdline()
            )
        return False
    with contextlib.suppress(ProcessLookupError):
        return os.getsid(pid) == pid
    return False


def spy(monkeypatch: pytest.MonkeyPatch, name: str) -> list[Any]:
    """Collect the instances of a class that `attach` creates."""
    made, kind = [], getattr(link, name)
    init = kind.__init__
    monkeypatch.setattr(kind, "__init__", lambda self, *args: made.append(self) or init(self, *args))
    return made


QUICK = {"strategy_config": {"exchange_steps": EXCHANGE_STEPS}, "spread_config": {"period_s": 0.5}}


# -- together --------------------------------------------------------------------------------------


@pytest.mark.thorough
def test_two_loops_with_half_the_classes_each_learn_all_classes(folder: Path) -> None:
    low, high = (
        Loop(folder / "a", range(5), swarm="t", steps=STEPS, **QUICK),
        Loop(folder / "b", range(5, 10)),
    )
    for alone in (low, high):
        alone.train(STEPS)
        assert accuracy(alone.net) < 0.55
    first = low.attach()
    high.options["invite"] = first.invite()
    with first, high.attach() as second:
        assert (first.slot, second.slot) == (0, 1)
        until(lambda: all([first.wait_for(1, 0.1), second.wait_for(1, 0.1)]), "they do not connect")
        for exchanges in range(STEPS // EXCHANGE_STEPS):
            wait_for_exchanges(first, second, count=exchanges)
            for loop in (low, high):
                loop.train(EXCHANGE_STEPS)
        until(lambda: all([first.finish(0.1), second.finish(0.1)]), "they do not agree")
    assert first.steps == STEPS
    assert min(accuracy(low.net), accuracy(high.net)) > 0.7
    for mine, theirs in zip(low.net.parameters(), high.net.parameters(), strict=True):
        assert torch.allclose(mine, theirs, atol=0.05)
    assert daemons(folder) == []


@pytest.mark.thorough  # tests/released runs the same example
def test_the_example_runs_as_two_processes(folder: Path, capfd: pytest.CaptureFixture[str]) -> None:
    main = runpy.run_path(str(EXAMPLES / "own_loop.py"))["main"]

    def start_friend(command: list[str]) -> subprocess.Popen[bytes]:
        """Use a prepared home: with the default settings, its daemon would contact the router."""
        code = "import runpy, sys; runpy.run_path(sys.argv[1])['main'](*sys.argv[2:])"
        return subprocess.Popen([command[0], "-c", code, *command[1:], folder / "b"])

    main.__globals__["subprocess"] = SimpleNamespace(Popen=start_friend)
    main(home=folder / "a")
    members = sorted(capfd.readouterr().out.splitlines())
    assert [line.split(",")[0] for line in members] == ["member 0: agreed True", "member 1: agreed True"]
    assert daemons(folder) == []


# -- faults ------------------------------------------------------------------------------------------


@pytest.mark.usefixtures("usual_start")
def test_a_dead_daemon_is_restarted_until_the_user_stops_it(
    folder: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: Any, **__: Any) -> None:
        monkeypatch.undo()
        raise BlockingIOError("cannot fork")

    loop = Loop(folder / "a", swarm="t", **QUICK)
    with caplog.at_level(logging.WARNING, "p2ptrain.attach"), loop.attach() as swarm:
        loop.train_until(lambda: swarm.status().node.step > 0, "the daemon does not see any steps")
        (pid,) = daemons(folder)
        assert IS_WINDOWS or os.getpgid(pid) != os.getpgrp()  # or Ctrl-C would end it before it has saved
        monkeypatch.setattr(subprocess, "Popen", refuse)
        psutil.Process(pid).kill()
        loop.train_until(lambda: swarm.lost, "the loss went unnoticed")
        loop.train_until(lambda: subprocess.Popen is not refuse, "it is not started again")
        at = swarm.steps
        loop.train_until(lambda: not swarm.lost, "it does not come back")
        loop.train_until(lambda: swarm.status().node.step > at, "it does not resume")
        Client(folder / "a" / "control.json").stop()
        loop.train_until(lambda: swarm.lost, "it does not stop")
        assert not swarm.finish(0.1)
        until(lambda: daemons(folder) == [], "it does not end")
        loop.train(3)
    for record, term in zip(caplog.records, ("exited", "back", "stopped"), strict=True):
        assert term in record.message


def test_a_failed_loop_cleans_up_and_resumes(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    trainers, children = spy(monkeypatch, "UserLoopTrainer"), spy(monkeypatch, "DaemonProcess")
    loop = Loop(folder / "a", swarm="t")
    with contextlib.suppress(ZeroDivisionError), loop.attach() as swarm:
        loop.train(7)
        trainers[0].lr_scale = 0.5
        raise ZeroDivisionError
    assert loop.optimizer.param_groups[0]["lr"] == 0.05
    assert daemons(folder) == []
    weights = [parameter.clone() for parameter in loop.net.parameters()]
    assert len({parameter.untyped_storage().data_ptr() for parameter in loop.net.parameters()}) == len(
        weights
    )
    loop.swarm = None
    loop.train(5)  # it can continue alone
    with pytest.raises(P2PTrainError, match=r"steps 0, not 9"):
        Loop(folder / "a", swarm="t", steps=9).attach()
    again = Loop(folder / "a", swarm="t", strategy="gossip")
    swarm = again.attach()
    assert (swarm.steps, swarm.samples, swarm.lr_scale) == (7, 224, 0.5)
    assert all(map(torch.equal, again.net.parameters(), weights, strict=True))
    assert again.optimizer.state_dict()["state"][0]["momentum_buffer"] is not None
    children[-1].close_pipe()  # as the OS does when the script is killed
    until(lambda: daemons(folder) == [], "the daemon outlives its script")
    swarm.close()


def test_data_loader_processes_do_not_delay_closing(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    rows = DataLoader(range(4), num_workers=1, persistent_workers=True)  # type: ignore[arg-type]
    with Loop(folder / "a", swarm="t").attach():
        # Unless it forks, the loader starts Python's resource tracker, which must outlive this test.
        monkeypatch.delenv(MARK)
        assert len(list(rows)) == 4
    assert daemons(folder) == []
    assert "did not answer" not in (folder / "a" / "daemon.log").read_text()


# -- refusals ----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, "no swarm"),
        ({"swarm": "t", "held_out": None}, "validation loss"),
        ({"swarm": "t", "evaluate": lambda net: 1.0}, "validation loss"),
        ({"swarm": "t", "held_out": (3, 4)}, "`held_out` cannot be indexed"),
    ],
)
def test_missing_arguments_fail_immediately(folder: Path, options: dict[str, Any], expected: str) -> None:
    with pytest.raises(ConfigError, match=expected):
        Loop(folder / "a", **options).attach()


def test_an_unusable_home_is_reported(folder: Path) -> None:
    (folder / "daemon.lock").mkdir()
    request = AttachRequest(swarm="t", invite="", home=str(folder), task_config={}, founding={})
    with pytest.raises(P2PTrainError, match="its home"):
        DaemonProcess(request)


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"strategy": "gosip"}, "did you mean `gossip`"),
        ({"colour": "blue"}, "colour"),
        (
            {"strategy": "federated", "strategy_config": {"mode": "vertical"}, "parts": 2},
            "peers hold different columns",
        ),
    ],
)
def test_a_rejected_swarm_leaves_the_model_unchanged(
    folder: Path, options: dict[str, Any], expected: str
) -> None:
    loop = Loop(folder / "a", swarm="t", **options)
    before = [parameter.clone() for parameter in loop.net.parameters()]
    with pytest.raises(P2PTrainError, match=expected):
        loop.attach()
    assert all(map(torch.equal, loop.net.parameters(), before, strict=True))
    assert daemons(folder) == []


def test_a_model_that_cannot_be_reinitialised_leaves_no_swarm_behind(folder: Path) -> None:
    net = small()
    net.register_parameter("scale", nn.Parameter(torch.ones(())))
    with pytest.raises(P2PTrainError, match=r"`scale`\n.*`start=\"mine\"`"):
        Loop(folder / "a", swarm="t", net=net, start="seed").attach()
    Loop(folder / "a", swarm="t", net=net, start="mine").attach().close()


def test_a_shared_home_or_a_different_model_is_refused(folder: Path) -> None:
    with Loop(folder / "a", swarm="t").attach() as swarm:
        with pytest.raises(P2PTrainError, match=r"already running.*\n.*another `home`"):
            Loop(folder / "a", swarm="t").attach()
        invite = swarm.invite()
        other = Loop(folder / "b", invite=invite, net=small(width=25))
        with pytest.raises(ManifestError, match=r"`1.weight` \[25, 64\].*\[24, 64\]"):
            other.attach()
        assert len(daemons(folder)) == 1
        outcome = command("--home", folder / "c", "join", invite, "--yes")
        assert outcome.code == 2
        assert "p2ptrain.attach(net, invite=" in outcome.err
    assert "p2ptrain.attach" in command("--home", folder / "a", "start").err


def test_a_custom_strategy_runs_only_if_the_loop_names_it(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.syspath_prepend(str(EXAMPLES))
    own = "own_strategy:Strategy"
    with Loop(folder / "a", swarm="t", strategy=own).attach():
        invite = command("--home", folder / "a", "invite", "--json").json["invite"]
        with pytest.raises(P2PTrainError, match=rf'`strategy="{own}"`'):
            Loop(folder / "b", invite=invite).attach()
        Loop(folder / "b", invite=invite, strategy=own).attach().close()


def test_a_loop_may_take_part_in_the_swarm_of_a_task(folder: Path) -> None:
    made = command(
        "--home", folder / "a", "swarm", "create", "--task", "digits", "--set", "width=24", "--name", "t"
    )
    assert made.code == 0, made.err
    net = digits.task.model(digits.task.configure({"width": 24}))
    with Loop(folder / "a", swarm="t", net=net).attach() as swarm:
        swarm.step(32)
    with pytest.raises(ManifestError, match=r"`1.weight`"):
        Loop(folder / "a", swarm="t", net=small(23)).attach()
