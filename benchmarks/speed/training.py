"""The rows of training: `start`, `advise`, a step in the daemon, a member that exchanges, and own scripts."""

from collections.abc import Iterator
from functools import cache, partial

from benchmarks.speed.figures import Cost, Pair
from benchmarks.speed.kinds import CHATS, LORA, PHOTOS, PICTURES, TABLE, TEXT, TUNED, Kind
from benchmarks.speed.meter import Meter, NotMeasuredError, Program, ending_descendants
from benchmarks.speed.place import Place
from benchmarks.speed.rows import Bench, Row
from p2ptrain.control.api import InviteCommand

ENDLESS = "--steps=1000000"
WARM_S, WATCHED_S, WARM_STEPS, WATCHED_STEPS = 1.0, 4.0, 6, 16
"""Steps are timed for so many CPU seconds after the first figure, and for so many steps if they are slow.
That covers a whole stretch between two evaluations of 100 chats."""

ADVICE_STEPS = 3
EXCHANGE_STEPS = 50


def _held(places: list[Place]) -> int:
    """Pause the daemons, and return the sum of their steps. A status has those only after a whole round."""
    for place in places:
        place.client.pause(stays_loaded=True)
    Meter().until_quiet()
    return sum(place.client.status().node.step for place in places)


def daemon_step(bench: Bench, places: list[Place], daemons: list[Program], expected: Cost) -> Cost:
    """Return the mean cost of a step, with the evaluations and exchanges between steps.

    The first turn is for tuning. A pause cuts into a step, so each turn lasts for several `expected` ones.
    """
    last = _held(places)
    for seconds, steps in ((WARM_S, WARM_STEPS), (WATCHED_S, WATCHED_STEPS)):
        first, meter = last, Meter()
        for place in places:
            place.client.resume()
        meter.until_spent(max(seconds * bench.scale, steps * expected.cpu_s), *daemons)
        last = _held(places)
    if last == first or any(place.has_logged("tested") for place in places):
        raise NotMeasuredError("the run takes no steps, or has ended too soon")
    return meter.cost.times(1 / (last - first))


def plain_step(bench: Bench, scripts: list[Program]) -> Cost:
    def steps() -> int:
        return sum(one.dots() for one in scripts)

    for seconds, least in ((WARM_S, 1), (WATCHED_S / 2, 3)):  # nothing comes between its steps
        first, meter = steps(), Meter()
        meter.until_spent(seconds * bench.scale, *scripts)
        goal = max(first + least, steps() + 1)
        meter.until(lambda goal=goal: steps() >= goal)
    return meter.cost.times(1 / (steps() - first))


@cache
def _ours(kind: Kind, bench: Bench, size: int) -> tuple[Cost, Cost]:
    """Return the costs up to the first step, and of a step."""
    place, options = bench.place(), kind.options(bench.inputs, size)
    _, expected = _plain(kind, bench, size)
    with ending_descendants():
        meter, daemon = Meter(), place.p2ptrain("start", f"--task={kind.task}", *options, ENDLESS)
        ready = meter.until(lambda: daemon.has_ended() or place.has_logged("trainer_ready")).cost
        step = daemon_step(bench, [place], [daemon], expected)
    return ready.then(step), step


@cache
def _plain(kind: Kind, bench: Bench, size: int) -> tuple[Cost, Cost]:
    place, data = bench.place(), kind.make(bench.inputs, size, 0)
    with ending_descendants():
        meter, script = Meter(), place.plain(kind.script, "train", *kind.given, data)
        return meter.until(script.dots).cost, plain_step(bench, [script])


def start(kind: Kind, bench: Bench, size: int) -> Pair:
    return Pair(_ours(kind, bench, size)[0], _plain(kind, bench, size)[0])


def step(kind: Kind, bench: Bench, size: int) -> Pair:
    return Pair(_ours(kind, bench, size)[1], _plain(kind, bench, size)[1])


