"""What a task gives the trainer if its head is solved and not trained; see `Task.head`."""

from collections.abc import Callable, Generator, Iterable
from typing import Protocol

from torch import nn

from p2ptrain.protocol.types import BlobId


class Head(Protocol):
    """A picture model's last layer, or a chat model's adapter, which is solved from members' summaries."""

    def stamp(self) -> str:
        """Return a digest that changes when this member's training examples do."""

    def parameters(self, net: nn.Module) -> list[nn.Parameter]: ...

    def summarise(self, net: nn.Module) -> Generator[float, None, tuple[bytes, int] | None]:
        """Yield the share that is done after each batch. Return the summary and its examples, if any."""

    def solve(
        self, net: nn.Module, blobs: Iterable[BlobId], read: Callable[[BlobId], bytes]
    ) -> dict[BlobId, str]:
        """Set the model's head from these summaries. Return why some of them were refused."""
