"""What a task gives the trainer if its head is solved and not trained; see `Task.head`."""

from collections.abc import Callable, Generator, Iterable
from pathlib import Path
from typing import NamedTuple, Protocol, runtime_checkable

from torch import nn

from p2ptrain.protocol.errors import P2PTrainError
from p2ptrain.protocol.types import BlobId


class StoredSummaries(NamedTuple):
    """A head's summaries in a swarm's folder. `others` are those of the other members."""

    folder: Path
    blobs: tuple[BlobId, ...]
    others: tuple[BlobId, ...]

    def read(self, blob: BlobId) -> bytes:
        """A missing summary fails the whole head, since its author is not to blame."""
        try:
            return (self.folder / blob).read_bytes()
        except OSError as error:
            raise P2PTrainError(f"a summary cannot be read: {error.strerror}", "try again") from None


class Head(Protocol):
    """The part of a model, such as its last layer or an adapter, that is solved from members' summaries."""

    def stamp(self) -> str:
        """Return a digest that changes when this member's training examples do."""

    def parameters(self, net: nn.Module) -> list[nn.Parameter]: ...

    def summarise(self, net: nn.Module) -> Generator[float, None, tuple[bytes, int] | None]:
        """Yield the share that is done after each batch. Return the summary and its examples, if any."""

    def solve(
        self, net: nn.Module, blobs: Iterable[BlobId], read: Callable[[BlobId], bytes]
    ) -> dict[BlobId, str]:
        """Set the model's head from these summaries. Return why some of them were refused."""


@runtime_checkable
class HasClasses(Protocol):
    """A head that predicts classes."""

    def absent(self, net: nn.Module, summaries: Iterable[bytes]) -> tuple[str, ...]:
        """Return the classes that none of these valid summaries has; none if there is no summary at all."""
