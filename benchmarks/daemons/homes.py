"""A server and twelve homes behind routers that open no port, as real daemons. Needs root on Linux, and `cc`.

    python -m benchmarks.daemons.homes rounds usual
    python -m benchmarks.daemons.homes rounds symmetric --millions 22 --fragments 2
    python -m benchmarks.daemons.homes rounds mixed --leavers 3 --rounds 30
    python -m benchmarks.daemons.homes job --data my.txt

Round trips between homes are from 30 to 200 ms, on lines of 20 Mbit/s up and 100 down. `p2ptrain` is taken
from PATH. A command fails if a figure misses its limit.
"""

import json
import os
import re
import signal
import subprocess
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from itertools import pairwise
from pathlib import Path
from statistics import mean, median
from typing import Any, NamedTuple

import click
from msgspec.structs import replace

from benchmarks.daemons import books
from benchmarks.daemons.joining import User, laboratory, link_in
from benchmarks.daemons.long_run import _tensors_hash, has_finished
from benchmarks.store import store
from lab.net.lines import Line
from p2ptrain.control.api import Status
from p2ptrain.home.swarms import Swarms
from p2ptrain.planning.costs import UPLINK
from p2ptrain.planning.group import GroupCosts
from p2ptrain.planning.rounds import sending_s
from p2ptrain.protocol.manifest import Manifest, Plan
from p2ptrain.protocol.types import peer_from_text
from p2ptrain.strategies.diloco.state.member import OVERLAP

ROOT = Path(__file__).parents[2]
TASK = "benchmarks.daemons.drifting:task"
STEP_S = 2.0
PATIENCE_S = 1800.0

ROUTERS = {
    "usual": ("port-preserving",),
    "symmetric": ("symmetric",),
    "mixed": ("port-preserving", "symmetric", "port-preserving", "renumbering"),
}
TRIPS_MS = (15, 100, 15, 100, 25, 40, 55, 70, 85, 30, 45, 60)
"""To the server. Between two homes, theirs add up."""

SETTINGS = "[limits]\nthreads = 1\n[training]\ncompile = false\n"
"""A dozen share this computer."""

KEPT_MEAN_MIN, KEPT_LEAST_MIN = 95, 85
RELAYED_MAX = 20
PLAN_ERROR_MAX = 0.25


class Home(User):
    """A user with a line. `absences` holds when it left, and when it trained on the newest weights again."""

    absences: list[tuple[float, float]]

    def set_up(self, source: Path) -> Home:
        self.absences = []
        self.poll_s = 1.0
        self.environment["PYTHONPATH"] = f"{source}{os.pathsep}{ROOT}"
        self.home.mkdir(parents=True, mode=0o700)
        (self.home / "config.toml").write_text(SETTINGS, encoding="utf-8")
        return self

    @property
    def status(self) -> Status:
        return self.until(lambda _: True)

    def prefer(self) -> None:
        """Let this daemon run before the others, as a server with a processor of its own does."""
        pid = self.status.pid
        for thread in Path(f"/proc/{pid}/task").iterdir():
            os.setpriority(os.PRIO_PROCESS, int(thread.name), -10)
        with suppress(OSError):  # Linux may first share the processor between sessions
            Path(f"/proc/{pid}/autogroup").write_text("-10", encoding="ascii")

    def counters(self) -> Counter[str]:
        """Return the bytes on the wire so far, and the connections dialled."""
        shown = json.loads(self.computer.now("ip", "-s", "-j", "link", "show", "eth0"))[0]["stats64"]
        snmp = self.computer.now("cat", "/proc/net/snmp").splitlines()
        tcp = dict(zip(*(line.split() for line in snmp if line.startswith("Tcp:")), strict=True))
        dialled = int(tcp["ActiveOpens"])
        return Counter(sent=shown["tx"]["bytes"], received=shown["rx"]["bytes"], dialled=dialled)

    def was_present(self, round_: books.Round) -> bool:
        """Return whether this member trained from a round's opening until its update had to be there."""
        until = round_.due + round_.opening.deadline_s
        return not any(round_.opened < back and left < until for left, back in self.absences)


