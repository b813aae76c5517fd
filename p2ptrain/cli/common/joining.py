"""The steps of joining a swarm, for `join`, `bootstrap` and the first `start`."""

import sys
import time
from collections.abc import Callable, Collection
from contextlib import suppress

import click

from p2ptrain.cli.common import keyboard, terms
from p2ptrain.cli.common.consent import ask_about
from p2ptrain.cli.common.front_door import neighbours
from p2ptrain.cli.common.output import say, warn
from p2ptrain.control.api import Account, Status
from p2ptrain.coordination.result import has_common_model
from p2ptrain.display import brevity, overview
from p2ptrain.home import consent, damage
from p2ptrain.home.config import Config, load_config
from p2ptrain.home.home import Home, modules_of, untrusted_module_error
from p2ptrain.home.result import ResultFile
from p2ptrain.home.swarms import OwnData, SwarmFolder, Swarms, new_seed, own_identity
from p2ptrain.migrations.manifest import read_manifest
from p2ptrain.migrations.state import openings
from p2ptrain.net.admission.admitting import Welcome
from p2ptrain.net.admission.invite import Invite
from p2ptrain.net.admission.invite_link import TEXT_CHARS_MAX, Invitation, read_invitation
from p2ptrain.net.admission.swarm_state import SwarmState, read_state
from p2ptrain.net.interfaces import usable_interfaces
from p2ptrain.net.reach.firewall import HIDES_SWARMS
from p2ptrain.net.trust.certificates import Role
from p2ptrain.net.trust.identity import Identity
from p2ptrain.node import strategies
from p2ptrain.operations.data.files import check_compatible, resolve_data_path
from p2ptrain.operations.frontend import LINE_CHARS_MAX
from p2ptrain.operations.home import settings_or_defaults
from p2ptrain.operations.plans import fit, in_brief, plan_text
from p2ptrain.operations.plans.consent import agree
from p2ptrain.operations.privacy import replacing, screen
from p2ptrain.operations.swarms.joining import (
    current_manifest,
    current_membership,
    find_invitation,
    obstacle_to_start,
    outcome_in,
    planned,
    redeem_invitation,
    what_follows,
)
from p2ptrain.operations.tasks.loading import allow_swarms_import, warn_if_missing
from p2ptrain.planning.overview import overview_of
from p2ptrain.protocol.errors import InviteError, UnreachableError
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.types import clean
from p2ptrain.trainer import swarm_files
from p2ptrain.trainer.task import check_known

INVITE_HINT = "ask the swarm's founder to run `p2ptrain invite` and send you the invite"

GET_THE_MODEL = "`p2ptrain export` fetches the finished model"

PASTE_GAP_S = 0.1
"""Lines that arrive within this time belong to one paste (guess)."""


class NothingNearbyError(UnreachableError):
    """No swarm is visible on the local network."""


def accept_welcome(
    home: Home,
    welcome: Welcome,
    invite: Invite | None,
    *,
    ask: bool = True,
    data: str = "",
    trusted: Collection[str] = (),
    running: Status | None = None,
    starts: bool = True,
    insists: bool = False,
    here: bool = False,
    yes: bool = False,
) -> tuple[SwarmFolder, str]:
    """Show the terms, and become a member. Also return what the user must do before training, if anything.

    The caller then `starts` training, `here` in the terminal or in the background. If the user `insists`,
    it does so even with too little memory. Raises as `confirm_membership` and `save_membership` do.
    """
    manifest = planned(welcome)
    is_over = outcome_in(welcome) is not None and has_common_model(manifest)
    # A friend's files still add to the model, and experiments follow each other.
    may_add = manifest.experiment or (manifest.has_own_data and (data or (ask and not is_public(invite))))
    if is_over and not (insists or may_add):
        folder = _join_for_the_model(home, welcome, invite, trusted, ask=ask, data=data)
        return folder, GET_THE_MODEL
    config = settings_or_defaults(home)
    budget = plan_text.budget_for(home, manifest)
    lacks = fit.shortages(manifest, config)
    is_held_back = bool(lacks) and not insists
    plan = what_follows(running, here=here) if starts and not is_held_back else ""
    identity = own_identity(home)
    with replacing.before_joining(home, manifest) as files, swarm_files.using(files):
        path = confirm_membership(
            welcome,
            identity,
            ask=ask,
            data=data,
            config=config,
            plan=plan,
            budget=budget,
            lacks=lacks,
            yes=yes,
        )
    folder = save_membership(home, welcome, invite, trusted, ask=ask, data=path, budget=budget)
    obstacle = obstacle_to_start(folder, running)
    if is_over and manifest.needs_files and not folder.own_data().path:
        obstacle = f"{GET_THE_MODEL}; to train it on your files: {obstacle}"
    if is_held_back and not obstacle:
        obstacle = "the model was not downloaded; to try in spite of the memory: `p2ptrain start`"
    return folder, obstacle


