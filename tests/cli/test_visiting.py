"""A visitor fetches a finished model from the server with one command, while the founder is away."""

import pytest
from safetensors.numpy import load_file

from lab.daemon.helpers import until
from p2ptrain.node.strategies import known
from tests.page.swarms import published, run

pytestmark = pytest.mark.usefixtures("forked_trainers")

STRATEGIES = [pytest.param(one, marks=[] if one == "diloco" else [pytest.mark.thorough]) for one in known()]


@pytest.mark.parametrize("strategy", STRATEGIES)
def test_it_gets_the_founders_bits(strategy, homes, server, tmp_path):
    """The model has batch norm, whose statistics a snapshot of `diloco` lacks."""
    founder, visitor = homes("founder"), homes("visitor")
    founder.found(f"--strategy={strategy}", "--steps=40", "--set=model=resnet20", task="digits")
    link = published(founder, server)
    refused = visitor.call("export", link, "-o", tmp_path / "early.safetensors")
    assert (refused.code != 0, "no member has sent the swarm's model" in refused.err) == (True, True)
    run(founder, "resume")
    founder.until(lambda it: it.node.test_loss is not None, "it does not end", 240)
    assert founder.terminate() == 0
    for home, words in ((founder, []), (visitor, [link])):
        run(home, "export", *words, "-o", tmp_path / f"{home.home.name}.safetensors")
    ours, theirs = (load_file(tmp_path / f"{one}.safetensors") for one in ("founder", "visitor"))
    assert any("running_mean" in name for name in ours)
    differing = [name for name in ours if not (ours[name] == theirs[name]).all()]
    assert [name for name in differing if "num_batches_tracked" not in name] == []  # each counts its own
    run(visitor, "try")


def test_credit_has_the_servers_figures_or_says_how_old_its_own_are(homes, server):
    founder, friend = homes("founder"), homes("friend")
    founder.found(task="digits")
    run(friend, "join", published(founder, server), "--yes", "--no-start")
    friend.start_paused()
    for name in ("first", "second", "third"):  # its daemon would ask by itself only every 15 s or more
        run(friend, "config", "set", "name", name)
        until(lambda: name in run(friend, "credit") and name in run(server, "credit"), "no news")  # noqa: B023
        assert name in run(founder, "credit")
    assert "may be behind" not in run(founder, "credit")
    assert founder.terminate() == 0
    assert "not running, so these figures are from" in run(founder, "credit")
