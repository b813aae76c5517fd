"""These tests run only through `python -m tests.hollow`, which plugs the card in."""

import sys

import pytest
import torch

from lab.hollow import card
from p2ptrain.trainer import activity
from p2ptrain.trainer.device import release_gpu_memory

collect_ignore_glob = [] if card.IS_PLUGGED_IN else ["test_*.py"]


@pytest.fixture(autouse=True)
def empty_card():
    sys.last_value = sys.last_traceback = None  # pytest keeps the last failure, and with it its model
    card.counter("taken").value = 0
    activity.slowed.clear()
    release_gpu_memory()
    assert torch.cuda.memory_allocated() < 10**8, "an earlier test still holds a model"
    torch.cuda.reset_peak_memory_stats()
