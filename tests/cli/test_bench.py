"""`bench`: each benchmark measures what it claims to."""

from pathlib import Path

import pytest
import torch

from benchmarks.overheads import transfer
from benchmarks.overheads.plain_loop import LoopProfile, LoopTurn, PlainLoop
from benchmarks.overheads.training import MODELS, TASK, DaemonTurn, Workload, read_turns, summarise
from p2ptrain.bench.local_swarm import LocalDaemon
from p2ptrain.cli.common.options import parse_settings
from p2ptrain.home.journal import Header, Journal, events
from p2ptrain.home.swarms import Swarms
from p2ptrain.protocol import inputs
from p2ptrain.protocol.errors import P2PTrainError
from p2ptrain.protocol.messages import Contact
from p2ptrain.trainer.process.messages import Setup
from tests.daemon.helpers import Home, p2ptrain

Events = list[tuple[float, inputs.Input]]

EVENTS: Events = [
    (1.0, inputs.TrainerReady(0, 0, 8, 64)),
    (2.0, inputs.Trained(50, 500, 0.1, 0.9)),
    (3.0, inputs.Paused("a loop")),
    (3.1, inputs.Trained(60, 600, 0.1, 0.4)),
    (10.0, inputs.Resumed()),
    (12.0, inputs.Trained(110, 1100, 0.1, 1.5)),
    (12.1, inputs.Evaluated("own", (0.1,), (0.1,), (0.5,), (0.0,), 100, 0.25)),
    (15.0, inputs.Paused("a loop")),
    (15.5, inputs.Trained(130, 1300, 0.1, 2.0)),
    (15.6, inputs.Evaluated("own", (0.1,), (0.1,), (0.5,), (0.0,), 100, 9.0)),
    (20.0, inputs.Resumed()),
    (24.0, inputs.Paused("a loop")),
    (24.1, inputs.Trained(140, 1400, 0.1, 4.0)),
]


def member(home: Home, recorded: Events) -> LocalDaemon:
    """Return a daemon whose journal holds these events."""
    home.found(task="digits")
    folder = Swarms(home.home / "swarms").find(None)
    contact = Contact(b"member", (), "bench", "1")
    header = Header(folder.swarm, folder.membership().member.peer, folder.record().manifest, 1, contact)
    journal = Journal(folder.journal, header)
    for now, event in recorded:
        journal.record(now, event, [])
    journal.close()
    assert [now for now, _ in events(folder.journal)] == [now for now, _ in recorded]
    return home


def test_a_turn_lasts_from_resume_to_the_last_reply(home: Home) -> None:
    first, second = read_turns(member(home, EVENTS))
    assert (first.samples, first.steps, first.seconds) == (700, 70, 5.5)
    assert (first.training, first.measuring) == (3.5, 0.25)
    assert (second.samples, second.steps, second.seconds) == (100, 10, pytest.approx(4.1))


def test_a_lost_trainer_fails_the_benchmark(home: Home) -> None:
    with pytest.raises(P2PTrainError, match="out of memory"):
        read_turns(member(home, [*EVENTS, (25.0, inputs.TrainerLost("out of memory", 1.0))]))


