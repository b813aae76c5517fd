"""Shows a run's plan to its founder and to those who join, and sets the traffic budget that it needs."""

from datetime import date, timedelta
from typing import Any

from p2ptrain.control.overview import Pace
from p2ptrain.coordination import chat_steps
from p2ptrain.display.formatting import human_bytes, in_hours, lasting, rounded
from p2ptrain.home import settings
from p2ptrain.home.config import Config, stays_awake
from p2ptrain.home.home import Home
from p2ptrain.operations.frontend import warn
from p2ptrain.operations.plans import group_options
from p2ptrain.operations.swarms.summaries import what_a_summary_reveals, who_must_meet
from p2ptrain.planning import overview, rounds, server
from p2ptrain.planning.costs import UPLINK, Costs
from p2ptrain.planning.group import AT_ONCE_MAX, GroupCosts, with_cycles
from p2ptrain.planning.needs import needs_of
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.manifest import Dates, Manifest
from p2ptrain.protocol.traits import Summaries
from p2ptrain.protocol.types import clean, plural
from p2ptrain.protocol.validation import Size
from p2ptrain.strategies.diloco.history.sources import SERVED_ARRIVALS
from p2ptrain.trainer.data.folders import HUB_PREFIX

BUDGET = "limits.budget"

AWAKE = "stays awake while it trains on mains; to let it sleep: p2ptrain config set when.keep_awake false"

AWAKE_IN_BRIEF = "stays awake while it trains, by the setting `when.keep_awake`"

NEEDS_SERVER = "without a server (--server), the work of members who are not online together is lost"

_Rows = list[tuple[str, str]]


def founder_lines(
    manifest: Manifest,
    config: Config,
    computers: int = 4,
    uplink: float = UPLINK,
    *,
    is_brief: bool = False,
    has_server: bool = False,
) -> list[str]:
    """Describe a manifest's plan, for one computer, for two and for `computers`.

    What a person decides by comes first: the model, the time, the traffic and what a computer needs.
    How the run works comes last. `is_brief` leaves most of that to `advise`.
    """
    assert manifest.plan is not None
    plan, costs, task = manifest.plan, Costs(manifest), manifest.task_config
    shape = [f"size {task['size']}"] if manifest.step_tokens and task.get("size") else []
    shape += [f"{plan.parameters:,} trained parameters"]
    shape += [f"context {task['context']}"] if manifest.step_tokens else []
    is_group = bool(plan.people and manifest.tokens)
    rows = [("model", ", ".join(shape))]
    if task.get("recipe") == "continue" and not task.get("form"):
        rows += _continuing_rows(manifest)
    if is_group:
        rows += _group_rows(manifest)
        if plan.people > 1 and not has_server:
            rows.append(("", NEEDS_SERVER))
    elif manifest.summaries is Summaries.COMBINED:
        rows += _combining_rows(manifest)
    else:
        rows += _time_rows(manifest, computers) + _traffic_rows(manifest, config)
    if costs.base_bytes and not task.get("start"):
        rows.append(
            ("download", f"{human_bytes(costs.base_bytes)} for the base model, once on each computer")
        )
    rows += [*_memory_rows(manifest), ("disk", _disk(costs, config))]
    if plan.result:
        rows.append(("result", clean(plan.result, 400)))
    if task.get("sources"):
        rows.append(("sources", str(task["sources"])))
    rows.append(("length", _length(manifest)))
    if manifest.dates is not None:
        rows.append(("more help", _more_help(manifest.dates)))
    if is_group and plan.days:
        rows.append(("text", "each member brings about as much as you; to send them yours, add --share-data"))
        rows.append(
            (
                "",
                f"unless all are online, they take turns for about {plural(round(plan.days), 'day')}",
            )
        )
    elif is_group:
        rows.append(("text", _text_needed(manifest)))
    rows.append(("step", f"{lasting(plan.step_s)} on {plan.device}"))
    if manifest.task == "text" and manifest.summaries is not Summaries.COMBINED:
        rows.append(("strategy", manifest.strategy + _reason(manifest, uplink, is_brief=is_brief)))
    if is_brief:
        return indented(rows)
    if is_group:
        return indented(rows + _trade_rows(manifest, min(plan.people, AT_ONCE_MAX)))
    if costs.sent_per_day:
        rows += [("exchanges", _exchanges(costs, computers)), *_trade_rows(manifest, computers)]
    return indented(rows)


