"""A member of the scale model that has a text of its own."""

from pathlib import Path

from lab.days.learning import Learner
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.trainer.data.folders import set_user_data
from p2ptrain.trainer.engine import Engine


class Friend(Learner):
    """A member that reads its own file, also after a restart."""

    def __init__(self, manifest: Manifest, number: int, file: Path) -> None:
        self._file = file
        super().__init__(manifest, number)

    def _build(self) -> Engine:
        set_user_data(str(self._file))
        return super()._build()
