"""Four friends with different texts give a fortnight of evenings: one model, beside lone and pooled ones.

    python -m benchmarks.days.own_texts plays.txt manual.txt perl.txt licences.txt

It is the scale model of `learning.py`, with the first text's tokeniser. All put as many steps into it.

\b
evenings  they come within three hours of each other, and have a server
turns     they never meet, and the server carries the model
gossip    they are always online, and a transfer takes half of the time between exchanges
pooled    as `evenings`, but each has all four texts
alone     each trains its own model; the figures are those of the best
"""

import tempfile
from collections import Counter
from pathlib import Path
from random import Random
from statistics import fmean

import click
import torch
from msgspec.structs import replace

from benchmarks.store import store
from lab.days import schedules
from lab.days.computers import Internet
from lab.days.friend import Friend
from lab.days.learning import PARAMETERS, SHORTER, TASK, LearningRun
from lab.days.run import world_of
from p2ptrain.planning.group import with_cycles
from p2ptrain.protocol.effects import Evaluate, Publish, Split, Train
from p2ptrain.protocol.manifest import AUTO, Manifest, Plan
from p2ptrain.protocol.types import OWN
from p2ptrain.sim.faults import Faults
from p2ptrain.sim.host import Host
from p2ptrain.sim.scenario import Scenario, build, time_limit
from p2ptrain.sim.torch_learner import SCORE
from p2ptrain.trainer.data.folders import set_user_data
from p2ptrain.trainer.task import find

SETTINGS = TASK | {"data": "own", "context": 32, "batch_size": 8}
WAYS = ("evenings", "turns", "gossip", "pooled", "alone")
ALARMS = ("peer_charged", "diverged", "rolled_back", "refused", "gpu_stopped")

UNSEEN = 10
"""One passage in so many is kept from all members, for the figures."""

PASSAGE_CHARS = 5000

LIKE, TRANSFER_S = 1_000_000, 10.0
"""Under `gossip`, the weights count as so many parameters and take this long. Then neither the shortest
interval nor the timeout of a small download decides."""


class FriendsRun(LearningRun):
    """`apart` is each member's steps in a cycle."""

    def __init__(
        self, task: dict, files: list[Path], steps: int, seed: int, *, apart: int, meet: bool, days: int = 14
    ) -> None:
        self._files = files
        self._cycles = steps // apart
        self._meet = meet
        super().__init__(task, len(files), steps, seed, days)

    def make_visits(self) -> list[schedules.Visit]:
        """People come until the run has ended, and once more for the result."""
        settings = self.settings
        days = 2 * settings.days + 1
        if self._meet:
            visits = schedules.evenings(Random(settings.seed), settings.members, days, settings.hours, 1)
        else:
            visits = schedules.turns(settings.members, days, settings.hours)
        return [schedules.Visit(one.member, one.begin / SHORTER, one.end / SHORTER) for one in visits]

    def make_manifest(self) -> Manifest:
        manifest = super().make_manifest()
        plan = replace(manifest.plan, days=self.settings.days)
        return with_cycles(replace(manifest, plan=plan), self._cycles)

    def make_world(self, members: int) -> Internet:
        def learner(number: int) -> Friend:
            return Friend(self.manifest, number, self._files[number % members])

        world = world_of(self.settings, self.manifest, members, learner)
        world.like = PARAMETERS
        return world

    def finish(self) -> FriendsRun:
        def have_all_finished() -> bool:
            return all(one.note_counts.get("finished") for one in self.members)

        self.world.run_until(have_all_finished, max(one.end for one in self.visits))
        if not have_all_finished():
            raise click.ClickException(f"the run did not end; it has {self.tokens:,} tokens")
        return self


