"""Saves time in the Python processes that tests start. See the fixtures in `daemon/conftest.py`."""

import atexit
import gc
import json
import os
import sys
from importlib import import_module

TIMERS = (
    ("daemon.peers.contacts", "SAVE_EVERY_S", 0.1),
    ("home.history", "BATCH_S", 0.1),
    ("daemon.resources.enforcer", "UNLOAD_AFTER_S", 1.0),
    ("daemon.training.shards", "HUB_RETRY_MAX_S", 5.0),
    ("node.checkpoints", "CHECKPOINT_MIN_S", 2.0),
    ("membership.neighbours", "MAINTAIN_EVERY_S", 1.0),
    ("membership.neighbours", "BACKOFF_MAX_S", 2.0),
)

TORCH_PROGRAMS = {"p2ptrain.trainer.process.worker", "p2ptrain.trainer.process.probe"}


def shorten_timers():
    if "start" in sys.orig_argv and "TEST_SHORT_TIMERS" in os.environ:
        for timer in TIMERS:
            shorten(*timer)
    for program, *timer in json.loads(os.environ.get("TEST_WAITS", "[]")):
        if program in sys.orig_argv:
            shorten(*timer)


def shorten(path, name, seconds):
    module = import_module(f"p2ptrain.{path}")
    if not hasattr(module, name):
        sys.exit(f"{path} has no {name}")
    setattr(module, name, seconds)


def skip_last_collection():
    if "triton" not in sys.modules:  # it would report all its objects as leaks
        gc.freeze()


# Garbage collection takes a third of a short process's time. The one whose memory is measured keeps it.
if "tests.net.hardened" not in sys.orig_argv:
    gc.set_threshold(200_000)
    atexit.register(skip_last_collection)

if TORCH_PROGRAMS & set(sys.orig_argv) and (address := os.environ.get("TEST_FORK_SERVER")):
    import_module("fork_server").launch(address)

shorten_timers()
