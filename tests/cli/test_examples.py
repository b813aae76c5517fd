"""Runs every example in the help texts, shortened where necessary."""

import glob
import shlex
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from PIL import Image

from lab.daemon.helpers import Home, Outcome, p2ptrain
from tests.cli.command_tree import ALL, examples
from tests.daemon.conftest import MakeHome
from tests.systems import shell_words

SHORTER = {
    "swarm compare --by dice --tensorboard runs": "swarm compare --by loss --tensorboard runs",
    "start --for 8h --upload 2MB/s": "start --for 1s --upload 2MB/s",
    "simulate toy --peers 1000 --strategy restart --loss 20% --for 60s": "simulate toy --peers 20 "
    "--strategy restart --loss 20% --for 5s",
    "task run fashion --for 30s": "task run digits --for 0.1s",
    "task run digits --set optimizer=adam --steps 2000 --save digits.safetensors": "task run digits "
    "--set optimizer=adam --steps 50 --save digits.safetensors",
    "try --task fashion --weights model.safetensors shoe.jpg": "try --task digits --weights "
    "model.safetensors shoe.jpg",
}
"""Replacements for examples that are slow or need another model."""

ELSEWHERE = {
    "advise": "test_advise.py: it measures for seconds",
    "bench gpu": "test_gpu_check.py",
    "bench together": "test_bench.py",
    "bench train": "test_bench_text.py",
    "bootstrap": "test_bootstrap.py: needs an inviter",
    "collect": "test_script_promises.py: needs two scripts",
    "credit accept": "test_credit.py: needs a second computer",
    "credit badge": "test_credit.py: needs another member",
    "credit transfer": "test_credit.py",
    "demo": "test_demo.py",
    "doctor": "test_doctor.py",
    "evaluate --task cifar10": "test_results.py: needs a download",
    "export 'https": "test_visiting.py: needs a finished swarm",
    "export --as": "test_ecosystem.py: needs a language model",
    "start --task text": "test_fine_tuning.py, with a table",
    "join": "test_join.py and test_lan.py: needs an inviter",
    "service": "test_service.py: it would change this computer",
    "swarm add": "test_add.py: needs a member with other files",
    "simulate digits": "test_simulate.py",
    "simulate text": "test_like.py",
    "page": "test_page.py: it opens a browser",
    "peers alias": "tests/daemon/test_commands.py: needs another member",
    "peers ban": "tests/daemon/test_commands.py",
    "peers unban": "tests/daemon/test_commands.py",
    "publish --server": "test_server_pairing.py: needs a server",
    "report --demo": "test_report.py: needs a demo result",
    "status --watch --json": "test_watch.py",
    "strategy check": "tests/sim/test_own_strategy.py: it simulates for half a minute",
    "swarm admit": "test_lan.py: needs a join request",
    "swarm finish": "test_group_plan.py: needs a run with a goal in tokens",
    "swarm set days": "tests/page/test_organiser.py: needs a measured pace",
    "swarm next": "test_stages.py: needs a trained language model",
    "evaluate --data": "test_stages.py",
    "swarm restore": "test_snapshots.py: needs a run of `diloco`",
    "swarm snapshots": "test_snapshots.py",
    "swarm owner": "test_succession_commands.py: needs another member",
    "swarm succession --after": "test_succession_commands.py: needs owners",
    "swarm summaries": "test_summaries.py: needs pictures and a pretrained model",
    "swarm vote": "test_succession_commands.py",
    "try new-photos --sort": "test_photos.py: needs pictures",
    "swarms --from": "test_swarms.py: needs a web server",
    "task check fashion": "test_task.py; the example beside it is run",
    "task compare": "test_task_compare.py",
    "top": "tests/tui: needs a terminal",
    "try new.csv": "test_table_files.py: needs a table",
    "update": "test_about.py: it would change this program",
}
"""Prefixes of examples that other tests cover."""

FIRST = ("task new", "swarm create", "swarm set", "start -d")
LAST = ("stop", "replay", "identity restore", "start --for", "swarm reset", "swarm leave")
"""Examples that run before the daemon starts, and from when it stops."""

ENDLESS = ("status --watch", "logs -f")
"""Examples that run until Ctrl+C."""


def shown() -> Iterator[str]:
    """Return all examples except the top-level ones, which have comments on the same line."""
    return (shlex.join(words) for _, command in ALL for words in examples(command))


def position(example: str) -> int:
    """Return the sort key that puts examples in a workable order."""
    order = [*FIRST, "", *LAST]
    return next((at for at, prefix in enumerate(order) if prefix and example.startswith(prefix)), len(FIRST))


@pytest.fixture
def default_home(homes: MakeHome, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Home]:
    """The default home, and a working directory with the files that examples mention."""
    home = homes()
    settings = home.home / "config.toml"
    settings.write_text(settings.read_text().replace("[limits]\n", '[limits]\nduty = "5%"\n'))
    monkeypatch.chdir(tmp_path)
    (tmp_path / "my-net").mkdir()
    monkeypatch.syspath_prepend(tmp_path / "my-net")
    monkeypatch.setenv("P2PTRAIN_HOME", str(home.home))
    monkeypatch.setenv("EDITOR", f"{sys.executable} -c pass")
    Image.new("L", (8, 8)).save("shoe.jpg")
    yield home
    sys.modules.pop("my_net", None)


@pytest.mark.usefixtures("forked_trainers")
def test_examples_work(default_home: Home, monkeypatch: pytest.MonkeyPatch) -> None:
    todo = [one for one in shown() if not one.startswith(tuple(ELSEWHERE))]
    for example in sorted(todo, key=position):
        if example == "start":  # `start --for` is the same with a time limit
            continue
        if example.startswith("export"):
            default_home.until(lambda status: status.node.saved_step > 0, "nothing is saved")
        with monkeypatch.context() as patch:
            if example in ENDLESS:
                patch.setattr(time, "sleep", interrupt)
            outcome = run(SHORTER.get(example, example), default_home)
        assert outcome.code == (3 if example == "stop --now" else 0), f"p2ptrain {example}: {outcome}"
    assert default_home.call("swarm", "list", "--json").json["swarms"] == []


def run(example: str, home: Home) -> Outcome:
    """Run an example with its placeholders filled in."""
    if "k3f7q2xw" in example:
        invites = home.call("invite", "list", "--json").json["invites"]
        example = example.replace("k3f7q2xw", invites[0]["id"] if example.startswith("invite") else "b" * 52)
    words = shell_words(example.replace("~/.local/share/p2ptrain", str(home.home)).replace("73f2eff4*", "*"))
    words = [name for word in words for name in (glob.glob(word) or [word])]  # as a shell does
    if example.startswith("start -d"):  # its parent must end, as in a terminal
        return Outcome(0, home.command(*words), "")
    return p2ptrain(*words, stdin="y\n")


def interrupt(_: float) -> None:
    """Press Ctrl+C."""
    raise KeyboardInterrupt


def test_every_exception_is_still_needed() -> None:
    everything = list(shown())
    assert set(SHORTER) <= set(everything)
    for prefix in (*ELSEWHERE, *FIRST, *LAST):
        assert any(one.startswith(prefix) for one in everything), prefix