def advise(kind: Kind, bench: Bench, size: int) -> Pair:
    """Without it, a person would time a few steps of the script."""
    ours = bench.place().run("advise", kind.task, *kind.options(bench.inputs, size))
    first, later = _plain(kind, bench, size)
    return Pair(ours, first.then(later.times(ADVICE_STEPS)))


@cache
def finished(kind: Kind, bench: Bench, size: int, *options: str) -> tuple[Place, Cost]:
    """Return the place of a whole run, and its cost up to the result's score."""
    place, words = bench.place(), [f"--task={kind.task}", *kind.options(bench.inputs, size), *options]
    with ending_descendants():
        meter, daemon = Meter(), place.p2ptrain("start", *words)
        cost = meter.until(lambda: daemon.has_ended() or place.has_logged("tested")).cost
        place.run("stop")
        Meter().until(daemon.has_ended)
    return place, cost


def solve(bench: Bench, size: int) -> Pair:
    """A frozen model takes no steps, so this is the whole run."""
    place, ours = finished(PHOTOS, bench, size)
    data = bench.inputs.photos(size)
    return Pair(ours, place.run_plain("pictures", "solve", *PHOTOS.given, data, place.folder / "solved.pt"))


def exchange(bench: Bench, thousands: int) -> Pair:
    """Two members train a table's network of about so many thousand parameters."""
    width, data = round((1000 * thousands) ** 0.5), bench.inputs.table(TABLE.small)
    first, second = places = [bench.place(), bench.place()]
    with ending_descendants():
        first.variables["GLOO_SOCKET_IFNAME"], meeting = "lo", first.folder / "meeting"
        scripts = [first.plain("table", "pair", data, width, meeting, rank) for rank in range(2)]
        Meter().until(lambda: all(one.dots() for one in scripts))
        other = plain_step(bench, scripts)
    with ending_descendants():
        options = [*TABLE.options(bench.inputs, TABLE.small), f"--set=width={width}", ENDLESS]
        first.run(
            "swarm", "create", "--task=table", *options, f"--strategy-set=exchange_steps={EXCHANGE_STEPS}"
        )
        daemons = [first.p2ptrain("start", "--paused")]
        Meter().until(lambda: daemons[0].has_ended() or first.node())
        second.run(
            "join", first.client.invite(InviteCommand()).invite, f"--data={data}", "--yes", "--no-start"
        )
        daemons.append(second.p2ptrain("start"))
        first.client.resume()
        Meter().until(
            lambda: any(one.has_ended() for one in daemons) or (second.node() and _exchanges(second))
        )
        before, ours = _exchanges(second), daemon_step(bench, places, daemons, other)
        if _exchanges(second) == before:
            raise NotMeasuredError("the members did not exchange")
    return Pair(ours, other)


def _exchanges(place: Place) -> int:
    return place.client.status().notes.get("averaged", 0)


def own_script(style: str, bench: Bench, steps: int) -> Pair:
    place = bench.place()
    return Pair(place.run_plain("scripts", style, steps, "alone"), place.run_plain("scripts", style, steps))


def rows() -> Iterator[Row]:
    for measure in (start, step, advise):
        for kind in (TEXT, CHATS, TABLE, PICTURES, *[TUNED] * (measure is not advise)):
            name = f"{measure.__name__}.{kind.name}"
            yield Row(name, kind.small, kind.unit, kind.instead, partial(measure, kind))
        if measure is start:
            yield Row("start.lora", LORA.small, LORA.unit, LORA.instead, partial(start, LORA))
            yield Row("start.photos", PHOTOS.small, PHOTOS.unit, PHOTOS.instead, solve)
    yield Row("exchange", 100, "thousand parameters", "torch.distributed", exchange)
    for style, steps in (("attach", 500), ("hf", 30), ("lightning", 200)):
        yield Row(style, steps, "steps", "the bare script", partial(own_script, style))
