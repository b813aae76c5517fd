"""What joining a swarm takes and gives, in full and in brief. `budget` is what joining sets, if anything."""

from p2ptrain.control.overview import Pace
from p2ptrain.home.config import Config
from p2ptrain.net.admission.swarm_state import Profile
from p2ptrain.net.trust.identity import Identity, nickname
from p2ptrain.operations.frontend import LINE_CHARS_MAX
from p2ptrain.operations.plans import in_brief as plan_in_brief
from p2ptrain.operations.plans import plan_text
from p2ptrain.operations.tasks.listing import catalogue, data_label
from p2ptrain.planning import overview
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.types import clean


def in_full(
    manifest: Manifest,
    config: Config,
    identity: Identity,
    profile: Profile | None,
    budget: int,
    pace: Pace | None = None,
) -> list[str]:
    task, strategy = clean(manifest.task, LINE_CHARS_MAX), clean(manifest.strategy)
    listed = next((entry for entry in catalogue() if entry.name == manifest.task), None)
    about = f": {listed.title}; data: {data_label(listed.needs)}" if listed else ", a module you must install"
    about = "" if listed and manifest.shares_data else about
    return [
        f"  trains       {overview.subject(manifest)}, on {overview.data(manifest)}",
        f"  task         {task}{about}",
        *plan_text.member_lines(overview.at_pace(manifest, pace), config, pace),
        f"  strategy     {strategy}: see `p2ptrain strategy show {strategy}`",
        *_give_and_take(config, identity, profile, plan_text.traffic(manifest, config, budget)),
    ]


def in_brief(
    manifest: Manifest,
    config: Config,
    identity: Identity,
    profile: Profile | None,
    budget: int,
    pace: Pace | None = None,
) -> list[str]:
    traffic = plan_text.traffic(manifest, config, budget)
    name = f"the name {config.name or nickname(identity.peer)}"
    rows = [
        *plan_in_brief.member_rows(manifest),
        *overview.costs(manifest, config, pace, traffic),
        *overview.seen(name, has_page=profile is not None, is_open=bool(profile and profile.invite)),
    ]
    return [*plan_text.indented(rows), *plan_text.limit_lines(manifest, config)]


def _give_and_take(config: Config, identity: Identity, profile: Profile | None, traffic: str) -> list[str]:
    """Describe what membership takes and gives, under this computer's own limits."""
    limits = config.limits
    duty = min(limits.duty, limits.in_use.duty)
    battery = "" if config.when.on_battery else ", none on battery"
    if config.network.relay:
        traffic += (
            f", and {f'up to {limits.relay_per_day}' if limits.relay_per_day else 'any amount'} as a relay"
        )
    if limits.per_day:
        traffic = f"at most {limits.per_day} a day"
    if limits.per_month:
        traffic += f"; at most {limits.per_month} a month"
    name = config.name or nickname(identity.peer)
    licence = f" ({clean(profile.licence, LINE_CHARS_MAX)})" if profile and profile.licence else ""
    lines = [
        f"  you give     computing time: at most {duty} while you use this computer{battery}",
        f"               traffic: {traffic}; see `p2ptrain config list`",
        f"  you get      the model that all members train{licence}: `p2ptrain try`, `p2ptrain export`",
        f"  others see   your IP address, the name {name}, your training results; never files or programs",
        "               your GPU's model and speed, p2ptrain's version, when you train, and kinds of failure",
    ]
    if profile is not None:
        lines.append(
            "  in public    that name and your contribution, unless: `p2ptrain config set credit false`"
        )
        lines.append("               your IP address, if new members can join through this computer")
    return lines
