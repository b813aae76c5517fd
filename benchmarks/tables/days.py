"""Tables of runs in which people come and go."""

from statistics import fmean

from benchmarks.days.__main__ import CASES, USUAL
from benchmarks.tables.rows import Rows, span, table
from lab.days.run import Settings, planned_totals
from lab.results import latest, stored

SCHEDULES = {
    "eight": "eight people give about four hours a day for two days",
    "eight-cuts": "the same eight, and every visit ends in a power cut",
    "eight-any": "the same eight, and a visit ends by a stop, a pause, sleep or a power cut",
    "eight-no-server": "the same eight, without a server",
    "turns": "two people take turns of four hours, and never meet",
    "turns-cuts": "the same two, and every visit ends in a power cut",
    "turns-350m": "the same two, with 350 million parameters",
    "turns-no-server": "the same two, without a server",
    "crowd": "thirty people arrive within a minute, and stay two hours",
    "fortnight": "twelve people give their evenings for two weeks, and leave in any of those four ways",
}

PLANNED = {
    "last_day": ("last day of the run", 0, ""),
    "sent_gb": ("a member sends", 1, " GB"),
    "received_gb": ("a member receives", 1, " GB"),
    "server_sent_gb": ("the server sends", 1, " GB"),
    "server_received_gb": ("the server receives", 1, " GB"),
}
"""The title, the digits and the unit of each figure of a plan."""


@table
def days() -> Rows:
    yield "case", "schedule", "time in the model", "best possible", "error of the count", "runs"
    for case, title in SCHEDULES.items():
        runs = {one["seed"]: one for one in stored("days") if one["case"] == case}.values()
        error = max(
            abs(one[name] / one["tokens"] - 1) for one in runs for name in ("shown", "shown_by_members")
        )
        shares = (f"{span([100 * one[name] for one in runs], 1)} %" for name in ("share", "limit"))
        yield f"`{case}`", title, *shares, f"{100 * error:.2f} %", len(runs)


@table
def troubled() -> Rows:
    runs = {one["seed"]: one for one in stored("days.troubled")}.values()
    kept = [100 * one["kept"] for one in runs]
    yield "figure", f"in {len(runs)} simulated days"
    yield "work kept, on average", f"{fmean(kept):.1f} %"
    yield "work kept, on the worst day", f"{min(kept):.1f} %"
    yield "damage, on the worst day", f"{100 * max(one['damage'] for one in runs):.1f} %"
    yield "rollbacks", sum(one["rollbacks"] for one in runs)


@table
def sound() -> Rows:
    by_story: dict[tuple[str, str], dict[int, dict]] = {}
    for one in stored("days.sound"):
        by_story.setdefault((one["story"], one["model"]), {})[one["seed"]] = one
    yield "story", "model", "largest rise of a member's loss", "probations", "alarms", "steps in the model"
    for (story, model), runs in by_story.items():
        rise, kept = (span([100 * one[name] for one in runs.values()], 1) for name in ("rise", "kept"))
        counts = (sum(one[name] for one in runs.values()) for name in ("probations", "alarms"))
        yield f"`{story}`", f"`{model.rpartition('/')[2]}`", f"{rise} %", *counts, f"{kept} %"


@table
def healing() -> Rows:
    runs = {(one["rate"], one["fault"]): one["rises"] for one in stored("prototype.healing")}
    rates = {"full": "at its peak", "decayed": "late in its decay"}
    faults = {
        "noise": "noise in the weights",
        "garbage": "random gradients",
        "reversed": "reversed gradients",
    }
    yield "learning rate", "fault", "damage at first", "after 25 steps", "after 100 steps", "after 400 steps"
    for (rate, fault), rises in runs.items():
        yield rates[rate], faults[fault], *(f"{100 * one:.1f} %" for one in rises.values())


@table
def repair() -> Rows:
    run = latest("daemons.repair")[-1]
    yield "run", "test loss", "rollbacks", "the last two members and the server end with the same weights"
    for name, title in {"troubled": "with the mishaps", "calm": "undisturbed"}.items():
        one = run[name]
        yield title, f"{one['loss']:.3f}", one["rollbacks"], "yes" if one["hashes"] == 1 else "no"


@table
def update() -> Rows:
    run = latest("daemons.update")[-1]
    yield "moment", "share of the goal", "loss"
    for name, title in {
        "stopped": "all stop",
        "without_one": "three have gone on",
        "ended": "the end",
    }.items():
        yield title, f"{run[name]['done']:.0%}", run[name]["loss"]


@table
def arrivals() -> Rows:
    yield "case", "time until the newcomer trains", "the newcomer downloads", "the server's peak memory"
    for one in (*latest("daemons.long_run", "latecomer"), *latest("daemons.long_run", "night")):
        memory = f"{one['server_peak_mb']:,} MB" if "server_peak_mb" in one else "no server"
        yield f"`{one['arguments']}`", f"{one['in_rounds_s']} s", f"{one['received_mb']} MB", memory


@table
def against_plan() -> Rows:
    yield "case", "figure", "planned", "simulated"
    for case in ("pair", "scattered", "fortnight", "continents-350m"):
        runs = {one["seed"]: one for one in stored("days") if one["case"] == case and "last_day" in one}
        label = f"`{case}`, {len(runs)} run{'s' if len(runs) > 1 else ''}"
        for name, planned in planned_totals(Settings(**USUAL | CASES[case])).items():
            title, digits, unit = PLANNED[name]
            found = span((one for run in runs.values() for one in run[name]), digits)
            yield label, title, f"{planned}{unit}", f"{found}{unit}"
            label = ""
