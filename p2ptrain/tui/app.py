"""The application: routes frames to the active screen, runs requests, and handles global keys."""

import os
import sys
from collections.abc import AsyncIterable, Callable, Iterable, Sequence
from functools import partial
from typing import ClassVar, cast

from textual import events
from textual.app import App, SystemCommand
from textual.binding import Binding, BindingType
from textual.driver import Driver
from textual.filter import LineFilter
from textual.screen import Screen

from p2ptrain.control.api import Frame, Point
from p2ptrain.display import roster, run_status
from p2ptrain.protocol.errors import ControlError
from p2ptrain.tui import layouts
from p2ptrain.tui.connection import CommandCall, DaemonCall, Disconnected, Node, ViewModel, live
from p2ptrain.tui.dialogs import run
from p2ptrain.tui.dialogs.command import CommandDialog
from p2ptrain.tui.dialogs.common import (
    LOG_LINES,
    ConfirmDialog,
    Dialog,
    DoctorDialog,
    InviteDialog,
    KeysDialog,
    NotRunningDialog,
    SampleDialog,
    join_requests,
)
from p2ptrain.tui.dialogs.schedule import pause_menu
from p2ptrain.tui.screens.base import BaseScreen
from p2ptrain.tui.screens.chat import ChatScreen
from p2ptrain.tui.screens.logs import LogsScreen
from p2ptrain.tui.screens.peers import NetworkScreen, PeersScreen
from p2ptrain.tui.screens.settings import SettingsScreen
from p2ptrain.tui.screens.training import OverviewScreen, TrainingScreen
from p2ptrain.tui.theme import THEME, GlyphFilter, Graph
from p2ptrain.tui.views.common import safe_text
from p2ptrain.tui.widgets import SCREEN_NAMES, shortcuts_of

INTERVALS_S = (0.25, 0.5, 1.0, 2.0, 5.0, 10.0)
DEFAULT_INTERVAL = 2
"""The refresh intervals, and the index of the default one."""

SEEN_EVERY_S = 60.0
"""Keys tell the daemon at most this often that its user is here. An open window alone does not."""

RECORDING = "this is a recording", "`p2ptrain top` shows the running daemon"

OTHER_LAYOUT = "the keys are Latin letters: switch the keyboard's layout"

STDOUT, STDERR = 1, 2
TERMINAL_CHECK_S = 1.0


