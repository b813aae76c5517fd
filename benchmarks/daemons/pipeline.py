"""Trains a GPT with `pipeline` under a memory limit that refuses it to one member. Needs root on Linux.

    python -m benchmarks.daemons.pipeline --data my.txt

One member is killed half-way. The result is printed as JSON.
"""

from pathlib import Path

import click

from benchmarks.daemons.joining import laboratory, size_of
from benchmarks.daemons.rounds import SETTINGS, Member, logs_option, swarm, wait
from benchmarks.store import store
from p2ptrain.bench.text import resident_peak
from p2ptrain.home.home import Home


@click.command()
@click.option("--data", type=click.Path(exists=True, path_type=Path, resolve_path=True), required=True)
@click.option("--memory", default="1GB")
@click.option("--steps", default=24)
@click.option(
    "--set", "settings", multiple=True, default=("size=40m", "context=64", "batch_size=4", "optimizer=adamw")
)
@logs_option
def main(data: Path, memory: str, steps: int, settings: tuple[str, ...], logs: Path | None) -> None:
    words = "--task", "text", "--data", data, "--steps", steps, *(f"--set={one}" for one in settings)
    peaks: dict[str, int] = {}

    def step_of(member: Member) -> int:
        if pid := member.seen.trainer_pid:
            peaks[member.name] = max(peaks.get(member.name, 0), resident_peak(pid))
        return member.step

    with laboratory() as (lab, folder):
        computer = lab.home("host")
        alone, *members = (Member(computer, folder / str(at)) for at in range(5))
        for member in (alone, *members):
            Home(member.home).config.write_text(
                SETTINGS.replace("[limits]", f'[limits]\nmemory = "{memory}"')
            )
        with swarm([alone], logs, *words):
            wait([alone], lambda one: "under [limits]" in one.seen.node.reason or one.finished)
            refusal = alone.seen.node.reason
        split = "--strategy", "pipeline", "--share-data", "--yes", f"--strategy-set=round_steps={steps // 4}"
        with swarm(members, logs, *words, *split):
            wait(members, lambda one: step_of(one) >= 0 and one.seen.node.loss)
            first_loss = members[0].seen.node.loss
            wait(members, lambda one: step_of(one) >= steps // 2 and "training" in one.seen.node.activity)
            stages, rest = [one.seen.node.activity for one in members], members[:-1]
            members[-1].kill()
            wait(rest, lambda one: step_of(one) and one.finished)
            result = {
                "parameters": rest[0].seen.node.parameters,
                "alone": refusal,
                "stages": stages,
                "peak_mb": [round(one / 1e6) for one in peaks.values()],
                "disk_mb": [round(size_of(one.home) / 1e6) for one in rest],
                "steps": [one.step for one in rest],
                "first_loss": first_loss,
                "test_losses": [one.seen.node.test_loss for one in rest],
                "sample": rest[0].command("try", "The")[:80],
            }
    store(result)


if __name__ == "__main__":
    main()
