"""A run for crowds and for many seeds: ticks and gossip are rarer, and the invariants are not checked."""

from unittest.mock import patch

from msgspec.structs import replace

from lab.days import run
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.strategies.diloco.history import engine

TICK_S = 6.0


class QuickRun(run.Run):
    def __init__(self, settings: run.Settings) -> None:
        with patch.object(run, "InvariantChecker"):
            super().__init__(settings)
        self.world.run = patch.object(engine, "TICK_S", TICK_S)(self.world.run)

    def make_manifest(self) -> Manifest:
        return replace(super().make_manifest(), spread_config={"period_s": 60.0})
