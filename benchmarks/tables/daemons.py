"""Tables of real daemons that train."""

from benchmarks.tables.rows import Rows, span, table
from lab.results import latest, stored


@table
def alone() -> Rows:
    yield "strategy", "time spent in steps", "speed against `task run`"
    for one in latest("daemons.joining_pays", "alone", by="strategy"):
        yield f"`{one['strategy']}`", f"{100 * one['share_in_steps']:.1f} %", f"{one['over_task_run']:.2f}"


@table
def small_daemons() -> Rows:
    yield "COMMAND", "measured"
    runs = stored("daemons.joining_pays")
    for arguments in dict.fromkeys(one["arguments"] for one in runs if one["arguments"].startswith("pair")):
        one, two = [one for one in runs if one["arguments"] == arguments][-2:]
        ends = (f"{each['test_loss']:.3f} in {each['seconds']:.0f} s" for each in (one, two))
        yield f"`{arguments}`", "test loss of one daemon: {}; of two: {}".format(*ends)
    members = [one for one in runs if one["arguments"].startswith("line")][-4:]
    shares = span(100 * one["share_in_steps"] for one in members)
    yield f"`{members[0]['arguments']}`", f"{shares} % of the time in steps"
    for one in latest("daemons.joining_pays", "finished"):
        yield f"`{one['arguments']}`", f"after the end, both together send {one['mb_a_day']:.0f} MB a day"


@table
def overheads() -> Rows:
    runs, kills = stored("overheads")[-1], stored("daemons.kill_many")[-1]
    yield "", "measured"
    title = "speed of an encrypted transfer between two processes, against a plain TLS socket"
    yield title, f"{runs['transfer']['get_over_blocking_tls']:.2f}"
    title = f"longest pause of the other members in {kills['kills']} kills, without waits for a core"
    yield title, f"{kills['longest_pause_s']:.2f} s"


@table
def plan() -> Rows:
    yield "OPTIONS", "strategy", "time: planned, taken", "sent by each: planned, counted"
    for one in latest("daemons.joining", "plan"):
        seconds = f"{one['planned_s']} s, {one['took_s']} s"
        sent = f"{one['planned_mb_each_way']:.0f} MB, {span(one['sent_mb'])} MB"
        yield f"`{one['arguments'].removeprefix('plan ')}`", f"`{one['strategy']}`", seconds, sent


@table
def other_systems() -> Rows:
    run = stored("other_systems")[-1]
    systems = [name for name in ("p2ptrain", "hivemind", "gloo") if name in run]
    often, rarely = ", exchange after 50 steps", ", exchange after 2000 steps"
    solo = run["nobody, exchange after 0 steps"]["steps_a_second"]
    rows = {
        f"seconds to average 10 million values; the link alone needs {run['line_s']:.1f}": ("", "mean_s"),
        "MB sent by each member for that": ("", "mean_mb"),
        f"steps a second, exchanging every 50 steps; {solo:.0f} alone": (often, "steps_a_second"),
        "the same, every 2,000 steps": (rarely, "steps_a_second"),
        "longest step at 50, in seconds": (often, "longest_step_s"),
        "the same in the minute after the other member is unplugged": (often, "longest_step_after_s"),
    }
    yield "", *systems
    for title, (case, figure) in rows.items():
        yield title, *(f"{run[system + case][figure]:.3g}" for system in systems)
