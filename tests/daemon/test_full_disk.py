"""A full disk deletes nothing of which this computer may have the only copy."""

import os
from pathlib import Path
from types import SimpleNamespace

import pytest

from lab.daemon.helpers import Home
from p2ptrain.daemon.training.shards import ShardService
from p2ptrain.data.storage.cache import ShardCache
from p2ptrain.home.swarms import SwarmFolder
from p2ptrain.protocol.messages import Contact
from p2ptrain.trainer.swarm_files import reference_of
from p2ptrain.trainer.weights import checkpoint
from tests.helpers import peer

COUNT = 40


@pytest.mark.parametrize(
    ("is_mirror", "has_server", "text_left"),
    [(True, False, COUNT), (True, True, COUNT), (False, False, COUNT), (False, True, 0)],
)
def test_the_founders_text_goes_only_while_a_server_has_it(
    home: Home, is_mirror: bool, has_server: bool, text_left: int
) -> None:
    home.found(task="digits")
    cache = ShardCache(home.folder.files)
    own = cache.store.put([b"cut by this founder"])
    text = {reference_of([content]): content for content in (b"text %03d" % at for at in range(COUNT))}
    from_hub = {f"hub:0:{at}": b"hub %04d" % at for at in range(COUNT)}
    for reference, content in (text | from_hub).items():
        cache.add(reference, content)
    for reference in from_hub:  # so they were used last, whatever the file system's clock resolves
        os.utime(home.folder.files / "fetched" / reference.replace(":", "-"), (2**31 - 1, 2**31 - 1))

    contacts = SimpleNamespace(of=lambda _: Contact(b"", (), trains=not has_server))
    driver = SimpleNamespace(transport=SimpleNamespace(connected=[peer(1)]))
    ShardService(home.folder, SimpleNamespace(contacts=contacts), driver, lambda: is_mirror).make_room()

    assert sum(cache.blob_of(one) is not None for one in text) == text_left
    assert sum(cache.blob_of(one) is not None for one in from_hub) == (COUNT // 2 if text_left else COUNT)
    assert cache.blob_of(own)


def test_older_checkpoints_stay_while_there_is_no_current_one(tmp_path: Path) -> None:
    folder = SwarmFolder(tmp_path)
    folder.prepare()
    for name in (checkpoint.PREVIOUS, checkpoint.REFUSED):
        (folder.checkpoint / name).touch()
    assert folder.thin(inactive=True) == 0
