"""Measures what cheating adds to credit, and how well honest credit matches the work done.

    python -m benchmarks.simulated.credit cheats|strategies|speeds|idle|churn [--seeds 3]
        [--minutes 60] [--peers 6 16]

A swarm trains once, and its inputs and effects are replayed to the product's `CreditCollector`s for each
cheat. Member 0 cheats, and members 1 and 2 are its friends. A gain compares its row at a bootstrap with the
row that it gets honestly from the same seed. A new week starts half-way.
"""

import argparse
import math
from collections.abc import Callable, Iterable
from typing import Any

from msgspec.structs import replace

from benchmarks.store import store
from lab.sim.credit import (
    ALONE,
    CHEATER,
    STRATEGIES,
    TOGETHER,
    Replay,
    errors,
    gains,
    mixed_speeds,
    speed,
    train,
)
from p2ptrain.protocol import inputs
from p2ptrain.protocol.effects import Effect, Publish, Send, Sign, Train
from p2ptrain.sim.host import Host
from p2ptrain.sim.scenario import gc_disabled
from p2ptrain.sim.world import World


def pause(from_s: float) -> Callable[[World], None]:
    return lambda world: world.after(from_s, world.hosts[CHEATER].feed, inputs.Paused("the user is back"))


def exchange_often(world: World) -> None:
    host = world.hosts[CHEATER]
    host.setup = replace(host.setup, settings=replace(host.setup.settings, exchange_steps=2))


def inflate_messages(world: World) -> None:
    def wrap(kind: type, field: str) -> None:
        usual = world.handlers[kind]

        def handle(host: Host, effect: Any) -> None:
            message = getattr(effect, field)
            for name in ("step", "samples", "steps", "age") if host.peer == CHEATER else ():
                if hasattr(message, name):
                    message = replace(message, **{name: min(10 * getattr(message, name), 10**6)})
            usual(host, replace(effect, **{field: message}))

        world.handlers[kind] = handle

    wrap(Send, "message")
    wrap(Sign, "statement")


def idle(sends: str, from_s: float) -> Callable[[World], None]:
    """Pretend to train, and send weights that are `unchanged`, `echoed` or only `averaged`."""

    def change(world: World) -> None:
        learner: Any = world.hosts[CHEATER].learner
        perform, accept, blobs, steps = learner.perform, learner.accept, [], [0]

        def pretend(effect: Effect) -> inputs.Input | None:
            steps[0] += effect.steps if isinstance(effect, Train) else 0
            if world.now < from_s:
                return perform(effect)
            if isinstance(effect, Train):
                return inputs.Trained(steps[0], 32 * steps[0], learner.score()[0], 0.0)
            if isinstance(effect, Publish) and blobs and sends != "averaged":
                effect = replace(effect, ref=blobs[0 if sends == "unchanged" else -1])
            return perform(effect)

        learner.perform, learner.accept = pretend, lambda blob, by: blobs.append(blob) or accept(blob, by)

    return change


FORGERIES = (*TOGETHER, "self-signed", "friends back-date", "old receipts", "linking friends")
BEHAVIOURS = {"inflated messages": inflate_messages, "exchanging often": exchange_often}


def measure(what: str, peers: int, seed: int, minutes: float) -> Iterable[tuple[str, list[float]]]:
    if what == "cheats":
        run = train("gossip", peers, seed, minutes)
        honest = Replay(run).row()
        for cheat in FORGERIES:
            yield cheat, gains(honest, Replay(run, cheat).row())
        yield "three friends", gains(honest, Replay(run, "three friends").row())
        for name, change in BEHAVIOURS.items():
            run = train("gossip", peers, seed, minutes, change)
            yield name, gains(honest, Replay(run, *ALONE).row())
        return
    if what == "idle":  # the member stops training half-way, but stays online
        run = train("gossip", peers, seed, minutes, pause(30 * minutes))
        honest = Replay(run).row()
        yield "paused: gain alone", gains(honest, Replay(run, *ALONE).row())
        yield "paused: gain with friends", gains(honest, Replay(run, *TOGETHER).row())
        for sends in ("unchanged", "echoed", "averaged"):
            run = train("gossip", peers, seed, minutes, idle(sends, 30 * minutes))
            yield f"sending {sends} weights", gains(honest, Replay(run).row())
        return
    speeds = {f"speed {factor}": speed(factor) for factor in (0.25, 0.9, 4)} | {"mixed": mixed_speeds}
    for name in {"strategies": STRATEGIES, "speeds": speeds, "churn": ["gossip"]}[what]:
        strategy, changes = ("gossip", [speeds[name]]) if what == "speeds" else (name, [])
        run = train(strategy, peers, seed, minutes, *changes, churn=0.3 * (what == "churn"))
        replay = Replay(run)
        for training, online, served in errors(run, replay).values():
            yield f"{name}: honest error", [training, online, math.nan, served]
        yield f"{name}: gain alone", gains(replay.row(), Replay(run, *ALONE).row())
        yield f"{name}: gain with friends", gains(replay.row(), Replay(run, *TOGETHER).row())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("what", choices=("cheats", "strategies", "speeds", "idle", "churn"))
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--minutes", type=int, default=60)
    parser.add_argument("--peers", type=int, nargs="+", default=[6, 16])
    options = parser.parse_args()
    for peers in options.peers:
        found: dict[str, list[list[float]]] = {}
        for seed in range(options.seeds):
            with gc_disabled():
                for name, values in measure(options.what, peers, seed, options.minutes):
                    found.setdefault(name, []).append(values)
        kinds = "training", "online", "training in a week", "bytes served"
        for name, rows in found.items():
            spans = {kind: (min(one), max(one)) for kind, *one in zip(kinds, *rows, strict=False)}
            store({"peers": peers, "case": name, "least_and_most": spans})


if __name__ == "__main__":
    main()
