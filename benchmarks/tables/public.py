"""Tables of public swarms."""

from statistics import fmean

from benchmarks.tables.rows import Rows, listed, table
from lab.results import latest, stored


@table
def roles() -> Rows:
    names, rows = ("gossip", "federated", "allreduce", "parameter_server"), {}
    yield "slow member", *(f"`{name}`" for name in names)
    for one in stored("simulated.roles"):
        case = f"one of {one['peers']}, {one['slowdown']} times as slow"
        if one["parts"] > 1:
            case += ", with data that no other has"
        shares = f"{100 * one['without_roles']:.0f}, {100 * one['with_roles']:.0f}"
        rows.setdefault(case, {})[one["strategy"]] = shares
    yield from ((case, *map(row.get, names)) for case, row in rows.items())


@table
def corpus_size() -> Rows:
    yield "`corpus-size`, a newcomer", "first step", "memory", "disk"
    for size, users in latest("daemons.joining", "corpus-size")[-1]["results"].items():
        one = users["stranger"]
        yield size, f"{one['seconds']} s", f"{one['memory_mb']:,} MB", f"{one['disk_mb']} MB"


@table
def generations() -> Rows:
    yield "peers", "options", "newcomers that got in", "departures that left the kept weights offline"
    for program, peers in {"generations": "16 daemons", "generations_model": "100 modelled"}.items():
        for one in latest(f"simulated.{program}"):
            joined = f"{one['joined']:,} of {one['joined'] + one['refused']:,}"
            if one["slowest_s"]:
                joined += f"; slowest {one['slowest_s']:.1f} s"
            yield (
                peers,
                one["arguments"] and f"`{one['arguments']}`",
                joined,
                f"{one['missing']:,} of {one['departures']:,}",
            )


@table
def crowd() -> Rows:
    yield "members", "liars", "test loss", "mean", "tokens", "share of the planned time"
    runs: dict[tuple, dict] = {}
    for one in stored("days.crowd"):
        runs.setdefault((one["liars"] or "", one["members"]), {})[one["seed"]] = one
    for (liars, members), seeds in sorted(runs.items()):
        losses, tokens, times = ([one[key] for one in seeds.values()] for key in ("loss", "tokens", "time"))
        mean = f"{fmean(losses):.3f}"
        yield members, liars or "none", listed(losses, 3), mean, f"{fmean(tokens):,.0f}", listed(times)


@table
def evening() -> Rows:
    yield (
        *("people", "minutes each", "fragments", "time in the model", "time waiting for weights"),
        *("rationed or failed", "GB from the server", "GB an hour from a member"),
    )
    runs: dict[tuple, dict] = {}
    for one in stored("days.evening"):
        runs.setdefault((one["people"], one["stay"], one["fragments"]), {})[one["seed"]] = one
    for case, seeds in sorted(runs.items()):
        found = list(seeds.values())
        shares = (f"{listed([100 * one[key] for one in found], 1)} %" for key in ("share", "waited"))
        wronged = sum(one["rationed"] + one["failed"] for one in found)
        served, sent = [one["server_gb"] for one in found], [one["sent_gb_an_hour"][0] for one in found]
        yield *case, *shares, wronged, listed(served, 1), listed(sent, 1)


@table
def gone_bad() -> Rows:
    yield "the three", "test loss", "keep their standing", "probations of the others", "rollbacks"
    runs: dict[str, dict] = {}
    for one in stored("days.gone_bad"):
        runs.setdefault(one["lie"], {})[one["seed"]] = one
    for lie, seeds in runs.items():
        keys = "has_standing", "honest_probations", "rollbacks"
        counts = (listed([one[key] for one in seeds.values()], 0) for key in keys)
        yield f"`{lie}`", listed([one["loss"] for one in seeds.values()], 3), *counts


@table
def spot_check() -> Rows:
    runs: dict[str, dict[str, list[float]]] = {}
    for one in stored("simulated.spot_check"):
        name = one["set"].split()[0].rpartition("=")[2].rpartition("/")[2]
        runs.setdefault(f"`{name}` after {one['before']:,} steps", {}).setdefault(one["update"], []).append(
            one["score"]
        )
    updates = list(max(runs.values(), key=len))
    yield "model", *updates
    yield from ((run, *(listed(row.get(one, ()), 1) for one in updates)) for run, row in runs.items())


@table
def checked_credit() -> Rows:
    yield "member", "examples claimed", "credited", "spent on checking others"
    for one in stored("simulated.checked_credit")[-7:]:
        shares = one["credited"] / one["examples"], one["cost"]
        yield one["member"], f"{one['examples']:,}", *(f"{100 * share:.1f} %" for share in shares)


@table
def cheats() -> Rows:
    def gain(share: float) -> str:
        return "**any**" if share > 100 else f"{100 * max(share, 0):.1f} %"

    kinds, cases = ("training", "online", "training in a week"), {}
    for what in ("cheats", "idle"):
        for one in latest("simulated.credit", what, by="case"):
            gains = tuple(gain(one["least_and_most"][kind][1]) for kind in kinds)
            cases.setdefault((what, gains), []).append(one["case"])
    yield "WHAT", "cheat", *kinds
    yield from ((f"`{what}`", "; ".join(names), *gains) for (what, gains), names in cases.items())
