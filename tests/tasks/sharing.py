"""Shares a founder's files, in small shards."""

import pytest

from p2ptrain.data.shards import dealing as shared_data
from p2ptrain.trainer.data import folders


@pytest.fixture(autouse=True)
def small_shards(monkeypatch):
    monkeypatch.setattr(shared_data, "SHARD_BYTES_MIN", 500)


def share(module, path, **given):
    """Return the settings of a founder, after which its files are out of reach."""
    folders.set_user_data(str(path))
    settings = module.task.completed({"data": "shared", **given})
    folders.set_user_data("")
    return settings
