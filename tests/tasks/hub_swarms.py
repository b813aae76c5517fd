"""Founds swarms on a stand-in hub's data, with small shards."""

import pytest

from p2ptrain.data.records import hub_text
from p2ptrain.data.shards import hub_survey
from p2ptrain.tasks import text
from p2ptrain.trainer.data import folders


@pytest.fixture(autouse=True)
def small_shards(monkeypatch):
    monkeypatch.setattr(hub_survey, "HUB_SHARD_BYTES", 6000)
    monkeypatch.setattr(hub_survey, "OPENING_BYTES", 12_000)
    monkeypatch.setattr(hub_text, "TAIL_BYTES", 64)


def found(address, module=text, **given):
    folders.set_user_data(address)
    return module.task.configure(given)
