"""Says what a summary reveals and who must be online when, and withdraws or drops a summary."""

from typing import TYPE_CHECKING

from msgspec.structs import replace

from p2ptrain.coordination.different_data.meeting import rule_of
from p2ptrain.home.home import Home
from p2ptrain.operations.frontend import say
from p2ptrain.operations.home import notify_daemon
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.summaries import AUTHORS_MAX
from p2ptrain.protocol.traits import Summaries
from p2ptrain.protocol.types import PeerId
from p2ptrain.trainer.file_tasks import about

if TYPE_CHECKING:
    from p2ptrain.home.swarms import SwarmFolder
    from p2ptrain.net.admission.swarm_state import SwarmState
    from p2ptrain.protocol.summaries import Entry


def what_a_summary_reveals(manifest: Manifest) -> list[str]:
    """Return the sentences that a member should read before its summary leaves; none for other swarms."""
    if not manifest.summaries:
        return []
    task = about(manifest.task)
    keepers = "with a server, all" if manifest.summaries is Summaries.SPARE else "members and the server"
    first = f"{keepers} keep {task.summary}, until `p2ptrain swarm summaries withdraw`"
    return [first, *task.summary_reveals(manifest.task_config)]


def who_must_meet(manifest: Manifest) -> str:
    """Say when members with their own files must be online together; empty for other swarms."""
    return rule_of(manifest) if manifest.needs_files and manifest.has_own_data else ""


def check_solved(folder: SwarmFolder) -> None:
    if not folder.manifest().summaries:
        raise ConfigError(
            f"`{folder.title}` has no summaries",
            "they are for tables, and for pictures or chats with a pretrained `model`",
        )


def standings(home: Home, folder: SwarmFolder) -> dict[PeerId, tuple[Entry, str]]:
    """Return the entries on this computer, each with why its summary does not count, or else "".

    This does not rely on the daemon, which may not have run since the user's last decision.
    """
    from p2ptrain.daemon.peers.peer_registry import PeerRegistry
    from p2ptrain.home import summaries
    from p2ptrain.protocol.summaries import Entry

    revocations, me = folder.revocations(), folder.membership().member.peer
    reasons = dict.fromkeys(PeerRegistry(home.peers).banned, "banned here")
    reasons |= {me: "withdrawn"} if summaries.is_withdrawn(folder) else {}
    found = {}
    for peer, signed in summaries.SummaryStore(folder).entries.items():
        entry = summaries.in_stage(signed, folder.stage())
        lacks = "" if entry.summary else "too few examples" if entry.data else "withdrawn"
        if not entry.summary and (entry.local_round or signed.entry.summary):
            lacks = "not trained yet"
        is_void = revocations.removes(signed.member)
        found[peer] = entry, "revoked" if is_void else reasons.get(peer, lacks)
    dropped = map(PeerId, folder.swarm_state().dropped)
    return found | {peer: (Entry(peer), "dropped by the founder") for peer in dropped}


def withdraw(home: Home, folder: SwarmFolder, *, undo: bool) -> None:
    from p2ptrain.home import summaries

    check_solved(folder)
    summaries.set_withdrawn(folder, not undo)
    if folder.manifest().summaries is Summaries.COMBINED:
        kept = "exported models keep what they learnt from it, and so do adapters that were trained beside it"
        say("your chats will be learnt again" if undo else f"your adapter is withdrawn; {kept}")
        return notify_daemon(home, folder)
    if undo:
        say("your files will be summarised again")
    else:
        say("your summary is withdrawn: members delete it, and make their model without it")
        say("models that they have exported keep what they learnt from it")
    if not (undo or folder.manifest().summaries is Summaries.SOLVED):
        say("p2ptrain still trains on your files while it runs here, and the model keeps what it has learnt")
    return notify_daemon(home, folder)


def drop(home: Home, folder: SwarmFolder, peer: str, *, undo: bool) -> None:
    from p2ptrain.operations.swarms.members import find_member

    check_solved(folder)
    folder.need_root()
    named = find_member(home, folder, peer, also=standings(home, folder))  # an author may be forgotten
    member = named.peer

    def change(state: SwarmState) -> SwarmState:
        others = tuple(one for one in state.dropped if one != member)
        if len(others) >= AUTHORS_MAX and not undo:
            raise ConfigError(f"{AUTHORS_MAX} summaries are dropped: no more fit", "`p2ptrain swarm revoke`")
        return replace(state, dropped=others if undo else (*others, member))

    folder.decide(change)
    outcome = "counts again once it is online" if undo else "is dropped, and so is any that it sends later"
    say(f"the summary of {named} {outcome}")
    notify_daemon(home, folder)
