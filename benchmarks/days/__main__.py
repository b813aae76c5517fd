"""A run of days in virtual time, with people who come and go: how much of their time is in the model?

    python -m benchmarks.days eight turns crowd --seeds 1,2 --store
    python -m benchmarks.days --set visits=0:0-4,1..3:5-7 --set ending=sleep --events

The node, its rounds, the hand-over, the codec and the snapshots are the product's. `learner.py` stands in
for the trainer, and `computers.py` for the daemon.
"""

import json
from pathlib import Path

import click
import msgspec

from benchmarks.store import commit
from lab.days.run import Run, Settings, planned_totals
from lab.days.schedules import HOUR

RESULTS = Path(__file__).parents[1] / "results" / "days.jsonl"

TURNS = "0:0-4,1:5-9,0:24-28,1:29-33"
CROWD = "0:0-1,1..30:2-4"

USUAL = {"plan": "alone", "fragments": 8}

CASES = {
    "eight": {},
    "eight-cuts": {"ending": "cut"},
    "eight-any": {"ending": "any"},
    "eight-no-server": {"server": 0},
    "turns": {"visits": TURNS, "fragments": 32},
    "turns-pause": {"visits": TURNS, "ending": "pause"},
    "turns-sleep": {"visits": TURNS, "ending": "sleep"},
    "turns-cuts": {"visits": TURNS, "ending": "cut"},
    "turns-no-server": {"visits": TURNS, "server": 0},
    "turns-350m": {"visits": TURNS, "parameters": 350e6, "step_s": [5.0]},
    "crowd": {"visits": CROWD},
    "crowd-late": {"visits": "0..1:0-3,2..31:1-3"},
    "crowd-cuts": {"visits": CROWD, "ending": "cut"},
    "fortnight": {"plan": "group", "members": 12, "days": 14, "zones": 1, "ending": "any"},
    "pair": {"plan": "group", "members": 2, "days": 5, "zones": 1},
    "scattered": {"plan": "group", "members": 6, "days": 5},
    "continents-350m": {
        "plan": "group",
        "members": 8,
        "days": 6,
        "zones": 8,
        "parameters": 350e6,
        "step_s": [4.3],
    },
    "budgets": {"plan": "group", "members": 5, "days": 2, "zones": 1, "budget": [0, 0, 0, 10, 2]},
    "budgets-all": {"members": 4, "zones": 2, "server": 0, "budget": [1]},
}


@click.command(help=__doc__)
@click.argument("cases", nargs=-1, type=click.Choice(list(CASES)))
@click.option("--set", "changes", multiple=True, metavar="NAME=VALUE", help="A field of `run.Settings`.")
@click.option("--seeds", default="1")
@click.option("--events", is_flag=True, help="Also print what each member has logged, and its share.")
@click.option("--store", is_flag=True, help="Add the figures to benchmarks/results.")
def main(cases: tuple[str, ...], changes: tuple[str, ...], seeds: str, events: bool, store: bool) -> None:
    given = {}
    for name, _, value in (one.partition("=") for one in changes):
        if name not in Settings.__dataclass_fields__ or store:
            raise click.UsageError(f"`{name}` cannot be set here")
        given[name] = value.split(",") if name in ("step_s", "uplink", "budget") else value
    began_at = commit()
    for case in cases or ["eight"]:
        for seed in seeds.split(","):
            run = Run(
                msgspec.convert(USUAL | CASES[case] | given | {"seed": seed}, Settings, strict=False)
            ).finish()
            if events:
                print_events(run)
            line = json.dumps({"case": case, "seed": int(seed), **run.figures(), "commit": began_at})
            click.echo(line)
            if run.settings.plan == "group":
                click.echo(f"planned: {json.dumps(planned_totals(run.settings))}", err=True)
            if store:
                with RESULTS.open("a", encoding="utf-8") as file:
                    file.write(line + "\n")


def print_notes(run: Run) -> None:
    notes = [(at, host, note) for host in run.world.hosts.values() for at, note in host.notes]
    for at, host, note in sorted(notes, key=lambda one: one[0]):
        who = "server" if host is run.server else host.number
        click.echo(f"{at / HOUR:8.4f} h  {who}: {note.event} {note.fields}")


def print_events(run: Run) -> None:
    print_notes(run)
    for host in run.members:
        sent = f"{host.bytes_sent / 1e9:.1f} GB"
        click.echo(
            f"{host.number}: {run.share(host.number):.1%} in the model, {host.learner.step} steps, {sent}"
        )


if __name__ == "__main__":
    main()