def _continuing_rows(manifest: Manifest) -> _Rows:
    task = manifest.task_config
    added = f", with {task['new_tokens']:,} new tokens" if task.get("new_tokens") else ""
    steps = f"{manifest.step_tokens:,} tokens a step, {task.get('warmup')} steps of warm-up"
    return [
        ("continues", f"{task['model']}, licence {task['licence']}{added}"),
        ("", f"learning rate {task['lr'] or 'by the size of its weights'}, {steps}"),
    ]


def _combining_rows(manifest: Manifest) -> _Rows:
    assert manifest.plan is not None
    costs, people = Costs(manifest), manifest.plan.people
    most = "" if manifest.steps else "at most "
    rows = [
        ("time", f"{most}{in_hours(costs.seconds(1))} for your chats; friends can come on other days"),
        ("traffic", f"none alone; {_summary_traffic(costs)}"),
    ]
    if people > 1:
        first = people * costs.exchange_bytes + costs.served_base_bytes
        again = chat_steps.REPAIRS_MAX * people * costs.exchange_bytes
        disk = human_bytes(server.disk_bytes(manifest))
        receives = f"receives {human_bytes(first)} to {human_bytes(first + again)}"
        rows += [("the server", f"{receives}, and passes that on to each friend; {disk} of disk")]
    return rows


def _summary_traffic(costs: Costs) -> str:
    size = human_bytes(costs.exchange_bytes)
    return f"each member's adapter ({size}) goes to the others, up to {1 + chat_steps.REPAIRS_MAX} times"


def _memory_rows(manifest: Manifest) -> _Rows:
    plan, needs = manifest.plan, needs_of(manifest)
    if plan is None or needs is None or not (manifest.task == "text" or manifest.strategy == "diloco"):
        return []
    rows = [
        ("memory", f"at least {human_bytes(needs.gpu)} on a GPU, and about {human_bytes(needs.ram)} of RAM")
    ]
    if plan.gpu_bytes:
        used = f"{human_bytes(plan.gpu_bytes)}, for micro-batches of {plan.micro_batch}"
        rows.append(("", f"the planned GPU uses {used}"))
    if manifest.task_config.get("model"):
        rows.append(("", f"training without a GPU takes about {human_bytes(needs.ram_alone)} of RAM"))
    return rows


def _disk(costs: Costs, config: Config) -> str:
    space = human_bytes(costs.disk(config.limits.data))
    return f"{space}; writes about {human_bytes(costs.written_max)} a day"


def _time_rows(manifest: Manifest, computers: int) -> _Rows:
    costs = Costs(manifest)
    alone = f"{in_hours(costs.seconds(1))} alone"
    if not manifest.tokens:
        return [("time", f"{alone}; {in_hours(costs.seconds(2))} together")] if manifest.steps else []
    times = (f"{in_hours(costs.same_loss_s(count))} with {count}" for count in sorted({2, computers}))
    return [
        ("time", f"{alone}; the same loss takes {' and '.join(times)} such computers"),
        ("", "together they need more tokens for it: --people and --days plan for a group"),
    ]


def _traffic_rows(manifest: Manifest, config: Config) -> _Rows:
    assert manifest.plan is not None
    costs = Costs(manifest)
    if costs.sent_per_day:
        whole = f"{human_bytes(sent)} in a pair's whole run, " if (sent := costs.sent(2)) else ""
        alone = "none alone without a server" if manifest.has_history else "none alone"
        rows = [("traffic", f"{alone}; each way {whole}at most {human_bytes(costs.sent_per_day)} a day")]
    else:
        rows = [("traffic", f"none alone; with partners, up to {_limit(config.limits.budget)}")]
    if manifest.plan.step_bytes:
        rows += [("data", f"each of a pair downloads {human_bytes(costs.downloaded_data(2))}")]
    return rows


