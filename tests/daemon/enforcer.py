"""Runs the enforcer of resource limits on given readings and a given clock."""

from collections.abc import Callable
from datetime import datetime, timedelta
from math import inf
from pathlib import Path

from p2ptrain.daemon.resources.enforcer import ResourceEnforcer
from p2ptrain.daemon.resources.readings import GpuReading, Readings
from p2ptrain.daemon.resources.sensors.reader import SensorQuery
from p2ptrain.home.config import read_config
from p2ptrain.protocol import inputs
from p2ptrain.protocol.inputs import Input
from p2ptrain.trainer.process import messages

FREE = Readings(screen_idle_s=3600.0, terminal_idle_s=inf, on_battery=False, charge=1.0, metered=False)
CARD = messages.DeviceInfo("cuda:0", "RTX 3060", "GPU-1")
GPU = GpuReading("cuda:0", "RTX 3060", busy=0.9, temperature_c=60.0, other="", other_busy=0.0)
GB = 10**9


class Harness:
    """An enforcer with a fake clock, sensors, trainer and transport."""

    pid = 7
    devices: tuple[messages.DeviceInfo, ...] = ()
    is_unloaded = is_loading = is_done = False
    thinned = 0
    readings = FREE

    def __init__(self, folder: Path, settings: str, time: datetime) -> None:
        self.time, self.at = time, 0.0
        self.file, self.settings = folder / "manners.json", settings
        self.inputs: list[Input] = []
        self.sent: list[messages.Command] = []
        self.moved = (0, 0)
        self.caps: tuple[float, float, bool] = (0.0, 0.0, False)
        self.start()

    def start(self) -> None:
        """Create the enforcer, as a daemon does at each start."""
        config, feed = read_config(self.settings.encode(), "here"), self.inputs.append
        done, thin = lambda: self.is_done, self.make_room
        self.enforcer = ResourceEnforcer(config, self.file, self, feed, self, self, done, thin)  # type: ignore[arg-type]
        self.enforcer.enforce()

    def make_room(self) -> None:
        self.thinned += 1

    def read(self, query: SensorQuery, now: float) -> Readings:
        self.query = query
        return self.readings

    def send(self, command: messages.Command) -> None:
        self.sent.append(command)

    def unload(self) -> None:
        self.is_unloaded = True

    def wake(self) -> None:
        self.is_unloaded = False

    def bound(self, up: float, down: float, *, is_blocked: bool) -> None:
        self.caps = up, down, is_blocked

    def block_uploads(self) -> None:
        self.caps = *self.caps[:2], True

    def wait(self, seconds: float, readings: Readings = FREE) -> None:
        for _ in range(max(1, round(seconds))):
            self.time += timedelta(seconds=1)
            self.at += 1
            self.enforcer.update(readings, self.at)

    @property
    def trains(self) -> bool:
        """Whether the node is currently allowed to train."""
        sent = [one for one in self.inputs if not isinstance(one, inputs.Budgeted)]
        return not sent or isinstance(sent[-1], inputs.Resumed)

    @property
    def reason(self) -> str:
        """Why training is paused or throttled."""
        return self.enforcer.manners.reason

    @property
    def duty(self) -> float:
        """The duty cycle last sent to the trainer."""
        return next(sent.duty for sent in reversed(self.sent) if isinstance(sent, messages.SetLimits))


Build = Callable[..., Harness]