class Sample(NamedTuple):
    """The server's counters, and the sum of the homes', at the end of a round."""

    at: float
    server: Counter[str]
    homes: Counter[str]


@contextmanager
def street(
    routers: str, count: int, *, loss: float = 0.0, logs: Path | None = None
) -> Iterator[tuple[Home, list[Home]]]:
    """Yield a server and homes. The last has the `loss`."""
    with laboratory() as (lab, folder):
        server, homes = Home(lab, folder, "server", "open").set_up(ROOT), []
        for at in range(count):
            kind = ROUTERS[routers][at % len(ROUTERS[routers])]
            line = Line(150, loss) if loss and at == count - 1 else Line(TRIPS_MS[at % len(TRIPS_MS)])
            home = Home(lab, folder, f"home{at}", kind, line=line)
            homes.append(home.set_up(ROOT))
        try:
            yield server, homes
        finally:
            for one in (server, *homes) if logs else ():
                subprocess.run(["cp", "-r", one.home, logs / one.name], check=False)


def each[T](homes: Iterable[Home], work: Callable[[Home], T]) -> list[T]:
    with ThreadPoolExecutor(4) as pool:
        return list(pool.map(work, homes))


def round_of(status: Status) -> int:
    found = re.match(r"round ([\d,]+)", status.node.activity)
    return int(found[1].replace(",", "")) if found else 0


def is_training_with_others(status: Status) -> bool:
    return bool(round_of(status) and status.node.step and status.node.is_current)


def check(misses: dict[str, bool]) -> None:
    if failed := [name for name, is_missed in misses.items() if is_missed]:
        raise click.ClickException("; ".join(failed))


logs_option = click.option(
    "--logs", type=click.Path(exists=True, path_type=Path), help="Keep the homes here."
)


@click.group()
def main() -> None:
    pass


# -- rounds with steps that sleep ------------------------------------------------------------------------


