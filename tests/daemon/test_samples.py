"""A sample holds nothing up."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from lab.daemon.helpers import until

pytestmark = pytest.mark.usefixtures("forked_trainers")


def test_stop_saves_without_waiting_for_a_sample(home, tmp_path):
    home.found(task="paced:talkative")
    home.trains()
    home.until(lambda status: status.node.step > 3, "it does not train")
    begun = tmp_path / "begun"
    with ThreadPoolExecutor() as pool:
        reply = pool.submit(home.client.sample, str(begun))
        until(begun.exists, "the sample does not begin")
        assert home.terminate() == 0
        assert "stopping" in str(reply.exception() or reply.result())
    assert any(home.folder.checkpoint.glob("checkpoint*.safetensors"))
