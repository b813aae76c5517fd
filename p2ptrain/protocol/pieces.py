"""Says which pieces an effect needs."""

from p2ptrain.protocol.effects import Effect
from p2ptrain.protocol.shared_effects import Aggregate, Apply, OpenShared, ReadShared, Screen
from p2ptrain.protocol.spot_check import SpotCheck
from p2ptrain.protocol.types import BlobId


def pieces_read_by(effect: Effect) -> list[BlobId]:
    """Return the pieces that must exist until the trainer has answered an effect."""
    named: list[BlobId | None] = []
    match effect:
        case Screen():
            named = [effect.mean]
        case Apply():
            named = [blob for _, blob in effect.means]
        case Aggregate():
            named = [effect.claimed, *(blob for _, blob in effect.parts)]
        case OpenShared() | ReadShared():
            named = [effect.snapshot, *effect.snapshot_parts]
        case SpotCheck():
            named = [blob for claim in effect.claims for blob in claim.pieces]
    return [blob for blob in named if blob is not None]