@main.command()
@click.argument("routers", type=click.Choice(list(ROUTERS)))
@click.option("--homes", "count", default=12)
@click.option("--round-s", default=24.0, help="The README's plan has 24.")
@click.option("--rounds", "length", default=12, help="How many are measured.")
@click.option("--millions", default=4, help="Parameters. A fragment of `350m` has 11 million.")
@click.option("--fragments", default=32)
@click.option("--leavers", default=0, help="So many leave and return; every second one by a power cut.")
@click.option(
    "--loss", default=0.0, help="The last home is 150 ms away, and loses this share of its packets."
)
@click.option("--check", "only_checks", is_flag=True, help="Store no figures.")
@logs_option
def rounds(routers: str, count: int, round_s: float, length: int, leavers: int, **options: Any) -> None:
    """Measure whose updates reach the means, and which way the bytes go."""
    overlap = min(OVERLAP, max(2, options["fragments"] // 4), options["fragments"])
    lines = {name: options[name] for name in ("loss", "logs")}
    with street(routers, count, **lines) as (server, homes):
        each(homes, lambda one: one.run("config", "set", "limits.budget", "0"))  # the plan has no nights
        link = _found(server, homes[0], count, round_s, options["millions"], options["fragments"])
        each(homes[1:], lambda one: one.run("join", link, "--yes", "-d", "--trust", TASK))
        each(homes, lambda one: one.until(is_training_with_others, PATIENCE_S))
        peers = {one: peer_from_text(one.status.peer) for one in homes}

        first = max(round_of(one.status) for one in homes) + 2  # the server may still be catching up
        away = homes[count - leavers :]
        with ThreadPoolExecutor() as pool:
            absences = pool.map(_leave_and_return, away, range(leavers), [round_s] * leavers)
            samples = []
            for number in range(first + overlap - 1, first + overlap + length):
                server.until(lambda status, number=number: round_of(status) >= number, PATIENCE_S)
                samples.append(
                    Sample(time.monotonic(), server.counters(), sum(map(Home.counters, homes), Counter()))
                )
            list(absences)

        ends = [one.status for one in homes]
        for words in ("status", "peers"):
            homes[0].run(words)
        manifest = homes[0].manifest
        each([*homes, server], lambda one: one.run("stop", "--now"))
        closed = books.closed_rounds([one.home for one in (server, *homes)], overlap)
    closed = [one for one in closed if first <= one.opening.round < first + length]
    opened = [one for one in closed if one.opening.slices]  # none is opened while the lead changes hands
    kept = [100 * mean(it.held(peers[one]) for it in opened if one.was_present(it)) for one in homes]
    figures = {
        "routers": routers,
        "homes": count,
        "fragment_parameters": round(1e6 * options["millions"] / options["fragments"]),
        "rounds": len(opened),
        "round_s": round((closed[-1].due - closed[0].due) / (len(closed) - 1), 1),
        "kept_percent": round(mean(kept), 1),
        "kept_least_percent": round(min(kept), 1),
        "shown_percent": [one.account and one.account.kept_percent for one in ends],
        "away_s": [round(back - left) for one in away for left, back in one.absences],
        "paths": Counter(it.path.partition(" ")[0] for one in ends for it in one.traffic),
        "warnings": sorted({warning for one in ends for warning in one.warnings}),
        **_traffic(manifest, samples),
    }
    if options["only_checks"]:
        click.echo(json.dumps(figures))
    else:
        store(figures)
    is_as_planned = abs(figures["server_kb_s"] / figures["planned_relayed_kb_s"] - 1) <= PLAN_ERROR_MAX
    check(
        {
            "too few updates reach the means": mean(kept) < KEPT_MEAN_MIN or min(kept) < KEPT_LEAST_MIN,
            "too few rounds were opened": len(opened) < length - overlap,
            "too much is relayed": routers == "usual" and figures["server_percent"] >= RELAYED_MAX,
            "the server's traffic is not as planned": routers == "symmetric" and not is_as_planned,
        }
    )


def _found(server: Home, founder: Home, people: int, round_s: float, millions: int, fragments: int) -> str:
    """Found a public swarm with a plan, as the README's has one, and return its link."""
    settings = f"--set=millions={millions}", f"--set=step_s={STEP_S}", f"--strategy-set=fragments={fragments}"
    founder.run(
        "swarm", "create", "--task", TASK, "--strategy=diloco", "--steps=40000", "--set=alike=true", *settings
    )
    cycle_s = round_s * fragments * people / (people - 0.5)  # the server counts as half a member
    plan = Plan(
        parameters=millions * 10**6,
        device="a GPU that sleeps",
        step_s=STEP_S,
        exchange_s=sending_s(millions * 1e6, UPLINK),
        people=people,
        hours=24.0,
        apart=0.01,
        cycle_steps=cycle_s * people / STEP_S,
    )
    Swarms(founder.home / "swarms").find(None).change(replace(founder.manifest, plan=plan))
    printed = server.run("bootstrap", "--pair", "-d", "--trust", TASK)
    founder.run("start", "-d")
    code = re.findall(r"--server (\S+@\S+)", printed)[-1]
    link = link_in(founder.run("publish", "--yes", "--server", code))
    server.prefer()
    return link


def _leave_and_return(home: Home, number: int, round_s: float) -> None:
    time.sleep((2 + 5 * number) * round_s)
    status, left = home.status, time.monotonic()
    if number % 2:
        home.computer.cut()
        for pid in (status.pid, status.trainer_pid):
            os.kill(pid or status.pid, signal.SIGKILL)
    else:
        home.run("stop")
    time.sleep(3 * round_s)
    home.computer.mend()
    home.run("start", "-d")
    home.until(lambda it: it.node.state == "training" and is_training_with_others(it), PATIENCE_S)
    home.absences.append((left, time.monotonic()))


def _traffic(manifest: Manifest, samples: list[Sample]) -> dict[str, Any]:
    """Compare the bytes on the wire with the plan's. The server's are both directions together.

    Its rate is that of the median round, since arrivals and uplink tests would weigh on a run of minutes.
    """
    plan = GroupCosts(manifest)
    direct = plan.server_sent + plan.server_received
    planned_s = plan.days * plan.hours * 3600
    rates, dials = [], []
    for before, after in pairwise(samples):
        moved = after.server - before.server
        rates.append((moved["sent"] + moved["received"]) / (after.at - before.at))
        dials.append(after.homes["dialled"] - before.homes["dialled"])
    first, last = samples[0], samples[-1]
    return {
        "server_percent": round(
            100 * (last.server - first.server)["sent"] / (last.homes - first.homes)["received"], 1
        ),
        "server_kb_s": round(median(rates) / 1e3, 1),
        "planned_direct_kb_s": round(direct / planned_s / 1e3, 1),
        "planned_relayed_kb_s": round((direct + 2 * plan.relayed) / planned_s / 1e3, 1),
        "dials_a_round": median(dials),
    }


# -- the README's three lines ----------------------------------------------------------------------------


@main.command()
@click.option("--data", type=click.Path(exists=True, path_type=Path, resolve_path=True), required=True)
@click.option("--tokens", default="3M")
@click.option("--duty", default="8%", help="Of each home. Twelve trainers with 8% fill one core.")
@click.option("--routers", type=click.Choice(list(ROUTERS)), default="mixed")
@click.option("--check", "only_checks", is_flag=True, help="Store no figures.")
@logs_option
def job(data: Path, tokens: str, duty: str, routers: str, only_checks: bool, logs: Path | None) -> None:
    """Twelve train `140k` on a text. All join as soon as there is a link.

    Three leave, of whom one returns only after the end.
    """
    with street(routers, 12, logs=logs) as (server, homes):
        founder, *friends = homes
        each(homes, lambda one: one.run("config", "set", "limits.duty", duty))
        words = "--task", "text", "--data", data, "--share-data", "--people", 12, "--tokens", tokens
        began = time.monotonic()
        words += "--set=size=140k", "--set=context=128"
        code = re.findall(r"publish --server (\S+)", server.run("bootstrap", "--pair", "-d"))[-1]
        link = link_in(founder.run("start", "-d", *words, "--server", code, answers="y\ny\n"))
        server.prefer()
        with ThreadPoolExecutor(len(friends)) as pool:
            list(pool.map(lambda one: one.run("join", link, "-d", answers="y\ny\n"), friends))
        each(homes, lambda one: one.until(is_training_with_others, PATIENCE_S))

        *returning, absent = friends[-3:]
        _reach(founder, 0.5)
        each(returning, lambda one: one.run("stop"))
        _reach(founder, 0.6)
        each(returning, lambda one: one.run("start", "-d"))
        _reach(founder, 0.75)
        founder.run("peers")
        absent.run("stop")
        staying = [one for one in homes if one is not absent]
        ends = each(staying, lambda one: one.until(has_finished, PATIENCE_S))
        minutes = (time.monotonic() - began) / 60
        founder.run("status")
        each(staying, lambda one: one.run("stop"))

        absent.run("start", "-d")
        ends.append(absent.until(has_finished, PATIENCE_S))
        exports = each(homes, _export)
        manifest = founder.manifest
        logged = "".join((one.home / "daemon.log").read_text("utf-8") for one in (server, *homes))
    figures = _outcome(manifest, ends) | {"minutes": round(minutes, 1), "exports": Counter(exports)}
    figures["probations"] = logged.count(" probation_began")
    figures["splits"] = logged.count(" refused_snapshot") + logged.count(" called_over")
    if only_checks:
        click.echo(json.dumps(figures))
    else:
        store(figures)
    check(
        {
            "the exports differ": len(set(exports)) > 1,
            "the reasons differ": len({one.node.reason for one in ends}) > 1,
            "a member went on probation": figures["probations"] > 0,
            "there was a second history": figures["splits"] > 0,
        }
    )


def _reach(home: Home, share: float) -> None:
    home.until(lambda it: it.progress.steps >= share * it.progress.goal, PATIENCE_S)


def _export(home: Home) -> str:
    home.run("export", "-o", "model.safetensors")
    return _tensors_hash(home.folder / "model.safetensors")


def _outcome(manifest: Manifest, ends: Sequence[Status]) -> dict[str, Any]:
    trained = sum(one.node.samples for one in ends) * manifest.example_tokens
    in_model = ends[0].node.swarm_step * manifest.step_tokens
    return {
        "tokens_trained": trained,
        "tokens_in_model": in_model,
        "kept_percent": round(100 * in_model / trained, 1),
        "test_loss": sorted({round(one.node.test_loss or 0.0, 4) for one in ends}),
    }


if __name__ == "__main__":
    main()
