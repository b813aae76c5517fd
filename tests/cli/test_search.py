"""Four real daemons search together: `top` shows the race, and all export the winner's model."""

import asyncio
import re

import pytest

from p2ptrain.control.api import Frame
from p2ptrain.net.trust.certificates import wall_clock
from tests.tui.showing import opened, seen

pytestmark = [pytest.mark.usefixtures("forked_trainers"), pytest.mark.thorough]


def screen(home):
    async def show():
        async with opened([Frame(wall_clock().timestamp(), home.now())], (120, 36)) as pilot:
            return seen(pilot)

    return asyncio.run(show())


def has_moved(status, move):
    """A member that leads is shown as such, whatever it did before."""
    ranked = sorted((peer for peer in status.node.peers if peer.loss is not None), key=lambda peer: peer.loss)
    return len(ranked) == 3 and any(peer.last_move.startswith(move) for peer in ranked[1:])


@pytest.mark.parametrize(("strategy", "move"), [("restart", "restarted"), ("polytope", "moved")])
def test_top_shows_the_race_and_the_target_gives_all_the_winners_model(homes, tmp_path, strategy, move):
    founder, *others = everybody = [homes(name) for name in "abcd"]
    settings = "--strategy", strategy, "--strategy-set", "lr_spread=2", "--steps", "1000000"
    founder.found(*settings, task="digits")
    founder.start()
    for home in others:
        assert home.join(founder.invite()).code == 0
        home.start()

    def shows_the_race(status):
        if not has_moved(status, move):
            return False
        shown = screen(founder)
        return re.search(rf"{move} at step \d+", shown) and len(re.findall(r"loss [\d.]+ +leads", shown)) == 1

    status = founder.until(shows_the_race, "`top` does not show who leads and who moves")

    target = 1.5 * status.node.best_loss  # several members are below it at once
    assert founder.call("swarm", "set", f"target_loss={target}").code == 0
    exported = set()
    for at, home in enumerate(everybody):
        done = home.until(lambda status: status.node.test_loss is not None, "it does not stop")
        assert done.node.reason.startswith("target reached")
        assert home.call("export", "-o", tmp_path / f"{at}.safetensors").code == 0
        exported.add(weights_of(tmp_path / f"{at}.safetensors"))
    assert len(exported) == 1
    assert len({home.now().node.reason for home in everybody}) == 1, "all name the same winner"


def weights_of(path):
    from safetensors.numpy import load_file

    return b"".join(values.tobytes() for _, values in sorted(load_file(path).items()))
