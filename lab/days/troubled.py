"""A day of five people with three mishaps, and how much of the sound work is in its model."""

from random import Random

from lab.days import books, mishaps, schedules
from lab.days.learner import STEP_TOKENS
from lab.days.run import Run, Settings
from lab.days.schedules import HOUR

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
