"""Shortens the waits of every daemon that has this folder on its path. See the fixture `short_timers`."""

import sys
from importlib import import_module

TIMERS = (
    ("daemon.contacts", "SAVE_EVERY_S", 0.1),
    ("daemon.history", "BATCH_S", 0.1),
    ("daemon.resources.enforcer", "UNLOAD_AFTER_S", 1.0),
    ("node.node", "CHECKPOINT_MIN_S", 2.0),
    ("swarm.neighbours", "MAINTAIN_EVERY_S", 1.0),
    ("swarm.neighbours", "BACKOFF_MAX_S", 2.0),
)

if "start" in sys.orig_argv:
    for path, name, seconds in TIMERS:
        module = import_module(f"p2ptrain.{path}")
        if not hasattr(module, name):
            sys.exit(f"{path} has no {name}")
        setattr(module, name, seconds)
