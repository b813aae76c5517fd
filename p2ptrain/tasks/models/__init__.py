"""Models by name. To add one, write a builder function and list it in `MODELS`."""

import inspect
from collections.abc import Callable
from typing import Any

from torch import nn

from p2ptrain.protocol.errors import ManifestError
from p2ptrain.tasks.models import images
from p2ptrain.tasks.models.gpt import gpt
from p2ptrain.trainer.task import suggest

MODELS: dict[str, Callable[..., nn.Module]] = {
    "cnn2": images.cnn2,
    "cnn3": images.cnn3,
    "mlp": images.mlp,
    "resnet20": images.resnet20,
    "vgg16": images.vgg16,
    "vgg19": images.vgg19,
    "resnet50": images.resnet50,
    "resnet152": images.resnet152,
    "inceptionv4": images.inceptionv4,
    "mobilenetv3": images.mobilenetv3,
    "gpt": gpt,
}
"""Each builder takes the arguments of `build`. Its arguments with defaults are the model's settings."""

PIXELS_MIN = {"cnn2": 3, "cnn3": 8, "vgg16": 32, "vgg19": 32, "inceptionv4": 13}
"""The smallest image side that survives a model's downsampling. Other models accept any size."""


def build(name: str, *, in_channels: int, size: int, classes: int, **settings: Any) -> nn.Module:
    """Build a float32 model, initialised from torch's global generator.

    Args:
        name: a key of `MODELS`.
        in_channels: image channels; 1 for text.
        size: image side in pixels, or context length in tokens.
        classes: number of outputs. Logits have shape (examples, classes) or (examples, tokens, classes).
        settings: model-specific settings; see `settings_of`.

    Raises:
        ManifestError: the model or a setting is unknown or invalid.
        ConfigError: the model needs an extra that is not installed.
    """
    known = settings_of(name)
    for setting in settings:
        if setting not in known:
            raise ManifestError(
                f"the model {name} has no setting `{setting}`", f"its settings: {', '.join(known) or 'none'}"
            )
    if size < (least := PIXELS_MIN.get(name, 1)):
        raise ManifestError(
            f"the model {name} needs images of at least {least} pixels a side, but these have {size}",
            "choose another model",
        )
    return MODELS[name](in_channels=in_channels, size=size, classes=classes, **settings)


def settings_of(name: str) -> tuple[str, ...]:
    """Return the names of a model's settings. Raises ManifestError for an unknown model."""
    if name not in MODELS:
        raise ManifestError(f"there is no model `{name}`", suggest(name, MODELS))
    parameters = inspect.signature(MODELS[name]).parameters.values()
    return tuple(one.name for one in parameters if one.default is not one.empty)
