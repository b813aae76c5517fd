"""Tables of runs in which people come and go."""

from statistics import fmean

from benchmarks.days.__main__ import CASES, USUAL
from benchmarks.days.run import Settings, planned_totals
from benchmarks.store import stored
from benchmarks.tables.rows import Rows, latest, span, table

SCHEDULES = {
    "eight": "eight people, about four hours a day for two days",
    "eight-cuts": "the eight, each visit ending in a power cut",
    "eight-any": "the eight, leaving by stop, pause, sleep or a power cut",
    "eight-no-server": "the eight without a server",
    "turns": "two who take turns of four hours, and never meet",
    "turns-cuts": "the two, with power cuts",
    "turns-350m": "the two, with 350 million parameters",
    "turns-no-server": "the two without a server",
    "crowd": "thirty arrive within a minute, and stay two hours",
    "fortnight": "twelve give their evenings for two weeks, and leave in any way",
}


@table
def days() -> Rows:
    yield "schedule", "in the model, %", "limit, %", "error of the tokens shown, %", "runs", "case"
    for case, title in SCHEDULES.items():
        runs = {one["seed"]: one for one in stored("days") if one["case"] == case}.values()
        error = max(
            abs(one[name] / one["tokens"] - 1) for one in runs for name in ("shown", "shown_by_members")
        )
        shares = (span([100 * one[name] for one in runs], 1) for name in ("share", "limit"))
        yield title, *shares, f"{100 * error:.2f}", len(runs), f"`{case}`"


@table
def troubled() -> Rows:
    by_seed = {one["seed"]: one for one in stored("days.troubled")}
    kept = sorted(100 * one["kept"] for one in by_seed.values())
    yield "days", "kept, % of the limit: mean", "least", "most damage, %", "rollbacks"
    yield (
        len(by_seed),
        f"{fmean(kept):.1f}",
        f"{kept[0]:.1f}",
        f"{100 * max(one['damage'] for one in by_seed.values()):.1f}",
        sum(one["rollbacks"] for one in by_seed.values()),
    )


@table
def sound() -> Rows:
    by_story: dict[tuple[str, str], dict[int, dict]] = {}
    for one in stored("days.sound"):
        by_story.setdefault((one["story"], one["model"]), {})[one["seed"]] = one
    yield "story", "model", "largest rise of a member's loss, %", "probations", "alarms", "steps kept, %"
    for (story, model), runs in by_story.items():
        rise, kept = (span([100 * one[name] for one in runs.values()], 1) for name in ("rise", "kept"))
        counts = (sum(one[name] for one in runs.values()) for name in ("probations", "alarms"))
        yield f"`{story}`", f"`{model}`", rise, *counts, kept


@table
def healing() -> Rows:
    runs = {(one["rate"], one["fault"]): one["rises"] for one in stored("prototype.healing")}
    yield "learning rate", "fault", "rise of the loss, %", "after 25 steps", "after 100", "after 400"
    for (rate, fault), rises in runs.items():
        yield rate, fault, *(f"{100 * one:.1f}" for one in rises.values())


@table
def repair() -> Rows:
    run = latest("daemons.repair")[-1]
    yield "run", "test loss", "rollbacks", "final hashes"
    for name, title in {"troubled": "with the mishaps", "calm": "undisturbed"}.items():
        yield title, f"{run[name]['loss']:.3f}", run[name]["rollbacks"], run[name]["hashes"]


@table
def update() -> Rows:
    yield "updated", "the swarm's steps", "loss", "setbacks"
    for one in latest("daemons.update")[-1]["stages"]:
        yield one["updated"], one["steps"], one["loss"], one["setbacks"]


@table
def relay() -> Rows:
    yield "arguments", "minutes", "tokens trained by each", "tokens shown", "test loss", "the same export"
    for one in latest("daemons.long_run", "relay"):
        yield (
            f"`{one['arguments']}`",
            one["minutes"],
            "; ".join(f"{count:,}" for count in one["tokens_trained"]),
            "; ".join(f"{count:,}" for count in sorted(set(one["tokens_shown"]))),
            span(one["test_loss"], 4),
            "yes" if len(set(one["exports"])) == 1 else "no",
        )


@table
def arrivals() -> Rows:
    yield "arguments", "from its start into the rounds", "downloaded", "the server's peak memory"
    for one in (*latest("daemons.long_run", "latecomer"), *latest("daemons.long_run", "night")):
        memory = f"{one['server_peak_mb']:,} MB" if "server_peak_mb" in one else ""
        yield f"`{one['arguments']}`", f"{one['in_rounds_s']} s", f"{one['received_mb']} MB", memory


@table
def against_plan() -> Rows:
    yield "case", "last day", "a member sends", "and receives", "the server sends", "and receives", "runs"
    for case in ("pair", "scattered", "fortnight", "continents-350m"):
        runs = {one["seed"]: one for one in stored("days") if one["case"] == case and "last_day" in one}
        cells = (
            f"{planned}; {span([one for run in runs.values() for one in run[name]], int(name != 'last_day'))}"
            for name, planned in planned_totals(Settings(**USUAL | CASES[case])).items()
        )
        yield f"`{case}`", *cells, len(runs)
