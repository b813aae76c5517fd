"""The description of a custom loop's model, which lies beside its checkpoint."""

from pathlib import Path

import msgspec
from msgspec import Struct

from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.types import clean
from p2ptrain.trainer.process.messages import Setup
from p2ptrain.trainer.weights.vector import VectorSpec

LAYOUT = "layout.json"


class ModelLayout(Struct, frozen=True):
    """Maps a checkpoint's values to named tensors.

    frozen: the dtype and shape of each frozen parameter, in file order.
    form: the model's library, or `state_dict`.
    names: for `form` and `state_dict`, maps each exported tensor's name to its name in the vector.
    shows: the loop has a `sample` function. talks: it is a language model with a tokeniser.
    """

    spec: VectorSpec
    frozen: dict[str, tuple[str, list[int]]]
    form: str
    names: dict[str, dict[str, str]]
    shows: bool
    talks: bool


def read_layout(setup: Setup) -> ModelLayout:
    """Read what `result.describe` wrote. Raises ConfigError if it is missing."""
    try:
        return msgspec.json.decode(Path(setup.checkpoint_folder, LAYOUT).read_bytes(), type=ModelLayout)
    except OSError, msgspec.DecodeError:
        name = clean(setup.task.partition(":")[2])
        raise ConfigError(
            f"`{name}` is trained by your own loop, and only that script defines the model",
            "run the script once: it saves a description of the model",
        ) from None
