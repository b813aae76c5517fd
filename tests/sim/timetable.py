"""Says who is online when in a run of `benchmarks.days`, and what goes wrong. Times are in hours.

Members are numbered. Each function returns its part of the benchmark's `--visits` or `--mishaps`.
"""

FOUNDER = 0


def online(member, *, hours):
    """A member is there between these hours. Those of a range arrive at random within a minute."""
    who = f"{member[0]}..{member[-1]}" if isinstance(member, range) else member
    return _span(who, hours)


def members(first, *, to):
    return range(first, to + 1)


def computes_nan(member, *, hours):
    """Its GPU gives losses that are not numbers."""
    return f"nan:{_span(member, hours)}"


def takes_wrong_steps(member, *, error, hours):
    """Its steps damage the weights. `error` is a share of their length."""
    return f"harm={error}:{_span(member, hours)}"


def cut_off(member, *, hours):
    return f"partition:{_span(member, hours)}"


def downloads_stall(member, *, hours):
    """Its messages get through, but no weights do."""
    return f"stall:{_span(member, hours)}"


def server_down(*, hours):
    return f"outage:{_span('server', hours)}"


def servers_disk_restored(*, hours):
    """At the second time, the disk is put back to what it held at the first."""
    return f"disk:{_span('server', hours)}"


def _span(who, hours):
    begin, end = hours
    return f"{who}:{begin}-{end}"