def _group_rows(manifest: Manifest) -> _Rows:
    plan = manifest.plan
    assert plan is not None
    group = GroupCosts(manifest)
    last = date.today() + timedelta(days=group.whole_days - 1)
    who = f"{plan.people} people" if plan.people > 1 else "one person"
    took = plural(group.whole_days, "day") if group.days > 1 else in_hours(3600 * group.days * plan.hours)
    costs = Costs(manifest)
    together = min(plan.people, AT_ONCE_MAX)
    speedup = costs.speedup(together)
    who_meets = "all" if together == plan.people else together
    gain = f"{speedup:.1f} times as fast as one of them, to the same loss, if {who_meets} train at once"
    if speedup <= 1:
        gain = "none: one computer is faster for so short a run"
    sends = f"sends {human_bytes(group.sent)}, {human_bytes(group.sent_a_day)} a day"
    serves = f"sends {human_bytes(group.server_sent)}; receives {human_bytes(group.server_received)}"
    if plan.people > 1:
        serves += f", or up to {human_bytes(group.server_received_max)} if members never meet"
    sent, received = (human_bytes(one + group.relayed) for one in (group.server_sent, group.server_received))
    relays = f"if routers make it relay for everybody, it sends {sent} and receives {received}"
    rows = [("end", f"{last:%A} {last.day} {last:%B %Y}: {took} for {who} with {plan.hours:g} h a day")]
    if plan.people > 1:
        rows += [("", f"their days begin within {group.apart:g} h (--apart)"), ("gain", gain)]
    rows.append(("each member", f"{sends}; receives {human_bytes(group.received)}, with its downloads"))
    if costs.founders_bytes > 0:
        rows.append(("", f"you also send the data once: {human_bytes(costs.founders_bytes)}"))
    rows.append(("the server", serves))
    if plan.people > 1:
        rows.append(("", relays))
    return [*rows, ("", f"{human_bytes(server.disk_bytes(manifest))} of disk for the model")]


def shortfall(manifest: Manifest, options: dict[str, Any]) -> list[str]:
    """Say so if the text ends a group's run well before the days that `options` give it."""
    group = group_options.plan_options(options)["group"]
    if manifest.summaries is Summaries.COMBINED:
        return []
    if group is None or options["tokens"] or GroupCosts(manifest).days > 0.85 * group.days:
        return []
    rows = [("note", f"the text is used up before {group.days:g} days; more text gives a better model")]
    alone_s = Costs(manifest).seconds(1) or 0.0
    has_one_text = manifest.task_config.get("data", "own") != "own"
    if group.people > 1 and has_one_text and alone_s <= 3600 * group.hours * group.days:
        rows.append(
            ("", f"one computer is enough: it needs {in_hours(alone_s)}, and a group gets no better model")
        )
    return indented(rows)


def _more_help(dates: Dates) -> str:
    if dates.tokens_max < 1.25 * dates.tokens:
        return "ends the run sooner, as the text is too short for more tokens"
    return f"makes a better model by the same date, with up to {rounded(dates.tokens_max)} tokens"


def _text_needed(manifest: Manifest) -> str:
    from p2ptrain.planning.text import BYTES_PER_TOKEN, EPOCHS_MAX, TUNING_EPOCHS

    assert manifest.plan is not None
    token_bytes = manifest.plan.token_bytes or BYTES_PER_TOKEN
    passes = TUNING_EPOCHS if manifest.task_config.get("model") else EPOCHS_MAX
    once = manifest.tokens * token_bytes
    known = "measured" if manifest.plan.token_bytes else "assumed"
    return (
        f"{human_bytes(once)}, or {human_bytes(once / passes)} read {passes} times; "
        f"{token_bytes:.1f} bytes a token ({known})"
    )


