"""The commands that the user can send to a running daemon."""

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
from p2ptrain.daemon import status
from p2ptrain.daemon.contacts import apply_peer_command
from p2ptrain.daemon.invites import Invites
from p2ptrain.daemon.page.service import SwarmPage
from p2ptrain.daemon.recorder import WatchFeed
from p2ptrain.daemon.runtime import now
from p2ptrain.daemon.settings import LiveSettings
from p2ptrain.daemon.status import Components, StatusReporter
from p2ptrain.net.members.invite_link import make_link, valid_pages
from p2ptrain.net.trust.certificates import wall_clock
from p2ptrain.node.lifecycle import State, Trigger, next_state
from p2ptrain.protocol import inputs
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.types import Seconds, clean, peer_from_text

SAMPLE_LINES_MAX, LINE_CHARS_MAX = 200, 2000


class StopCallback(Protocol):
    def __call__(self, *, now: bool) -> None: ...


class DaemonCommands:
    """One method for each route in `control/routes.py`. Failures raise P2PTrainError."""

    def __init__(
        self,
        parts: Components,
        reporter: StatusReporter,
        watch_feed: WatchFeed,
        settings: LiveSettings,
        stop: StopCallback,
        page: SwarmPage,
    ) -> None:
        self._page = page
        self._parts = parts
        self._driver, self._network, self._enforcer = parts.driver, parts.network, parts.enforcer
        self._reporter, self._watch_feed, self._settings, self._stop = reporter, watch_feed, settings, stop

    def status(self) -> Status:
        return self._reporter.status()

    def watch(self, every_s: Seconds) -> AsyncGenerator[Frame, None]:
        return self._watch_feed.frames(every_s)

    def metrics(self) -> str:
        return status.write(self.status(), self._watch_feed.last)

    def stop(self, command: StopCommand) -> Done:
        self._stop(now=command.now)
        return Done("stopping")

    def pause(self, command: PauseCommand) -> Done:
        """Pause for the given time, or until `resume`."""
        state = self._driver.node.state
        if next_state(state, Trigger.PAUSE) is not State.PAUSED:
            return Done(f"there is nothing to pause: {state}")
        until = self._enforcer.pause(command)
        when = f" until {clock(until, wall_clock().astimezone())}" if until else ""
        return Done(f"paused{when}; run `p2ptrain resume` to continue")

    def resume(self) -> Done:
        """Lift the user's pause. Other resource rules may still prevent training."""
        was_paused = self._enforcer.resume()
        state = self._driver.node.state
        if state is State.PAUSED:
            return Done(f"still paused: {self._enforcer.manners.sentence}")
        return Done("resumed" if was_paused else f"not paused: {state}")

    def reload(self) -> Done:
        """Apply changes that a command or the user made in the home folder."""
        swarm = Done(self._network.manager.reload())
        try:
            changed = self._settings.reload()
        except ConfigError as error:  # bad settings must not hold up the swarm's state
            return Done(f"{swarm.message}; the settings are unchanged: {error.message}")
        return Done(f"the settings changed: {changed}") if changed else swarm

    def seen(self) -> Done:
        self._parts.highlights.mark_seen()
        return Done("the next summary starts now")

    def settings(self) -> Settings:
        return self._settings.show()

    def set(self, command: SetCommand) -> Done:
        return self._settings.set(command)

    def page(self) -> Done:
        return Done(self._page.preview())

    def requests(self) -> Requests:
        return self._network.join_requests.requests()

    def admit(self, command: AdmitCommand) -> Done:
        return self._network.join_requests.admit(command.code)

    async def checkup(self) -> Checkup:
        notes = self._parts.notes
        return await self._network.checkup(notes.counts["identity_used_elsewhere"], notes.replaced)

    def invite(self, command: InviteCommand) -> Invited:
        parts, uses = self._parts, command.uses or INVITE_USES_MAX
        view = self._driver.node.view(now())
        away = [peer_from_text(one.peer) for one in view.peers if one.trouble and not one.connected]
        lifetime = timedelta(seconds=command.expires_s)
        invite = Invites(parts.folder).make(parts.here, self._network.addresses, away, lifetime, uses)
        self._network.manager.reload()  # on an owner's computer, the invite is a vote
        expires = f"{invite.expires_at:%Y-%m-%dT%H:%M:%SZ}"
        profile = self._network.manager.state.profile
        link = next((make_link(base, invite) for base in valid_pages(profile.pages if profile else ())), "")
        return Invited(invite.encode(), parts.folder.manifest().name, expires, command.uses, link=link)

    def peer(self, command: PeerCommand) -> Done:
        peer, done = apply_peer_command(self._parts.folder, self._parts.book, self._parts.here, command)
        if command.ban is not None:
            self._driver.feed(inputs.Banned(peer, lifted=not command.ban))
        return done

    async def sample(self, command: SampleCommand) -> Sample:
        step, text = await self._parts.trainer.sample(command.prompt)
        return Sample(
            step, "\n".join(clean(line, LINE_CHARS_MAX) for line in text.splitlines()[:SAMPLE_LINES_MAX])
        )