def test_the_ratio_is_the_median_of_turns_and_both_members_count() -> None:
    window = DaemonTurn(0.0, samples=90, steps=9, seconds=1.0, training=0.9, measuring=0.05)
    slow = DaemonTurn(0.0, samples=50, steps=5, seconds=1.0, training=0.5, measuring=0.4)
    loops = [LoopTurn(100, 1.0, 1.0), LoopTurn(50, 0.5, 0.5)]
    built = LoopProfile("cpu", "NCHW", 8, 10.0, 1000.0, 0.1)
    workload = Workload(
        name="any", settings=(), steps=10, device="cpu", precision="f32", seconds=1.0, rounds=3
    )
    turns = [(window, window), (slow, window), (window, window)]
    speed = summarise(workload, 1, [built, built], [loops] * 3, turns, [(0.1, 1.9)] * 3, [4, 10, 11])
    assert (speed.samples_per_s, speed.plain_samples_per_s) == (180.0, 200.0)
    assert speed.over_plain_loop == pytest.approx(0.9)
    assert speed.ratios == pytest.approx([0.9, 0.7, 0.9])
    assert speed.cpu_over_plain_loop == pytest.approx((500 / 6) / (450 / 4.5))
    assert (speed.peak_flops, speed.utilisation) == (2000.0, 0.9)
    assert speed.rounds_trained == pytest.approx(5.0)
    assert speed.daemon_cpu == pytest.approx(0.05)
    with pytest.raises(P2PTrainError, match="every turn"):
        summarise(workload, 1, [built, built], [loops] * 2, turns, [(0.1, 1.9)] * 3, [4, 10, 11])


def test_the_plain_loop_trains_on_full_batches_of_its_part() -> None:
    settings = (*MODELS["cnn"], "batch_size=8", "examples=40")
    config = parse_settings(settings)
    job = Setup(task=TASK, task_config=config, device="cpu", threads=1, slot=1, parts=2)
    loop, batches = PlainLoop(job), []
    loop.net.register_forward_pre_hook(lambda _, args: batches.append(args[0]))
    before = [parameter.clone() for parameter in loop.net.parameters()]
    assert loop.choose_layout()[1] in ("NCHW", "NHWC")
    assert loop.run(0.0).samples == 8
    assert all((a != b).any() for a, b in zip(before, loop.net.parameters(), strict=True))
    assert {len(batch) for batch in batches} == {8}
    assert 16 <= len(torch.cat(batches).unique(dim=0)) <= 20
    assert loop.flops() > 1e6


def test_bench_together_times_runs_that_reach_the_target(tmp_path):
    words = ["--peers", "1,2", "--steps", 10, "--seeds", 1, "--target-loss", 1.5]
    words += ["--set", "lr=0.4", "--synchronous", "--json", "-"]
    figures = p2ptrain("bench", "together", "digits", *words, "--plot", tmp_path / "a.svg").json
    one, two = figures["rows"]
    assert len(figures["rates"]) >= 3
    assert two["runs"][0]["loss"] <= 1.5
    assert two["speedup"] == pytest.approx(one["seconds"] / two["seconds"])
    assert two["synchronous"] > 0
    assert "<svg" in (tmp_path / "a.svg").read_text(encoding="utf-8")


def test_bench_together_counts_images_where_there_is_nothing_to_learn():
    words = ["--set", "model=cnn2", "--set", "size=16", "--step-time", "1s", "--peers", "1,4", "--json", "-"]
    rates = p2ptrain("bench", "together", "imagenet_synthetic", *words).json["images_per_s"]
    assert rates["ideal"] == [32, 128]
    assert rates["server, synchronous"][1] < rates["server, asynchronous"][1] <= 128
    assert rates["ring"][0] == 32
    assert rates["ring"][1] < 128


@pytest.mark.parametrize("peers", ["", "0", "two", "1,100000"])
def test_bench_together_rejects_invalid_swarm_sizes(peers):
    assert "from 1 to 256" in p2ptrain("bench", "together", "digits", "--peers", peers).err


def test_every_transfer_method_moves_the_whole_blob(tmp_path: Path) -> None:
    figures = transfer.measure(tmp_path / "parties", 3_000_000, rounds=1)
    assert (figures.rounds, figures.size_bytes) == (1, 3_000_000)
    rates = figures.get_mb_s, figures.fetch_mb_s, figures.relay_mb_s, figures.blocking_tls_mb_s
    assert min(*rates, figures.cpu_s_per_gb) > 0
    assert figures.relay_splice_over_blocking_tls == figures.relay_mb_s / figures.blocking_tls_mb_s
    assert list((tmp_path / "parties" / "reader").iterdir()) == [tmp_path / "parties/reader/identity.pem"]
