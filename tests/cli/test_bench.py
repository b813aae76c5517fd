"""`bench`: each benchmark measures what it claims to."""

from pathlib import Path

import pytest

from lab.daemon.helpers import p2ptrain
from lab.net import transfer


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