def on_slow_lines(manifest: Manifest, files: list[Path], apart: int) -> list[Host]:
    """Run `gossip` with an exchange every `apart` steps. A transfer takes half of them, as in a plan."""
    step_s = TRANSFER_S / (apart // 2)
    pace = {"step_s": step_s, "exchange_s": apart * step_s, "exchange_steps": 16}
    scenario = Scenario(
        manifest=replace(manifest, plan=Plan(parameters=LIKE, device="simulated", **pace)),
        peers=len(files),
        faults=Faults(upload=LIKE / TRANSFER_S, latency_s=0.025),
        seed=manifest.seed,
        step_s=step_s,
        like=LIKE,
    )
    world = build(scenario, lambda number: Friend(manifest, number, files[number]))
    world.run_until(world.has_finished, time_limit(scenario))
    return list(world.hosts.values())


def divide(texts: tuple[Path, ...], folder: Path) -> tuple[list[Path], list[Path]]:
    """Write each member's file into `folder/own`, and what is kept from it beside that."""
    (folder / "own").mkdir()
    own = [folder / "own" / f"{at}.txt" for at in range(len(texts))]
    unseen = [folder / one.name for one in own]
    for text, own_file, unseen_file in zip(texts, own, unseen, strict=True):
        whole = text.read_text("utf-8")
        passages = [whole[at : at + PASSAGE_CHARS] for at in range(0, len(whole), PASSAGE_CHARS)]
        unseen_file.write_text("".join(passages[::UNSEEN]), "utf-8")
        del passages[::UNSEEN]
        own_file.write_text("".join(passages), "utf-8")
    return own, unseen


def losses_of(trained: Friend, judges: list[Friend]) -> list[float]:
    """Return a member's loss on each judge's file."""
    blob = trained.perform(Publish("test", codec="f32")).blob
    for judge in judges:
        judge.accept(blob, trained)
    return [round(one.perform(Evaluate(SCORE, (blob,), Split.TRAINING)).losses[0], 3) for one in judges]


def models_among(members: list[Friend]) -> int:
    """Count the members' results, where those that differ only by rounding are one."""
    distinct: list[torch.Tensor] = []
    for weights in (one.contribution(OWN, ()) for one in members):
        if not any(torch.allclose(weights, other, atol=1e-3) for other in distinct):
            distinct.append(weights)
    return len(distinct)


def swarm(way: str, manifest: Manifest, files: list[Path], apart: int) -> list[Host]:
    if way == "gossip":
        return on_slow_lines(manifest, files, apart)
    files = [files[0].parent] * len(files) if way == "pooled" else files
    length = manifest.steps, manifest.seed
    return FriendsRun(manifest.task_config, files, *length, apart=apart, meet=way != "turns").finish().members


@click.command(help=__doc__)
@click.argument("texts", nargs=4, type=click.Path(exists=True, path_type=Path))
@click.option("--way", "ways", multiple=True, type=click.Choice(WAYS), default=WAYS)
@click.option("--steps", default=1400, help="Of each member.")
@click.option("--apart", default=50, help="Steps between exchanges.")
@click.option("--seed", default=1)
def main(texts: tuple[Path, ...], ways: tuple[str, ...], steps: int, apart: int, seed: int) -> None:
    torch.set_flush_denormal(True)
    with tempfile.TemporaryDirectory() as folder:
        files, unseen = divide(texts, Path(folder))
        set_user_data(str(files[0]))
        task = find("text").completed(SETTINGS)
        manifest = Manifest(name="friends", task="text", task_config=task, codec=AUTO, steps=steps, seed=seed)
        judges = [Friend(manifest, 0, file) for file in unseen]
        for way in ways:
            notes = Counter[str]()
            if way == "alone":
                members = [Friend(manifest, number, file) for number, file in enumerate(files)]
                for member in members:
                    member.perform(Train(steps))
            else:
                hosts = swarm(way, manifest, files, apart)
                members = [host.learner for host in hosts]
                notes = sum((Counter(host.note_counts) for host in hosts), notes)
            each = [losses_of(member, judges) for member in members]
            losses = (min if way == "alone" else max)(each, key=fmean)
            figures = {"way": way, "seed": seed, "loss": round(fmean(losses), 3), "losses": losses}
            figures["on_own_text"] = [each[at][at] for at in range(len(each))]
            figures["steps"] = [member.step for member in members]
            store(figures | {"models": models_among(members), "alarms": sum(notes[one] for one in ALARMS)})


if __name__ == "__main__":
    main()
