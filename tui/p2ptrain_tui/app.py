"""The program in the terminal: which screen is seen, which frame is the newest, which key does what."""

from collections.abc import AsyncIterable, Callable, Iterable, Sequence
from functools import partial
from typing import ClassVar, cast

from textual.app import App, SystemCommand
from textual.binding import Binding, BindingType
from textual.filter import LineFilter
from textual.screen import Screen

from p2ptrain.control.api import Frame, Point
from p2ptrain.protocol.errors import ControlError
from p2ptrain_tui.actions import Order
from p2ptrain_tui.connection import Node, Silence, live
from p2ptrain_tui.dialogs import AllKeys, Confirm, Dialog
from p2ptrain_tui.dialogs.daemon import LINES, Absent, Doctor
from p2ptrain_tui.dialogs.members import Invite, who_asks
from p2ptrain_tui.dialogs.schedule import pause_menu
from p2ptrain_tui.model import Story
from p2ptrain_tui.screens import Place
from p2ptrain_tui.screens.logs import Logs
from p2ptrain_tui.screens.network import Network
from p2ptrain_tui.screens.overview import Overview
from p2ptrain_tui.screens.peers import Peers
from p2ptrain_tui.screens.settings import SettingsPlace
from p2ptrain_tui.screens.training import Training
from p2ptrain_tui.theme import THEME, Glyphs, Graph
from p2ptrain_tui.views.text import said
from p2ptrain_tui.widgets import PLACES, links_of

PACES_S = (0.25, 0.5, 1.0, 2.0, 5.0, 10.0)
USUAL_PACE = 2
"""Seconds from one frame to the next, and which of them at first."""

RECORDING = "this is a recording", "`p2ptrain top` shows the daemon"


