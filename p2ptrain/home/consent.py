"""For which audience a member has agreed to train on its private files, and whether a model is private.

The file `consent` has the number of times that the swarm had been opened to anyone when the user agreed.
The founder has the file once it has let others come. Invariants:

- A member with its own files trains only while that number is the swarm's. Closing a swarm does not lower the
  number, since whoever has joined meanwhile stays.
- A membership that never had the file has agreed to the audience that it knows of when it starts.
- The founder never pauses for the audience.
- Nothing gives a pooled model to the public until every member has the file `consent.public`, and has said so
  in its contact. The pause is for members of whom the founder did not know.
"""

from contextlib import suppress

from msgspec.structs import replace

from p2ptrain.home import damage
from p2ptrain.home.swarms import SwarmFolder
from p2ptrain.migrations.state import earlier_stages, openings
from p2ptrain.net.admission.swarm_state import SwarmState
from p2ptrain.protocol.errors import P2PTrainError
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.system import durable, portable

FILE, PUBLIC_FILE = "consent", "consent.public"

OBJECTION = "the swarm was made public: anyone may join, and get what the model learns from your files"


def opened(state: SwarmState) -> SwarmState:
    return replace(state, openings=state.openings + 1)


def is_given(folder: SwarmFolder) -> bool:
    return (folder.path / FILE).exists()


def give(folder: SwarmFolder, state: SwarmState) -> None:
    """Agree to the audience of this state, which is the one that the user was told of."""
    durable.write(folder.path / FILE, str(openings(state)).encode())


def allows_public(folder: SwarmFolder) -> bool:
    """Return whether the user has agreed that anyone may get what the model learns from the user's files."""
    return (folder.path / PUBLIC_FILE).exists()


def allow_public(folder: SwarmFolder) -> None:
    durable.mark(folder.path / PUBLIC_FILE)


def assume_if_missing(folder: SwarmFolder) -> None:
    """Call this before a newer state can arrive."""
    if folder.root() is None and not is_given(folder):
        with suppress(OSError, P2PTrainError):  # a full disk; the next start tries again
            give(folder, SwarmState() if damage.has_gone(folder, FILE) else folder.swarm_state())


def has_audience_grown(folder: SwarmFolder, manifest: Manifest, state: SwarmState) -> bool:
    """Return whether this member must agree before it trains on."""
    if not (manifest.has_own_data and openings(state) and is_given(folder)) or folder.root() is not None:
        return False
    if allows_public(folder):
        return False
    try:
        return int(portable.retry_while_locked((folder.path / FILE).read_bytes)) < openings(state)
    except OSError, ValueError:  # asking once more does no harm
        return True


def reads_private_files(manifest: Manifest) -> bool:
    return manifest.needs_files or manifest.has_own_data


def was_private(folder: SwarmFolder, state: SwarmState) -> bool:
    """Return whether an earlier stage has read private files. The model never forgets them."""
    if state.stage == 1 or state.was_private:
        return state.was_private
    return any(map(reads_private_files, earlier_stages(folder.path, folder.record().manifest, state)))


def is_private(folder: SwarmFolder) -> bool:
    """Return whether a swarm's model has ever read private files."""
    return reads_private_files(folder.manifest()) or was_private(folder, folder.swarm_state())
