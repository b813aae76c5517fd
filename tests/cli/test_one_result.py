"""With real daemons: members that meet export one model, and no export has the score of other weights."""

import json
import sys
from contextlib import ExitStack, contextmanager, suppress

import psutil
import pytest
from safetensors.numpy import load_file

from lab.daemon.helpers import until
from p2ptrain.display.formatting import number
from p2ptrain.home import result
from p2ptrain.home.result import outcome_of
from tests.page.swarms import published, run, text

pytestmark = pytest.mark.usefixtures("forked_trainers", "short_timers", "slow_steps")

STEPS = 300


def bits_of(file):
    return {name: one.tobytes() for name, one in load_file(file).items()}


def exported(home, file, *words):
    """Return the bits of an export, and the loss on its card."""
    run(home, "export", *words, "-o", file)
    return bits_of(file), json.loads(file.with_suffix(".json").read_bytes())["loss"]


def ended(home, after=None):
    """Wait for a tested result, other than the one with the loss `after`, and return its loss."""
    return home.until(
        lambda it: it.node.test_loss not in (None, after), "it does not end", 240
    ).node.test_loss


@contextmanager
def asleep(home):
    processes = home.processes
    for one in processes:
        one.suspend()
    try:
        yield
    finally:
        for one in processes:
            with suppress(psutil.Error):
                one.resume()


def pair(homes, steps, *options):
    founder, friend = homes("founder"), homes("friend")
    founder.found(f"--steps={steps}", *options)
    founder.start_paused()
    assert friend.join(founder.invite()).code == 0
    friend.start()
    run(founder, "resume")
    return founder, friend


@pytest.mark.skipif(sys.platform == "win32", reason="Wine cannot suspend a process")
@pytest.mark.parametrize(
    "options",
    [
        ("--strategy=diloco", "--strategy-set=fragments=4"),
        pytest.param(("--strategy=gossip",), marks=pytest.mark.thorough),
    ],
    ids=["diloco", "gossip"],
)
def test_a_founder_that_sleeps_near_the_end_exports_the_same_weights_as_its_friend(
    options, homes, tmp_path, shorten
):
    """The friend sleeps in turn, so that each is sure to settle without the other."""
    shorten("node.ending.participants.AGREEING_S", 3.0)
    founder, friend = pair(homes, STEPS, *options)
    founder.until(lambda it: it.node.step > 0.8 * STEPS, "it does not train")
    with ExitStack() as friends_night:
        with asleep(founder):
            ended(friend)
            friends_night.enter_context(asleep(friend))
        ended(founder)
        assert len({result.read(one.folder).result.tested_weights for one in (founder, friend)}) == 2

    def have_one_score():
        nodes = [one.now().node for one in (founder, friend)]
        return nodes[0].test_loss is not None and len({(one.state, one.test_loss) for one in nodes}) == 1

    until(have_one_score, "they keep two results", 120)
    for home in (founder, friend):
        home.until(lambda it: "other weights" not in str(it.warnings), "it still warns")
    assert result.read(founder.folder).result.tested == result.read(friend.folder).result.tested
    ours, theirs = (exported(one, tmp_path / f"{one.home.name}.safetensors") for one in (founder, friend))
    assert ours == theirs
    assert ours[1] == founder.now().node.test_loss


def test_a_stopped_member_that_had_finished_exports_the_result_of_the_longer_run(homes, tmp_path):
    founder, friend = pair(homes, 40)
    first = ended(founder)
    ended(friend)
    assert friend.terminate() == 0
    run(founder, "swarm", "set", "steps=160")
    ended(founder, after=first)
    ours, theirs = (exported(one, tmp_path / f"{one.home.name}.safetensors") for one in (founder, friend))
    assert (theirs[0], theirs[1]) == (ours[0], pytest.approx(ours[1]))
    assert theirs[1] != pytest.approx(first)


def test_a_visitor_gets_the_weights_and_the_score_of_a_lengthened_run(homes, server, tmp_path):
    """With a goal in tokens, the model is the server's snapshot, which no file of the founder names."""
    founder, visitor, other = homes("founder"), homes("visitor"), homes("other")
    run(founder, "swarm", "create", "--name=longer", "--strategy=diloco", *text(tmp_path), "--tokens=2560")
    link = published(founder, server)

    def kept(loss):
        until(lambda: (it := outcome_of(server.folder)) and it.is_kept and it.score.loss == loss, "not kept")
        return exported(founder, tmp_path / "founder.safetensors")

    run(founder, "resume")
    old = kept(first := ended(founder))
    for home in (visitor, other):
        assert exported(home, tmp_path / f"{home.home.name}.safetensors", link) == old

    run(founder, "swarm", "set", "tokens=5120")
    new = kept(second := ended(founder, after=first))
    assert founder.terminate() == 0
    assert new[0] != old[0]
    assert exported(visitor, tmp_path / "visitor.safetensors", link) == new
    run(visitor, "export", "--as=state_dict", "-o", tmp_path / "new")
    assert f"loss {number(second)}" in (tmp_path / "new" / "README.md").read_text("utf-8")

    # `join` tells of the new score, and then nobody is there to send the new weights.
    run(other, "join", link, "--yes")
    assert outcome_of(other.folder).score.loss == second
    run(server, "stop")
    said = run(other, "export", "--as=state_dict", "-o", tmp_path / "old")
    assert "no member has answered" in said
    assert bits_of(tmp_path / "old" / "model.safetensors") == old[0]
    assert number(second) not in said + (tmp_path / "old" / "README.md").read_text("utf-8")
