"""Changes the swarm's public description."""

from msgspec.structs import replace

from p2ptrain.daemon.peers.invites import Invites
from p2ptrain.home.swarms import SwarmFolder
from p2ptrain.net.admission.swarm_list import Listing, sign_listing, withdraw_listing
from p2ptrain.net.admission.swarm_state import Profile, SwarmState
from p2ptrain.net.trust.certificates import wall_clock


def set_profile(folder: SwarmFolder, profile: Profile | None) -> None:
    """Sign the profile and its listing together, and revoke a public invite that is no longer offered."""
    root, manifest, now = folder.need_root(), folder.manifest(), wall_clock()
    before = folder.swarm_state().profile
    if before and before.invite and not (profile and profile.invite):
        Invites(folder).revoke(before.invite)

    def change(state: SwarmState) -> SwarmState:
        if profile is None or not profile.listed:
            return replace(state, profile=profile, listing=withdraw_listing(root, state.listing, now))
        listing = Listing(name=manifest.name, task=manifest.task, strategy=manifest.strategy, profile=profile)
        return replace(state, profile=profile, listing=sign_listing(root, listing, state.listing, now))

    folder.decide(change)