class Top(App[None]):
    """Displays live or recorded frames.

    Args:
        frames: the source, which yields `Disconnected` while there is no daemon.
        node: the target of requests; None for a recording.
        graph: the character set for charts.
        alone: the points of a solo run, for comparison.
    """

    TITLE = "p2ptrain"
    CSS_PATH = "style.tcss"
    HORIZONTAL_BREAKPOINTS = [(0, "-narrow"), (76, "-normal"), (110, "-wide")]  # noqa: RUF012 - Textual's type
    VERTICAL_BREAKPOINTS = [(0, "-low"), (32, "-high")]  # noqa: RUF012
    DEFAULT_MODE = "overview"
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("p", "pause", "Pause", tooltip="Pause or resume training"),
        Binding("v", "sample", "Try", tooltip="Try the model while it trains"),
        Binding("e", "export", "Export", tooltip="Save the model to a file"),
        Binding("i", "invite", "Invite", tooltip="Invite others by text or QR code"),
        Binding("d", "doctor", "Doctor", tooltip="Check for problems"),
        Binding("a", "admit", "Admit", show=False, tooltip="Answer local join requests"),
        Binding("plus", "pace(-1)", "Refresh", show=False, key_display="+ -", tooltip="More or less often"),
        Binding("minus", "pace(1)", show=False),
        Binding("S", "stop", "Stop", show=False, tooltip="Stop the daemon"),
        *(
            Binding(str(at), f"go('{name}')", name.capitalize(), show=False)
            for at, name in enumerate(SCREEN_NAMES, 1)
        ),
        Binding("question_mark,f1", "keys", "Keys", key_display="?", tooltip="List this screen's keys"),
        Binding("q", "quit", "Quit", tooltip="Close this view; training continues"),
        Binding("F", "finish", "Finish", tooltip="End the run soon, or by a date"),
        Binding("R", "restore", "Restore", tooltip="Go back to an earlier snapshot"),
        Binding("exclamation_mark", "warnings", "Warnings", show=False, key_display="!", tooltip="List them"),
        Binding("ctrl+c", "quit", show=False, priority=True),  # in dialogs too
    ]

    def __init__(
        self,
        frames: AsyncIterable[Frame | Disconnected],
        node: Node | None = None,
        graph: Graph = "braille",
        alone: Sequence[Point] = (),
    ) -> None:
        super().__init__()
        self.register_theme(THEME)
        self.theme = THEME.name
        self.animation_level = "none"
        self._frames = frames
        self._node = node
        self._interval = DEFAULT_INTERVAL
        self._glyphs = GlyphFilter(graph)
        self._model: ViewModel | None = None
        self._seen_at = 0.0
        points = list(alone)
        screens = (
            partial(OverviewScreen, points),
            PeersScreen,
            partial(TrainingScreen, points),
            NetworkScreen,
            LogsScreen,
            SettingsScreen,
        )
        for name, screen in zip(SCREEN_NAMES, screens, strict=True):
            self.add_mode(name, cast("Callable[[], BaseScreen]", screen))
        self.add_mode(ChatScreen.NAME, cast("Callable[[], BaseScreen]", partial(ChatScreen, node)))

    def get_driver_class(self) -> type[Driver]:
        if sys.platform == "win32":  # its console delivers characters, and not bytes
            return super().get_driver_class()
        from p2ptrain.tui.posix_driver import TolerantDriver

        return TolerantDriver

    def on_mount(self) -> None:
        self.run_worker(self._follow(), group="frames", exclusive=True)
        if not self.is_headless and os.isatty(STDOUT):
            self.set_interval(TERMINAL_CHECK_S, self._exit_without_terminal)

    def _exit_without_terminal(self) -> None:
        """A terminal can go without a hangup signal. Nothing else would end this view then."""
        if not os.isatty(STDOUT):
            os.dup2(os.open(os.devnull, os.O_WRONLY), STDOUT)  # or restoring the screen would fail
            os.dup2(STDOUT, STDERR)
            self.exit()

    async def _follow(self) -> None:
        async for frame in self._frames:
            if isinstance(frame, Disconnected):
                self._show_disconnected(frame)
            else:
                self._add_frame(frame)

    def _show_disconnected(self, disconnected: Disconnected) -> None:
        self._model = None
        if isinstance(self.screen, NotRunningDialog) and self.screen.is_waiting != disconnected.is_running:
            self.pop_screen()
        if not any(isinstance(screen, NotRunningDialog) for screen in self.screen_stack):
            last = self._node.log_tail(LOG_LINES) if self._node else []
            self.push_screen(NotRunningDialog(disconnected, last))

    def _add_frame(self, frame: Frame) -> None:
        while self._model is None and len(self.screen_stack) > 1:
            self.pop_screen()
        if self._model is None:
            self._model = ViewModel(frame)
        else:
            self._model.add(frame)
        if not self._seen_at:
            self._mark_seen(frame.time)
        self.show()

    async def on_event(self, event: events.Event) -> None:
        """Make keys work in any layout, and dismiss the summary at any of them."""
        if isinstance(event, events.Key) and not event.is_forwarded:
            event = self._in_latin(event)
        if isinstance(event, events.Key) and self._model is not None:
            self._mark_seen(self._model.time)
            if self._model.away:
                self._model.away = ""
                self.show()
        await super().on_event(event)

    def _in_latin(self, event: events.Key) -> events.Key:
        """Return the key that a letter is on, unless it is typed into a text field."""
        *modifiers, name = event.key.split("+")
        typed = event.character if event.is_printable and not modifiers else name
        is_text = self.focused is not None and self.focused.check_consume_key(event.key, event.character)
        if is_text or typed is None or len(typed) != 1:
            return event
        if (key := layouts.key_of(typed)) != typed:
            return events.Key("+".join([*modifiers, key]), None if modifiers else key)
        if layouts.is_foreign(typed):
            self.clear_notifications()
            self.notify(OTHER_LAYOUT)
        return event

    def _mark_seen(self, time: float) -> None:
        if self._node is not None and time - self._seen_at >= SEEN_EVERY_S:
            self._seen_at = time
            self.post_message(DaemonCall(lambda node: node.client.seen(), lambda _: None, lambda *_: None))

    def show(self) -> None:
        """Redraw the active screen, even if a dialog covers it."""
        screen = self.screen_stack[0]
        if self._model is not None and isinstance(screen, BaseScreen) and screen.is_mounted:
            with self.batch_update():
                screen.show(self._model)

    def get_line_filters(self) -> Sequence[LineFilter]:
        """Apply the glyph translation last."""
        return [*super().get_line_filters(), *([self._glyphs] if self._glyphs.enabled else [])]

    def on_daemon_call(self, request: DaemonCall) -> None:
        self.run_worker(partial(self._run_call, request), thread=True)

    def _run_call(self, request: DaemonCall) -> None:
        on_error = request.on_error or self._notify_error
        if self._node is None:
            return self.call_from_thread(self._deliver, on_error, *RECORDING)
        try:
            result = request.call(self._node)
        except ControlError as error:
            self.call_from_thread(self._deliver, on_error, error.message, error.hint)
        else:
            self.call_from_thread(self._deliver, request.on_result or self._notify_result, result)

    def _deliver(self, callback: Callable[..., object], *result: object) -> None:
        """Call back with a result, unless the callback belongs to a dialog that has since closed."""
        receiver = getattr(callback, "__self__", None)
        if not isinstance(receiver, Dialog) or receiver in self.screen_stack:
            callback(*result)

    def on_command_call(self, request: CommandCall) -> None:
        if self._node is None:
            self._notify_error(*RECORDING)
        else:
            self.run_worker(self._run_command(self._node, request))

    async def _run_command(self, node: Node, request: CommandCall) -> None:
        dialog = CommandDialog(request.title)
        await self.push_screen(dialog)
        try:
            output, has_failed = await node.converse(request.words, dialog.ask), False
        except ControlError as error:
            output, has_failed = error.message, True
        if dialog.was_declined:
            return
        if request.then is not None and not has_failed:
            self.post_message(request.then)
            if self.screen is dialog:
                await self.pop_screen()
        elif dialog.is_closed:
            self._notify_result("; ".join(output.splitlines()))
        else:
            dialog.show_result(output, has_failed=has_failed)

    def _notify_result(self, result: object) -> None:
        self.notify(safe_text(str(getattr(result, "message", result))).plain, markup=False)

    def _notify_error(self, message: str, hint: str) -> None:
        self.notify(safe_text(f"{message}. {hint}").plain, severity="warning", markup=False)

    async def action_go(self, name: str) -> None:
        if len(self.screen_stack) == 1:
            await self.switch_mode(name)
            self.show()

    def check_action(self, action: str, parameters: tuple[object, ...]) -> bool:
        """Offer keys only where they can work."""
        status = self._model.status if self._model else None
        if action in ("sample", "export", "pause"):
            return status is None or not any(one.state == "serving" for one in roster.members(status)[:1])
        if action not in ("finish", "restore"):
            return True
        if status is None or status.account is None or not status.account.is_founder:
            return False
        return status.account.keeps_history or action == "finish"

    def action_pause(self) -> None:
        model = self._model
        if model is None or model.status.node.state != "paused":
            self.push_screen(pause_menu())
        elif run_status.situation(model.status, model.time).remedy == "agree":
            self.post_message(CommandCall("what has changed", ("resume",)))
        else:
            self.post_message(DaemonCall(lambda node: node.client.resume()))

    async def action_sample(self) -> None:
        if self._model is not None and self._model.status.swarm.task == "text":
            await self.action_go(ChatScreen.NAME)
        else:
            self.push_screen(SampleDialog())

    def action_export(self) -> None:
        if self._model is not None:
            self.push_screen(run.export(self._model.status))

    def action_finish(self) -> None:
        if self._model is not None:
            self.push_screen(run.finish(self._model.status))

    def action_restore(self) -> None:
        if self._model is not None:
            self.post_message(run.restore(self._model.status, self.push_screen))

    def action_warnings(self) -> None:
        if self._model is not None:
            self.push_screen(run.WarningsDialog(self._model.status))

    def action_invite(self) -> None:
        swarm = self._model.status.swarm.id if self._model else ""
        if swarm and self._node is not None and self._node.must_ask_before_inviting(swarm):
            invite = DaemonCall(lambda _: None, lambda _: self.push_screen(InviteDialog()))
            self.post_message(CommandCall("before you invite", ("privacy", "--ask", swarm), invite))
        else:
            self.push_screen(InviteDialog())

    def action_doctor(self) -> None:
        self.push_screen(DoctorDialog())

    def action_admit(self) -> None:
        self.post_message(join_requests(self.push_screen))

    def action_pace(self, by: int) -> None:
        """Change the refresh interval."""
        if self._node is None:
            self._notify_error(*RECORDING)
            return
        self._interval = min(max(self._interval + by, 0), len(INTERVALS_S) - 1)
        self._frames, self._model = live(self._node, INTERVALS_S[self._interval]), None
        self.on_mount()
        self.notify(f"refreshing every {INTERVALS_S[self._interval]:g} s", markup=False)

    def action_stop(self) -> None:
        what = safe_text("It saves a checkpoint, disconnects, and stays off until you start it again.")
        self.push_screen(ConfirmDialog("stop p2ptrain?", what, DaemonCall(lambda node: node.client.stop())))

    def action_keys(self) -> None:
        self.push_screen(KeysDialog(shortcuts_of(self.screen, hidden=True)))

    def get_system_commands(self, screen: Screen[object]) -> Iterable[SystemCommand]:
        """Offer the key bindings in the command palette."""
        for shortcut in shortcuts_of(screen, hidden=True):
            yield SystemCommand(
                shortcut.label.capitalize(), shortcut.help, partial(self.run_action, shortcut.action)
            )
        yield from (one for one in super().get_system_commands(screen) if one.title == "Screenshot")
