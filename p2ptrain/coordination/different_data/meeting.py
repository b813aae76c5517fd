"""Members that must be online together to learn from each other's files: who has not met whom."""

from p2ptrain.coordination.contract import Context
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.traits import Summaries
from p2ptrain.protocol.types import PeerId, Seconds, plural

RETURN_S: Seconds = 600.0
"""A member that has stopped restarts for a newcomer. This is time enough to load its model again (guess)."""

RULE = (
    "members learn from each other's files only while they are online together; a server does not carry that"
)
TUNING_RULE = (
    "members fine-tune the model only while they are online together; a server carries only the head"
)


SERVER_RULE = "with a server, members can come at different times; without one, they must be online together"


def is_needed(manifest: Manifest) -> bool:
    """Return whether members learn from each other's files only while they are online together."""
    is_carried = manifest.has_history or manifest.summaries.replace_strategy
    return manifest.needs_files and manifest.has_own_data and not is_carried


def rule_of(manifest: Manifest) -> str:
    """Say when members with their own files must be online together."""
    if manifest.summaries is Summaries.SPARE or not is_needed(manifest):
        return SERVER_RULE
    return TUNING_RULE if manifest.summaries.give_head else RULE


def _has_trained_alone(ctx: Context, peer: PeerId) -> bool:
    score = ctx.scores.saved.table.get(peer)
    return score is None or score.loss is None


def ended_apart(ctx: Context, *, was_alone: bool = False) -> list[PeerId]:
    """Return the members in reach that have finished, if they or this one have only trained alone."""
    was_alone |= _has_trained_alone(ctx, ctx.me)
    here = (peer for peer in ctx.scores.others if ctx.membership.reachable(peer, ctx.now))
    return [peer for peer in here if ctx.has_finished(peer) and (was_alone or _has_trained_alone(ctx, peer))]


def apart_warning(ctx: Context, *, has_finished: bool) -> str:
    """Say so if this member trains or has trained without the others, or one is away that it has not met.

    Members that are away for long are forgotten, so a server is enough to show that others may exist.
    """
    membership = ctx.membership
    if not is_needed(ctx.manifest) or len(membership.members) == 1:
        return ""
    if ctx.manifest.summaries is Summaries.SPARE and membership.has_server:
        return ""
    rule = rule_of(ctx.manifest)
    others = [peer for peer in membership.trainers if peer != ctx.me and ctx.trusts(peer)]
    away = [peer for peer in others if not membership.reachable(peer, ctx.now)]
    if len(away) == len(others) and (not has_finished or _has_trained_alone(ctx, ctx.me)):
        return f"no other member is online: {rule}"
    unmet = [peer for peer in away if _has_trained_alone(ctx, peer)]
    return f"the model lacks the files of {plural(len(unmet), 'absent member')}: {rule}" if unmet else ""
