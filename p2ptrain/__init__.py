"""Train one PyTorch model together on home PCs, with no central server."""

import importlib
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from p2ptrain.attached.attaching import attach
    from p2ptrain.attached.member import Attached
    from p2ptrain.trainer.task import Task

__version__ = "0.8.0"
__all__ = ["Attached", "Task", "__version__", "attach"]

_LAZY = {
    "Task": "p2ptrain.trainer.task",
    "Attached": "p2ptrain.attached.member",
    "attach": "p2ptrain.attached.attaching",
}


def __getattr__(name: str) -> Any:
    """Import public names lazily: most commands never need them."""
    if name in ("api", "hf", "lightning"):
        return importlib.import_module(f"{__name__}.{name}")
    if name not in _LAZY:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module(_LAZY[name]), name)
