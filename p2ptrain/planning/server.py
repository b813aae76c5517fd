"""Fits a server's limits to a plan, within its monthly allowance and its disk. Needs no torch."""

from math import ceil
from typing import TYPE_CHECKING, NamedTuple

from p2ptrain.display.formatting import human_bytes
from p2ptrain.home.config import LimitSettings
from p2ptrain.planning.costs import UPLINK, Costs
from p2ptrain.planning.group import GroupCosts
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.traits import Summaries
from p2ptrain.strategies.diloco.history.offers import SNAPSHOT_BYTES

if TYPE_CHECKING:
    from p2ptrain.net.admission.server_pairing import Capacity

ALLOWANCE = 10**12
"""What a cheap rented server includes in a month. It is assumed, but not enforced."""

MONTH_DAYS = 31

DISK_BYTES = 36
"""For each parameter: two saves of the weights, the means to replay, and ten snapshots."""

RELAY_ROOM = 1.5
"""Members may stay longer than planned, and pass snapshots and data on to newcomers."""

MB = 10**6


class Fit(NamedTuple):
    """limits: the settings to change. problems: what does not fit, each with its remedy."""

    limits: dict[str, int]
    problems: list[str]


def kept_bytes(manifest: Manifest) -> int:
    """Return the size of the weights that a server must be allowed to keep."""
    parameters = manifest.plan.parameters if manifest.plan else 0
    base = Costs(manifest).served_base_bytes if manifest.plan else 0
    return max(base, ceil(parameters * (SNAPSHOT_BYTES if manifest.has_history else 4))) + MB


def disk_bytes(manifest: Manifest) -> int:
    """Return a server's disk space, without the swarm's data."""
    if (plan := manifest.plan) is None:
        return 0
    costs = Costs(manifest)
    if manifest.summaries is Summaries.COMBINED:  # a new summary arrives before the old one goes
        return round((max(2, plan.people) + 1) * costs.exchange_bytes) + costs.served_base_bytes
    return DISK_BYTES * plan.parameters + costs.served_base_bytes


def fit(manifest: Manifest, capacity: Capacity) -> Fit:
    """Limits that the server's owner has chosen stay as they are."""
    found = Fit({}, [])
    if manifest.plan is not None:
        _fit_relay(manifest, capacity, found)
        _fit_disk(manifest, capacity, found)
    return Fit(
        {name: one for name, one in found.limits.items() if name not in capacity.chosen}, found.problems
    )


def _fit_relay(manifest: Manifest, capacity: Capacity, found: Fit) -> None:
    group, usual = GroupCosts(manifest), LimitSettings()
    allowance = capacity.per_month or ALLOWANCE
    days = min(group.whole_days, MONTH_DAYS) if group.days else MONTH_DAYS
    in_month = min(1.0, days / group.whole_days)
    own = (group.server_sent + group.server_received_max) * in_month
    if own > allowance:
        found.problems.append(
            f"keeping the model takes up to {human_bytes(own)} in a month, but the server has "
            f"{human_bytes(allowance)}; raise its `limits.per_month`, or plan fewer --cycles"
        )

    # A relay receives and sends each byte. `own` counts all that members send as received already.
    direct = (group.server_sent + group.server_received) * in_month
    affordable = min(allowance - own, (allowance - direct) / 2) / days
    most = max(2, group.people) * (Costs(manifest).sent_per_day or 0.0)
    needed = group.relayed / max(1.0, group.days) or most
    wanted = max(most, RELAY_ROOM * needed, usual.relay_per_day)
    found.limits["limits.relay_per_day"] = MB * max(1, ceil(min(wanted, affordable) / MB))  # 0 is no limit
    found.limits["limits.relay"] = round(max(2, group.people) * UPLINK)

    limits = found.limits | capacity.chosen
    if 0 < (quota := limits["limits.relay_per_day"]) < needed:
        whole = human_bytes(max(direct + 2 * days * needed, own + days * needed))
        found.problems.append(
            f"the relay can carry {human_bytes(quota)} a day, {100 * quota // needed:.0f} % of what members "
            f"send each other; relaying for all of them takes {whole} in a month, so if more cannot reach "
            "each other, raise the server's `limits.per_month` and `limits.relay_per_day`"
        )
    if 0 < (rate := limits["limits.relay"]) < (needed_rate := needed / 3600 / group.hours):
        found.problems.append(
            f"the relay can carry {human_bytes(rate)}/s, but members send each other "
            f"{human_bytes(needed_rate)}/s; if they cannot do so directly, raise the server's `limits.relay`"
        )


def _fit_disk(manifest: Manifest, capacity: Capacity, found: Fit) -> None:
    costs = Costs(manifest)
    # Members get data on the hub from there, but the founder's must be at hand while it is away.
    data = costs.founders_bytes
    room = capacity.disk_free - disk_bytes(manifest)
    if min(data, room) > LimitSettings().data:
        found.limits["limits.data"] = MB * ceil(min(data, room) / MB)
    if data > room:
        found.problems.append(
            f"the model and its data need {human_bytes(disk_bytes(manifest) + data)} on the server's disk, "
            f"which has {human_bytes(capacity.disk_free)}; make room there"
        )
    elif 0 < capacity.chosen.get("limits.data", 0) < data:
        found.problems.append(f"the data takes {human_bytes(data)}; raise the server's `limits.data`")