class Top(App[None]):
    """Shows frames, whatever they come from.

    Args:
        frames: a silence among them says that there is no daemon.
        node: carries out orders; None: frames are a recording.
        graph: how curves are drawn.
        alone: points of a run without others, to compare.
    """

    TITLE = "p2ptrain"
    CSS_PATH = "style.tcss"
    HORIZONTAL_BREAKPOINTS = [(0, "-narrow"), (76, "-normal"), (110, "-wide")]  # noqa: RUF012 - as Textual has it
    VERTICAL_BREAKPOINTS = [(0, "-low"), (32, "-high")]  # noqa: RUF012
    DEFAULT_MODE = "overview"
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("p", "pause", "Pause", tooltip="Stop the work for a while, or go on"),
        Binding("i", "invite", "Invite", tooltip="Let others in, by text or by camera"),
        Binding("d", "doctor", "Doctor", tooltip="Look for what is wrong"),
        Binding("a", "admit", "Admit", show=False, tooltip="Let in who asks from the local network"),
        Binding("plus", "pace(-1)", "Refresh", show=False, key_display="+ -", tooltip="More often, or less"),
        Binding("minus", "pace(1)", show=False),
        Binding("S", "stop", "Stop", show=False, tooltip="End the daemon"),
        *(
            Binding(str(at), f"go('{name}')", name.capitalize(), show=False)
            for at, name in enumerate(PLACES, 1)
        ),
        Binding("question_mark,f1", "keys", "Keys", key_display="?", tooltip="All keys that work here"),
        Binding("q", "quit", "Quit", tooltip="Close this view; training goes on"),
        Binding("ctrl+c", "quit", show=False, priority=True),  # in dialogs too
    ]

    def __init__(
        self,
        frames: AsyncIterable[Frame | Silence],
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
        self._pace = USUAL_PACE
        self._glyphs = Glyphs(graph)
        self._story: Story | None = None
        points = list(alone)
        screens = (partial(Overview, points), Peers, partial(Training, points), Network, Logs, SettingsPlace)
        for name, screen in zip(PLACES, screens, strict=True):
            self.add_mode(name, cast("Callable[[], Place]", screen))

    # -- frames ------------------------------------------------------------------------------------

    def on_mount(self) -> None:
        """Begin to read frames."""
        self.run_worker(self._follow(), group="frames", exclusive=True)

    async def _follow(self) -> None:
        async for frame in self._frames:
            if isinstance(frame, Silence):
                self._miss(frame)
            else:
                self._take(frame)

    def _miss(self, silence: Silence) -> None:
        """Say that there is no daemon, once."""
        self._story = None
        if not any(isinstance(screen, Absent) for screen in self.screen_stack):
            last = self._node.log_end(LINES) if self._node else []
            self.push_screen(Absent(silence, last))

    def _take(self, frame: Frame) -> None:
        """Remember a frame, and show it."""
        while self._story is None and len(self.screen_stack) > 1:
            self.pop_screen()
        if self._story is None:
            self._story = Story(frame)
        else:
            self._story.add(frame)
        self.show()

    def show(self) -> None:
        """Draw what is known on the screen that is seen, also below a dialog."""
        place = self.screen_stack[0]
        if self._story is not None and isinstance(place, Place) and place.is_mounted:
            with self.batch_update():
                place.show(self._story)

    def get_line_filters(self) -> Sequence[LineFilter]:
        """Translate characters after everything else."""
        return [*super().get_line_filters(), *([self._glyphs] if self._glyphs.enabled else [])]

    # -- orders ------------------------------------------------------------------------------------

    def on_order(self, order: Order) -> None:
        """Carry out what a screen or a dialog asks for, beside what is shown."""
        self.run_worker(partial(self._carry_out, order), thread=True)

    def _carry_out(self, order: Order) -> None:
        failed = order.failed or self._complain
        if self._node is None:
            return self.call_from_thread(self._answer, failed, *RECORDING)
        try:
            answer = order.call(self._node)
        except ControlError as error:
            self.call_from_thread(self._answer, failed, error.message, error.hint)
        else:
            self.call_from_thread(self._answer, order.then or self._tell, answer)

    def _answer(self, take: Callable[..., None], *answer: object) -> None:
        """Give an answer to whoever asked, unless that was a dialog which is closed by now."""
        asker = getattr(take, "__self__", None)
        if not isinstance(asker, Dialog) or asker in self.screen_stack:
            take(*answer)

    def _tell(self, answer: object) -> None:
        self.notify(said(str(getattr(answer, "message", answer))).plain, markup=False)

    def _complain(self, message: str, repair: str) -> None:
        self.notify(said(f"{message}. {repair}").plain, severity="warning", markup=False)

    # -- keys --------------------------------------------------------------------------------------

    async def action_go(self, name: str) -> None:
        """Show another screen."""
        if len(self.screen_stack) == 1:
            await self.switch_mode(name)
            self.show()

    def action_pause(self) -> None:
        """Ask how long to pause, or go on."""
        if self._story is not None and self._story.status.node.state == "paused":
            self.post_message(Order(lambda node: node.client.resume()))
        else:
            self.push_screen(pause_menu())

    def action_invite(self) -> None:
        """Make an invite."""
        self.push_screen(Invite())

    def action_doctor(self) -> None:
        """Look for what is wrong."""
        self.push_screen(Doctor())

    def action_admit(self) -> None:
        """Show who asks to join."""
        self.post_message(who_asks(self.push_screen))

    def action_pace(self, by: int) -> None:
        """Ask for frames more or less often."""
        if self._node is None:
            self._complain(*RECORDING)
            return
        self._pace = min(max(self._pace + by, 0), len(PACES_S) - 1)
        self._frames, self._story = live(self._node, PACES_S[self._pace]), None
        self.on_mount()
        self.notify(f"a look every {PACES_S[self._pace]:g} s", markup=False)

    def action_stop(self) -> None:
        """Ask whether the daemon shall end."""
        what = said("It saves, says goodbye to the others, and trains no more until somebody starts it.")
        self.push_screen(Confirm("stop p2ptrain?", what, Order(lambda node: node.client.stop())))

    def action_keys(self) -> None:
        """Show all keys that work here."""
        self.push_screen(AllKeys(links_of(self.screen, hidden=True)))

    def get_system_commands(self, screen: Screen[object]) -> Iterable[SystemCommand]:
        """Fill the palette with what keys do."""
        for link in links_of(screen, hidden=True):
            yield SystemCommand(link.word.capitalize(), link.help, partial(self.run_action, link.action))
        yield from (one for one in super().get_system_commands(screen) if one.title == "Screenshot")
