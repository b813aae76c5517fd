"""What all screens share: two lines about the node above, keys below, and only what is seen is drawn.

One module a screen.
"""

from typing import ClassVar

from textual.app import ComposeResult
from textual.binding import Binding, BindingType
from textual.containers import Container
from textual.screen import Screen
from textual.widgets import Input

from p2ptrain_tui.model import Story
from p2ptrain_tui.views.computer import headline, notice
from p2ptrain_tui.widgets import Keys, Panel, Places


class Place(Screen[None]):
    """A screen that shows a story."""

    NAME: ClassVar[str]
    AUTO_FOCUS = ""
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("z", "enlarge", "Enlarge", show=False, tooltip="Let one panel fill the screen"),
        Binding("escape", "back", "Back", show=False),
    ]

    def __init__(self) -> None:
        super().__init__()
        self.story: Story | None = None

    def compose(self) -> ComposeResult:
        """Put the parts below each other."""
        yield Panel(lambda story, width, _: headline(story, width), id="headline")
        yield Panel(lambda story, width, _: notice(story, width), id="notice")
        yield Places(self.NAME)
        with Container(id="body"):
            yield from self.body()
        yield Keys()

    def body(self) -> ComposeResult:
        """Return what this screen is for."""
        raise NotImplementedError

    def show(self, story: Story) -> None:
        """Take what is known now."""
        self.story = story
        for panel in self.query(Panel):
            panel.show(story)

    def again(self) -> None:
        """Show the same story, after somebody asked for it in another way."""
        if self.story is not None:
            self.show(self.story)

    def action_enlarge(self) -> None:
        """Let the focused panel fill the screen, or the first; again: as before."""
        if self.maximized is not None:
            self.minimize()
            return
        parts = self.query_one("#body").query("Panel, DataTable, Tree, RichLog")
        self.maximize(self.focused or parts.first(), container=False)

    async def action_back(self) -> None:
        """Undo the last thing that was opened here."""
        if self.maximized is not None:
            self.minimize()
        else:
            self.set_focus(None)


class Filtered(Place):
    """A screen whose rows can be filtered by words."""

    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("slash", "filter", "Filter", key_display="/", tooltip="Show only rows with these words")
    ]

    def __init__(self) -> None:
        super().__init__()
        self.words = ""

    def action_filter(self) -> None:
        """Open the line to type into."""
        if not self.query(Input):
            self.query_one("#body").mount(Input(self.words, placeholder="filter", id="filter", compact=True))
        self.query_one(Input).focus()

    def on_input_changed(self, event: Input.Changed) -> None:
        """Filter while somebody types."""
        self.words = event.value
        self.again()

    async def on_input_submitted(self) -> None:
        """Keep the filter, and go back to the rows."""
        await self._close()

    async def action_back(self) -> None:
        """Show everything again."""
        if self.words or self.query(Input):
            self.words = ""
            await self._close()
            self.again()
        else:
            await super().action_back()

    async def _close(self) -> None:
        await self.query(Input).remove()
        self.query_one("#body").query("DataTable, RichLog").first().focus()
