"""Follows a simulated run of `federated`: shows its rounds, and saves enough to go on after an interruption.

A run goes on as a swarm does under a new coordinator: from the global weights, without the outer momentum.
"""

import time
from typing import Any

import click

from benchmarks.methods.swarms import Client
from benchmarks.methods.unfinished import Unfinished
from p2ptrain.protocol.effects import Note, Send
from p2ptrain.sim.host import Host
from p2ptrain.sim.world import World
from p2ptrain.strategies.federated.protocol import Task

SAVE_S = 30.0


class Rounds:
    """Observes a world that has not yet begun, after putting it where `unfinished` was saved.

    done: the fields of each round's event.
    refused: the updates and global weights that a check has rejected.
    """

    def __init__(self, world: World, unfinished: Unfinished) -> None:
        self._hosts, self._unfinished = list(world.hosts.values()), unfinished
        self.done: list[dict[str, Any]] = []
        self.refused = 0
        self._saved_at = time.monotonic()
        if saved := unfinished.load():
            self._resume(saved)
        world.observers.append(self._observe)

    def _resume(self, saved: dict[str, Any]) -> None:
        self.done, self.refused = saved["rounds"], saved["refused"]
        for host, (step, sent_bytes) in zip(self._hosts, saved["hosts"], strict=True):
            assert isinstance(host.learner, Client)
            host.learner.resume(saved["weights"], step)
            host.bytes_sent = sent_bytes
        click.echo(f"  going on after round {len(self.done)}", err=True)

    def _observe(self, host: Host, _: float) -> None:
        for note in (one for one in host.effects if isinstance(one, Note)):
            self.refused += note.event == "refused"
            if note.event == "round":
                self.done.append(dict(note.fields))
                if time.monotonic() - self._saved_at >= SAVE_S:
                    self._save(host)

    def _save(self, coordinator: Host) -> None:
        """Save the weights that the coordinator is just announcing."""
        messages = (one.message for one in coordinator.effects if isinstance(one, Send))
        task = next((one for one in messages if isinstance(one, Task) and not one.last), None)
        if task is None:
            return
        assert isinstance(coordinator.learner, Client)
        saved = {
            "rounds": self.done,
            "refused": self.refused,
            "weights": coordinator.learner.values(task.blob),
            "hosts": [(host.learner.step, host.bytes_sent) for host in self._hosts],
        }
        self._unfinished.save(saved)
        self._saved_at, last = time.monotonic(), self.done[-1]
        steps = coordinator.setup.manifest.steps
        share = f", {coordinator.learner.step / steps:.0%} done" if steps else ""
        scores = f"local loss {last['train_loss']:.3f}, validation accuracy {last['accuracy']:.1%}"
        click.echo(f"  round {len(self.done)}{share}: {scores}, {self.refused} refused", err=True)