def is_public(invite: Invite | None) -> bool:
    return invite is not None and invite.is_uncounted


def visit(home: Home, text: str, trusted: Collection[str], *, yes: bool) -> SwarmFolder:
    """Return an invite's swarm, and join it without training if this computer is no member yet."""
    invitation = find_invitation(home, text)
    if folder := current_membership(home, invitation):
        return folder
    welcome, invite = redeem_invitation(invitation, own_identity(home))
    return _join_for_the_model(home, welcome, invite, trusted, ask=not yes and sys.stdin.isatty())


def _join_for_the_model(
    home: Home,
    welcome: Welcome,
    invite: Invite | None,
    trusted: Collection[str],
    *,
    ask: bool,
    data: str = "",
) -> SwarmFolder:
    """Join a swarm in which this computer will not train, and so has no costs to agree to."""
    manifest, show = planned(welcome), warn if ask else say
    _introduce(welcome, show)
    rows = [*in_brief.member_rows(manifest), ("others see", "your IP address and a nickname")]
    rows += [("anyone", "may join, and copy the model")] if is_public(invite) else []
    show("\n".join(plan_text.indented([*rows, ("then", "nothing is trained here")])))
    if ask:
        click.confirm("Join?", default=True, abort=True, err=True)
    if data:
        warn(f"{data} is not used; to train all the same, run `p2ptrain start --data` with it")
    return save_membership(home, welcome, invite, trusted, ask=ask)


def _introduce(welcome: Welcome, show: Callable[[str], None]) -> None:
    """Name the swarm, and say so if its run has ended. Raises ManifestError for unknown code."""
    manifest = planned(welcome)
    check_known(manifest.task)
    strategies.check_known(manifest.strategy)
    state = read_state(welcome.membership.root_key, welcome.state)
    rows = [("swarm", f"{manifest.name} ({welcome.membership.swarm.hex()[:8]})")]
    rows += [("about", clean(state.description, LINE_CHARS_MAX))] if state.description else []
    rows += overview.rows(overview_of(manifest, Account(), outcome_in(welcome)))
    for line in plan_text.indented(rows):
        show(line)


def join_once(home: Home, text: str, trusted: Collection[str]) -> SwarmFolder:
    """Return an invite's swarm, redeeming the invite only if this node is not a member yet.

    A service passes the same invite at every start, whether or not an issuer is online.
    """
    invitation = find_invitation(home, text)
    if folder := current_membership(home, invitation):
        return folder
    welcome, invite = request_membership(home, own_identity(home), invitation, ask=False)
    return save_membership(home, welcome, invite, trusted, ask=sys.stdin.isatty())


def request_membership(
    home: Home, identity: Identity, invitation: Invitation | None, *, ask: bool
) -> tuple[Welcome, Invite | None]:
    """Return an issuer's reply, and the invite that was used, if any."""
    if invitation is None:
        try:
            return join_nearby(home, identity, ask=ask), None
        except NothingNearbyError as error:
            if not ask:
                raise
            say(error.message)
        invitation = prompt_for_invite()
    return redeem_invitation(invitation, identity)


def prompt_for_invite() -> Invitation:
    """Prompt for a link, an invite or a whole message. Raise InviteError if it is invalid."""
    text = line = click.prompt("Paste the invite", err=True)
    while len(text) < TEXT_CHARS_MAX:
        with suppress(InviteError):
            if read_invitation(text).invite is not None:
                break
        if not line.strip() and not keyboard.has_input(PASTE_GAP_S):
            break
        if keyboard.has_input(PASTE_GAP_S):
            line = sys.stdin.readline()
        else:
            line = click.prompt("Paste the rest, or press Enter", default="", show_default=False, err=True)
        text += f"\n{line}"
    time.sleep(PASTE_GAP_S)  # for the rest of the paste
    keyboard.discard_input()
    return read_invitation(text)


