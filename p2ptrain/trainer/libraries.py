"""Imports optional libraries on demand, with a helpful error if they are missing."""

import importlib
import importlib.util
import sys
from functools import cache
from typing import Any

from p2ptrain.protocol.errors import ConfigError
from p2ptrain.system import hub_client
from p2ptrain.system.installation import extra_hint

EXTRAS = {"lightning": "lightning"}
"""The extra that installs a library, if it is not `models`."""


def check_installed(*names: str) -> None:
    """Raise ConfigError if a library is missing. Avoids importing it, which takes seconds."""
    for name in names:
        if importlib.util.find_spec(name) is None:
            hint = extra_hint(EXTRAS.get(name, "models"))
            raise ConfigError(f"this needs the library {name}, which is not installed", hint)


def require(name: str) -> Any:
    """Import a module. Raises ConfigError if its library is missing."""
    check_installed(name.partition(".")[0])
    hub_client.end_telemetry()  # some ask the hub as they are imported
    if not name.startswith("pyarrow"):
        import_torchvision()
    return importlib.import_module(name)


@cache
def import_torchvision() -> None:
    """Import torchvision, if installed, even if it was built for a different build of torch.

    timm, transformers and lightning all import it. With a CPU torch, a CUDA build fails on two object
    detection operators that are never called here. Declaring them is enough (torchvision 0.28).
    """
    if importlib.util.find_spec("torchvision") is None:
        return
    import torch

    try:
        importlib.import_module("torchvision")
    except RuntimeError as error:
        if "torchvision::" not in str(error):
            raise
        for name in [name for name in sys.modules if name.partition(".")[0] == "torchvision"]:
            del sys.modules[name]
        for name in ("nms", "qnms"):
            torch.library.define(f"torchvision::{name}", "(Tensor boxes, Tensor scores, float iou) -> Tensor")
        importlib.import_module("torchvision")
