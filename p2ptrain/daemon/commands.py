"""What the daemon does for its owner, apart from what it does by itself."""

from collections.abc import AsyncGenerator
from datetime import timedelta
from typing import Protocol

from p2ptrain.control.api import (
    INVITE_USES_MAX,
    AdmitCommand,
    Checkup,
    Done,
    Frame,
    InviteCommand,
    Invited,
    PauseCommand,
    PeerCommand,
    Requests,
    Sample,
    SampleCommand,
    SetCommand,
    Settings,
    Status,
    StopCommand,
)
from p2ptrain.control.formatting import clock
from p2ptrain.daemon import metrics
from p2ptrain.daemon.components import Parts
from p2ptrain.daemon.control_server import Watching
from p2ptrain.daemon.invites import Invites
from p2ptrain.daemon.peer_book import decide
from p2ptrain.daemon.runtime import now
from p2ptrain.daemon.settings import Obeyed
from p2ptrain.daemon.status import Overview
from p2ptrain.net.trust.certificates import wall_clock
from p2ptrain.node.lifecycle import State
from p2ptrain.protocol import inputs
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.types import Seconds, clean, peer_from_text

LINES_MAX, LINE_CHARS_MAX = 200, 2000
"""Of a sample."""


class Ending(Protocol):
    """Begins to end the daemon. `now`: without waiting for a checkpoint."""

    def __call__(self, *, now: bool) -> None: ...


class Commands:
    """One method for each route of `control/routes.py`; what cannot be done raises P2PTrainError.

    Args:
        end: see there.
    """

    def __init__(
        self, parts: Parts, overview: Overview, watching: Watching, settings: Obeyed, end: Ending
    ) -> None:
        self._parts = parts
        self._driver, self._network, self._governor = parts.driver, parts.network, parts.governor
        self._overview, self._watching, self._settings, self._end = overview, watching, settings, end

    def status(self) -> Status:
        """Show everything."""
        return self._overview.status()

    def watch(self, every_s: Seconds) -> AsyncGenerator[Frame, None]:
        """Show the past, and then what is new, until the daemon ends."""
        return self._watching.frames(every_s)

    def metrics(self) -> str:
        """Write the numbers for Prometheus."""
        return metrics.write(self.status(), self._watching.last)

    def stop(self, command: StopCommand) -> Done:
        """Begin to end."""
        self._end(now=command.now)
        return Done("stopping")

    def pause(self, command: PauseCommand) -> Done:
        """Stop the work for so long, or until `resume`."""
        until = self._governor.pause(command)
        state = self._driver.node.state
        if state is not State.PAUSED:
            self._governor.resume()
            return Done(f"there is nothing to pause: {state}")
        end = f" until {clock(until, wall_clock().astimezone())}" if until else ""
        return Done(f"paused{end}; `p2ptrain resume` goes on")

    def resume(self) -> Done:
        """Go on, unless another rule of the owner's forbids it."""
        was_paused = self._governor.resume()
        state = self._driver.node.state
        if state is State.PAUSED:
            return Done(f"it still rests: {self._governor.manners.sentence}")
        return Done("going on" if was_paused else f"it was not paused: {state}")

    def reload(self) -> Done:
        """Take what a command or the owner wrote into the home folder."""
        swarm = self._network.reload()
        try:
            changed = self._settings.reload()
        except ConfigError as error:  # no reason to keep the swarm waiting
            return Done(f"{swarm.message}; the settings stay as they were: {error.message}")
        return Done(f"the settings changed: {changed}") if changed else swarm

    def settings(self) -> Settings:
        """Explain the settings."""
        return self._settings.show()

    def set(self, command: SetCommand) -> Done:
        """Change a setting."""
        return self._settings.set(command)

    def requests(self) -> Requests:
        """Show who asks to join."""
        return self._network.requests()

    def admit(self, command: AdmitCommand) -> Done:
        """Make a member of whoever shows that code."""
        return self._network.admit(command.code)

    async def checkup(self) -> Checkup:
        """Ask members how they see this node."""
        notes = self._parts.notes
        return await self._network.checkup(notes.counts["identity_used_elsewhere"], notes.replaced)

    def invite(self, command: InviteCommand) -> Invited:
        """Make an invite for the swarm that is trained."""
        parts, uses = self._parts, command.uses or INVITE_USES_MAX
        view = self._driver.node.view(now())
        away = [peer_from_text(one.peer) for one in view.peers if one.trouble and not one.connected]
        life = timedelta(seconds=command.expires_s)
        made = Invites(parts.folder).make(parts.here, self._network.addresses, away, life, uses)
        expires = f"{made.expires_at:%Y-%m-%dT%H:%M:%SZ}"
        return Invited(made.encode(), parts.folder.manifest().name, expires, command.uses)

    def peer(self, command: PeerCommand) -> Done:
        """Ban a peer or welcome it again, name it."""
        peer, done = decide(self._parts.folder, self._parts.book, self._parts.here, command)
        if command.ban is not None:
            self._driver.feed(inputs.Banned(peer, lifted=not command.ban))
        return done

    async def sample(self, command: SampleCommand) -> Sample:
        """Ask what the net makes of something now."""
        step, text = await self._parts.trainer.sample(command.prompt)
        return Sample(step, "\n".join(clean(line, LINE_CHARS_MAX) for line in text.splitlines()[:LINES_MAX]))