def confirm_membership(
    welcome: Welcome,
    identity: Identity,
    *,
    ask: bool,
    data: str = "",
    config: Config | None = None,
    plan: str = "",
    budget: int = 0,
    lacks: Collection[str] = (),
    yes: bool = False,
) -> str:
    """Explain what joining means and let the user decide. Return the data path, prompting for it if needed.

    `plan` says what happens after joining. `budget` is the daily traffic budget that joining sets, if any.
    `lacks` says which memory is too small here. With `yes`, the user has agreed to whatever is shown.

    Raises:
        ManifestError: the task or the strategy is not installed.
        click.Abort: the user declined.
    """
    manifest = planned(welcome)
    show = warn if ask else say  # users must see what they agree to, even with `-q`
    state = read_state(welcome.membership.root_key, welcome.state)
    _introduce(welcome, show)
    describe = terms.in_brief if brevity.is_on() else terms.in_full
    for line in describe(manifest, config or Config(), identity, state.profile, budget, welcome.pace):
        show(line)
    if plan:
        show(f"  then         {plan}")
    warn_if_missing(manifest.task)
    for shortage in lacks:
        warn(f"too little memory: {shortage}")
    is_shown = manifest.needs_files and bool(data)
    if is_shown:
        show("\n".join(_what_leaves(manifest, state, data, yes=yes)))
    if ask:
        click.confirm(brevity.with_more("Join?"), default=not lacks, abort=True, err=True)
    if manifest.shares_data and data:
        warn(f"{data} is not used: this swarm has its own data")
        data = ""
    if ask and manifest.needs_files and not data:
        data = resolve_data_path(click.prompt("File or folder to train on", "", show_default=False, err=True))
        if data:
            ask_about(_what_leaves(manifest, state, data, yes=False), yes=False)
    elif not is_shown:
        check_compatible(manifest, data, yes=yes)
    return data


def _what_leaves(manifest: Manifest, state: SwarmState, path: str, *, yes: bool) -> list[str]:
    """Return the screen on a newcomer's files. Raises ConfigError if they do not fit the swarm."""
    check_compatible(manifest, path, yes=yes)
    lines = screen.short(manifest, path, swarm_files.current().folder, is_founder=False)
    is_told = brevity.is_on() and state.profile is not None and bool(state.profile.invite)  # among the terms
    if openings(state) and not is_told:
        lines.append("this swarm is public: anyone may join, and copy the model")
    return lines


def save_membership(
    home: Home,
    welcome: Welcome,
    invite: Invite | None,
    trusted: Collection[str],
    *,
    ask: bool,
    data: str = "",
    budget: int = 0,
) -> SwarmFolder:
    """Save a membership, along with an issuer's invite, which the founder must see.

    `data` and `budget` are as in `confirm_membership`.

    The user must approve every local module that the swarm runs, through `trusted` or at a prompt.

    Raises:
        ManifestError: a module is not trusted and `ask` is false.
        click.Abort: the user declined.
    """
    for module in modules_of(read_manifest(welcome.manifest)).values():
        if module not in trusted:
            if not ask:
                raise untrusted_module_error(module, f"--trust {clean(module)}")
            warn(f"  runs here    `{clean(module)}`: whichever module has that name on this computer")
            click.confirm("Do you know this module and want to run it?", default=False, abort=True, err=True)
    known = [one.path for one in Swarms(home.swarms).all()]
    state = read_state(welcome.membership.root_key, welcome.state)

    def furnish(folder: SwarmFolder) -> None:
        if folder.path not in known:
            replacing.begin(home, read_manifest(current_manifest(welcome)), folder.files)
            consent.give(folder, state)
            if is_public(invite):
                consent.allow_public(folder)
        if folder.stage() > 1:
            agree(folder, current_manifest(welcome))
        if invite is not None and invite.role is Role.ISSUER:
            folder.save_claim(invite)
        if data:
            folder.save_own_data(OwnData(data))
        plan_text.set_budget(home, budget)

    folder = Swarms(home.swarms).add(welcome, new_seed(), furnish)
    if ended := outcome_in(welcome):
        ResultFile(folder).note(ended)
    replacing.refresh(home, folder)
    allow_swarms_import(folder)
    damage.take_inventory(folder)
    manifest = folder.manifest()
    say(f"joined `{manifest.name}`: task {manifest.task}, strategy {manifest.strategy}")
    return folder


def join_nearby(home: Home, identity: Identity, *, ask: bool) -> Welcome:
    """Find a swarm on the local network and ask to join it. Without `ask`, there must be exactly one.

    Raises:
        P2PTrainError: no swarm was found, or the request was refused.
    """
    interfaces = usable_interfaces(load_config(home.config).network.listen)
    if not interfaces:
        raise NothingNearbyError("this computer is not on a local network", INVITE_HINT)
    found = neighbours.find(interfaces, identity)
    if not found:
        raise NothingNearbyError(
            "no swarm is visible on the local network",
            "ask the founder to start p2ptrain and run `p2ptrain swarm visible`, or join by invite; "
            + HIDES_SWARMS,
        )
    return neighbours.ask_to_join(neighbours.choose(found, ask=ask), identity)