def _trade_rows(manifest: Manifest, computers: int) -> _Rows:
    """Show what other numbers of cycles would send and gain, if they would change anything."""
    if manifest.plan is None or not manifest.plan.cycle_steps or not manifest.tokens or computers < 2:
        return []
    chosen = round(manifest.swarm_steps / manifest.plan.cycle_steps)
    lines: dict[str, str] = {}
    for cycles in sorted({max(25, chosen // 4), max(25, chosen // 2), chosen, 2 * chosen}):
        other = with_cycles(manifest, cycles)
        sent = GroupCosts(other).sent if manifest.plan.people else Costs(other).sent(computers) or 0.0
        speedup = Costs(other).speedup(computers)
        trade = f"{human_bytes(sent):>7} each, and {computers} are {speedup:.1f} times as fast"
        if cycles == chosen or trade not in lines:
            lines[trade] = f"{cycles:<5} {trade}{' (chosen)' if cycles == chosen else ''}"
    return [("" if at else "--cycles", line) for at, line in enumerate(lines.values()) if len(lines) > 1]


def _reason(manifest: Manifest, uplink: float, *, is_brief: bool) -> str:
    """Explain the strategy if it is the one that a plan would choose."""
    assert manifest.plan is not None
    if manifest.plan.people:
        return ", which keeps the work of people who come and go"
    facts = manifest.plan.parameters, manifest.plan.step_s, uplink
    bits = rounds.bits_per_step(*facts)
    is_large = rounds.is_large(*facts, is_pretrained=bool(manifest.task_config.get("model")))
    if is_large and manifest.strategy == "gossip" and manifest.task_config.get("data", "own") == "own":
        return ", as members bring their own files; with --people or --share-data, it would be diloco"
    if manifest.strategy != ("diloco" if is_large else "gossip"):
        return ""
    carried = f"{bits:.2g}" if bits < 10 else f"{bits:.0f}"
    needed = rounds.DILOCO_BELOW_BITS
    if is_large and bits >= needed:
        return ", as a GPT of this size learns faster with it than with gossip"
    if is_brief:
        return ", as the uplink is too slow for gossip" if is_large else ""
    return f", as the uplink carries {carried} bits per parameter and step; gossip needs {needed:g}"


def _exchanges(costs: Costs, computers: int) -> str:
    pair, many = (
        f"{human_bytes(costs.exchanged(count))} every {lasting(costs.interval_s(count))}"
        for count in (2, computers)
    )
    return pair if pair == many else f"{pair} in a pair; {many} with {computers} computers"


def member_lines(manifest: Manifest, config: Config, pace: Pace | None = None) -> list[str]:
    """Tell someone who is about to join about the model, the data, downloads, disk space and time."""
    if not manifest.reads_files:
        return []
    task = {name: clean(str(value), 300) for name, value in manifest.task_config.items()}
    rows, downloads = [("model", task.get("about", ""))], []
    if isinstance(size := manifest.task_config.get("base_bytes"), int):
        where = f"at revision {task['revision'][:12]}" if task.get("revision") else "from members"
        downloads.append(f"{task.get('model')} {where}: {human_bytes(size)}, licence {task.get('licence')}")
    if not manifest.shares_data:
        which = "your own" if manifest.has_own_data else "the same as the founder's"
        rows.append(("data", f"{which} (--data); files stay here, but weights can reveal their contents"))
        if manifest.learns_from_all:
            rows.append(
                ("", "members learn how many examples you have, and the model's score on your held-out ones")
            )
        if manifest.has_own_data and manifest.task != "text":
            rows.append(
                ("", "they learn the names of further classes or columns only if you ask to add those")
            )
        rows += [("" if at else "summary", one) for at, one in enumerate(what_a_summary_reveals(manifest))]
        rows += [("meeting", rule)] if (rule := who_must_meet(manifest)) else []
    elif sources := task.get("sources"):
        licence = f"; licence {task['data_licence']}" if task.get("data_licence") else ""
        rows.append(("data", f"{sources}{licence}; you need none"))
    elif source := task.get("source", "").removeprefix(HUB_PREFIX).partition("@")[0]:
        rows.append(
            ("data", f"{source} from Hugging Face, licence {task.get('data_licence')}; you need none")
        )
    else:
        rows.append(("data", "the founder's, sent by members; you need none"))
    if manifest.plan is None:
        return indented([*rows, *(("downloads", one) for one in downloads)])
    costs, plan = Costs(manifest), manifest.plan
    has_rounds = manifest.strategy == "diloco"
    downloads.append(f"{'up to ' if has_rounds else ''}{human_bytes(costs.joining_bytes)} of weights")
    if manifest.shares_data:
        data = human_bytes(costs.downloaded_data(plan.people or 1))
        downloads.append(f"up to {data} of data, piece by piece as you train")
    rows += [("" if at else "downloads", one) for at, one in enumerate(downloads)]
    rows.append(("disk", f"about {_disk(costs, config)}"))
    if stays_awake(config, manifest):
        rows.append(("sleep", AWAKE))
    rows += _memory_rows(manifest)
    if pace is not None and pace.ends is not None:
        rows.append(("time", f"{_length(manifest)}; it {overview.time(manifest, pace)}; leave at any time"))
    elif plan.people and manifest.tokens:
        group = GroupCosts(manifest)
        took = f"{plural(group.whole_days, 'day')} of {plan.hours:g} h"
        if group.days < 1:
            took = in_hours(3600 * group.days * plan.hours)
        planned = f"planned as {took} for {plural(plan.people, 'member')} on {clean(plan.device)}"
        rows.append(("time", f"{_length(manifest)}, {planned}; leave at any time"))
        return indented(rows + _limited_rows(manifest, config))
    took = f"; the founder's {plan.device} needs {in_hours(costs.seconds(1))}" if costs.seconds(1) else ""
    shorter = " alone, and every member shortens that" if manifest.tokens else ""
    return indented([*rows, ("time", f"{_length(manifest)}{took}{shorter}; leave at any time")])


def traffic(manifest: Manifest, config: Config, budget: int) -> str:
    """Describe a member's daily traffic. `budget` is the result of `budget_for`."""
    if manifest.plan and manifest.summaries is Summaries.COMBINED:
        return _summary_traffic(Costs(manifest))
    per_day, own = manifest.plan and Costs(manifest).sent_per_day, config.limits.budget
    if not per_day:
        return overview.daily_traffic(manifest, config)
    raised = f", for which {BUDGET} rises from {own} to {Size(budget)}" if budget > own else ""
    if manifest.plan and manifest.plan.people and manifest.tokens:
        group = GroupCosts(manifest)
        serving = (
            f", and up to {human_bytes(SERVED_ARRIVALS * Costs(manifest).joining_bytes)} a day to newcomers"
        )
        if group.days < 1:
            return f"about {human_bytes(group.sent)} in all{serving}{raised}"
        daily = f"about {human_bytes(group.sent_a_day)} each way in {group.hours:g} h"
        return f"{daily}, {human_bytes(group.sent)} in all{serving}{raised}"
    if budget <= own and 0 < own < Costs(manifest).budget:
        return (
            f"about {own} of weights a day, by your {BUDGET}; the plan needs {Size(Costs(manifest).budget)}"
        )
    return overview.daily_traffic(manifest, config) + raised


def budget_for(home: Home, manifest: Manifest) -> int:
    """Return the budget to set for a plan, or 0 to leave it: a user's own choice is never changed."""
    try:
        current = next(one for one in settings.show(home.config).settings if one.name == BUDGET)
    except ConfigError:  # `start` reports it
        return 0
    needed = Costs(manifest).budget if manifest.plan else 0
    return needed if current.origin == "default" and needed > Config().limits.budget else 0


def set_budget(home: Home, budget: int) -> None:
    """Apply the result of `budget_for`."""
    if budget:
        settings.write(home.config, BUDGET, str(Size(budget)))
        undo = f"p2ptrain config set {BUDGET} {Config().limits.budget}"
        warn(f"set {BUDGET} to {Size(budget)} a day for this plan; to undo that: {undo}")


def budget_note(manifest: Manifest, config: Config, *, is_set: bool = False) -> list[str]:
    """Return a line if the plan needs more than the current budget. `is_set`: starting it raises that."""
    if manifest.plan and manifest.plan.people and manifest.tokens:
        return indented(_limited_rows(manifest, config))
    needed, own = Costs(manifest).budget, config.limits.budget
    outcome = "starting or joining sets it" if is_set else "members exchange less, and gain little"
    lacks = f"the plan needs {BUDGET} = {Size(needed)} a day, but it is {own}: {outcome}"
    return indented([("budget", lacks)] if 0 < own < needed else [])


def limit_lines(manifest: Manifest, config: Config) -> list[str]:
    """Return a line if the user's own limits keep it from part of a group's run."""
    is_group = manifest.plan and manifest.plan.people and manifest.tokens
    return indented(_limited_rows(manifest, config)) if is_group else []


def _limited_rows(manifest: Manifest, config: Config) -> _Rows:
    """Say how far the user's own limits let it take part in a group's run, if not fully."""
    group, limits = GroupCosts(manifest), config.limits
    days = max(1.0, group.days)
    # Without a slice, a member sends and receives only half as much in the rounds.
    needs = {
        "per_day": group.received / days,
        "per_month": group.received * min(1.0, server.MONTH_DAYS / days),
    }
    if limits.budget != Config().limits.budget:  # or else the plan sets it
        needs["budget"] = group.sent_a_day / 2
    shares = [(getattr(limits, name) / need, name) for name, need in needs.items() if getattr(limits, name)]
    share, name = min(shares, default=(1.0, ""))
    text = f"your limits.{name} lasts for about {100 * share:.0f} % of those hours; then this computer rests"
    return [("budget", text)] if share < 1 else []


def _length(manifest: Manifest) -> str:
    if manifest.tokens:
        return f"{rounded(manifest.tokens)} tokens"
    if manifest.plan and manifest.summaries is Summaries.COMBINED and not manifest.steps:
        limit = f"at most {manifest.plan.steps:,} steps for {manifest.plan.examples:,} chats"
        if manifest.task_config.get("memorise"):
            return f"until each member's answers are right; {limit}"
        return f"{chat_steps.PASSES} passes over each member's chats: {limit}"
    tokens = f" ({rounded(manifest.steps * manifest.step_tokens)} tokens)" if manifest.step_tokens else ""
    return (
        f"{manifest.steps:,} steps{tokens} on each computer"
        if manifest.steps
        else "until the loss stops falling"
    )


def _limit(budget: int) -> str:
    return f"{Size(budget)} a day each way ({BUDGET})" if budget else "what the uplink allows"


def indented(rows: _Rows) -> list[str]:
    return [f"  {name:<12} {text}" for name, text in rows]
