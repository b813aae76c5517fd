"""Days with three mishaps each: is the final model sound, and how much of the sound work is in it?

    python -m benchmarks.days.troubled --seeds 1-30 --store
    python -m benchmarks.days.troubled --seeds 7 --events

Five people give about three hours each, at a random point of the loss curve. Once the mishaps are over, all
come back for a short while. The final model is the server's.
"""

from random import Random

import click

from benchmarks.days import books, mishaps, schedules
from benchmarks.days.__main__ import print_events
from benchmarks.days.learner import STEP_TOKENS
from benchmarks.days.run import Run, Settings
from benchmarks.days.schedules import HOUR
from benchmarks.store import store

MEMBERS = 5
HOURS = 3.0
ZONES = 8.0

CLOSING_H = 0.4

TOKENS = 10e9


def day(seed: int, count: int = 3, hours: float = HOURS) -> Run:
    rng = Random(seed)
    visits = schedules.evenings(rng, MEMBERS, 1, hours, ZONES * hours / HOURS)
    calm = max(one.end for one in visits)
    drawn = mishaps.draw(rng, visits, count, calm)
    spans = [f"{one.member}:{one.begin / HOUR:.4f}-{one.end / HOUR:.4f}" for one in visits]
    closing = calm / HOUR + 0.1
    spans.append(f"0..{MEMBERS - 1}:{closing:.4f}-{closing + CLOSING_H:.4f}")
    settings = Settings(
        visits=",".join(spans),
        mishaps=" ".join(map(str, drawn)),
        done=rng.choice([0.0, rng.uniform(0, 0.8 * TOKENS), rng.uniform(0, 0.8 * TOKENS)]),
        tokens=TOKENS,
        ending="any",
        plan="alone",
        fragments=8,
        seed=seed,
    )
    return Run(settings)


def figures(run: Run) -> dict[str, object]:
    """`damage` is the share by which the final loss is above that of undamaged weights with as much work."""
    sound = ~run.tainted
    kept_s = sum(
        books.count(run.model, one.batches & sound) * run.members[one.member].step_s for one in run.visits
    )
    done_s = run.settings.done / STEP_TOKENS * run.members[0].step_s
    limit_s = mishaps.sound_limit_s(run.visits, run.mishaps, has_server=True, done_s=done_s)
    return {
        "done": round(run.settings.done / 1e9, 1),
        "mishaps": run.settings.mishaps,
        "damage": round(run.server.learner.shared_damage(), 4),
        "kept": round(kept_s / limit_s, 4),
        "rollbacks": run.server.note_counts.get("rolled_back", 0),
    }


@click.command(help=__doc__)
@click.option("--seeds", default="1-30", help="Such as 7, 1,4 or 1-30.")
@click.option("--mishaps", "count", default=3)
@click.option("--events", is_flag=True, help="Also print what each member has logged.")
@click.option("--store", "stores", is_flag=True, help="Add the figures to benchmarks/results.")
def main(seeds: str, count: int, events: bool, stores: bool) -> None:
    for part in seeds.split(","):
        first, _, last = part.partition("-")
        for seed in range(int(first), int(last or first) + 1):
            run = day(seed, count)
            try:
                run.finish()
            finally:
                if events:
                    click.echo(f"{run.settings.visits} {run.settings.mishaps}")
                    print_events(run)
            (store if stores else click.echo)({"seed": seed, **figures(run)})


if __name__ == "__main__":
    main()
