"""Measures the credit that members earn under spot checks, with a real learner.

    python -m benchmarks.simulated.checked_credit text --data scale.txt --set data=shared --like 125M
        --upload 20Mbit --latency 25ms --peers 7 --steps 500 --speeds 1,1,1,0.5,1,1,1 --seed 1

It takes the arguments of `bench together`. The last three members cheat, if there are at least seven: they
echo the last mean, send noise, and copy member 0's current update. Otherwise only the last one echoes.
"""

import sys
from collections import defaultdict
from functools import partial
from statistics import fmean

from msgspec.structs import replace

from benchmarks.store import store
from lab.sim.credit import TICK_S, Replay, Training
from p2ptrain.cli.commands.bench import command as bench
from p2ptrain.cli.common import simulated
from p2ptrain.node.lifecycle import State
from p2ptrain.protocol.effects import Note
from p2ptrain.protocol.inputs import Checked
from p2ptrain.protocol.spot_check import SpotCheck
from p2ptrain.protocol.types import short
from p2ptrain.sim.faults import Poison
from p2ptrain.sim.host import Host
from p2ptrain.sim.scenario import Scenario, build, time_limit
from p2ptrain.sim.torch_learner import TorchLearner
from p2ptrain.sim.world import World
from p2ptrain.trainer.diloco import rule


def poison(kind: Poison, host: Host, _: World) -> None:
    host.learner.poison, host.learner.lies_as = kind, "contributor"


def copy(host: Host, world: World) -> None:
    """Send the change that member 0 has at this moment, which is more than a real thief could get."""
    own, victim = host.learner._engine.shared, next(iter(world.hosts.values())).learner._engine.shared

    def put(fragment, span, _):
        change = victim._local.read(own._fragments, fragment) - own._shared[fragment]
        return own._pieces.put([rule.encode(change[own._fragments.slice(fragment, span)])])

    own._put_update = put


CHEATS = {"echo": partial(poison, Poison.ECHO), "noise": partial(poison, Poison.NOISE), "copy": copy}


def train(scenario: Scenario, cheats: list[str]) -> Training:
    """Record a run in which the last members cheat."""
    world = build(scenario, partial(TorchLearner, scenario.manifest))
    for cheat, host in zip(reversed(cheats), reversed(world.hosts.values()), strict=False):
        CHEATS[cheat](host, world)
        # An honest screen would soon refuse the means, which no longer resemble the member's own updates.
        host.learner._engine.shared._screen = lambda effect: Checked(effect.tag, True)
    return record(world, time_limit(scenario))


def record(world: World, most_s: float) -> Training:
    """Run until member 0 has finished."""
    run, seen, first = Training(world, []), [], next(iter(world.hosts.values()))
    world.observers.append(lambda host, now: seen.append((host.peer, now, host.event, host.effects)))
    while not run.ticks or (first.node.state is not State.FINISHED and world.now < most_s):
        world.run(world.now + TICK_S)
        run.ticks.append((list(world.hosts), seen.copy()))
        seen.clear()
    return run


def report(run: Training, cheats: list[str]) -> None:
    scores, costs, replay = defaultdict(list), defaultdict(int), Replay(run)
    for _, seen in run.ticks:
        for peer, _, _, effects in seen:
            for effect in effects:
                if isinstance(effect, SpotCheck):
                    costs[peer] += effect.gradients
                if isinstance(effect, Note) and effect.event == "spot_checked":
                    for name, score in map(str.split, filter(None, effect.fields["scores"].split(", "))):
                        scores[name].append(float(score))
    conducts = ["honest"] * (len(run.world.hosts) - len(cheats)) + cheats
    for conduct, peer in zip(conducts, run.world.hosts, strict=True):
        total, own = replay.row(peer).total, scores[short(peer)]
        checks = {"checks": len(own), "mean_score": fmean(own or [0]), "cost": costs[peer] / total.examples}
        store({"member": conduct, "examples": total.examples, "credited": total.checked, **checks})


def main(arguments: list[str]) -> Training:
    with bench.together.make_context("checked_credit", arguments) as context:
        options = simulated.with_defaults(task := context.params["task"], context.params)
        scenario = simulated.swarm_of(bench._scenario(task, options), options["peers"][0])
        seed = options["seed"] or 1
        cheats = list(CHEATS) if scenario.peers >= 7 else ["echo"]
        run = train(replace(scenario, seed=seed, manifest=replace(scenario.manifest, seed=seed)), cheats)
    report(run, cheats)
    return run


if __name__ == "__main__":
    main(sys.argv[1:])
