"""`--personal`: the common model after a short training on one's own files. It is never sent.

The weights are kept in the swarm's folder, so that `export`, `evaluate` and `try` all take the same.
"""

import hashlib
from contextlib import suppress
from typing import TYPE_CHECKING

from p2ptrain.display.formatting import number
from p2ptrain.operations.data import data_stamp
from p2ptrain.operations.frontend import waiting
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.system import durable
from p2ptrain.trainer.data import folders

if TYPE_CHECKING:
    from p2ptrain.home.swarms import SwarmFolder
    from p2ptrain.trainer.result import TrainedModel

FILE = "personal"


def check_possible(folder: SwarmFolder) -> None:
    manifest = folder.manifest()
    if not (manifest.needs_files and folder.own_data().path) or manifest.by_columns:
        raise ConfigError("--personal needs a swarm in which you train on your own files", "leave it out")


def make_personal(folder: SwarmFolder, model: TrainedModel) -> str:
    """Replace a model's common weights, unless they are better on the validation data. Say which it has."""
    from safetensors import SafetensorError, safe_open
    from safetensors.torch import save_file

    file = folder.path / FILE
    key = _key(folder, model)
    with suppress(OSError, SafetensorError), safe_open(file, "pt") as saved:
        if (facts := saved.metadata() or {}).get("key") == key:
            model.vector.load(saved.get_tensor("weights").to(model.device))
            return str(facts["words"])
    words = _train(folder, model)
    with suppress(OSError, SafetensorError), durable.new_version(file) as new:  # a full disk only costs time
        save_file({"weights": model.vector.flat.cpu()}, new, {"key": key, "words": words})
    return words


def _key(folder: SwarmFolder, model: TrainedModel) -> str:
    files = [(str(one), one.stat().st_size, one.stat().st_mtime_ns) for one in data_stamp.files_of(folder)]
    digest = hashlib.sha256(ascii((files, model.cfg, getattr(model.cfg, "replacing", None))).encode())
    digest.update(model.vector.flat.detach().cpu().numpy().data)
    return digest.hexdigest()


def _train(folder: SwarmFolder, model: TrainedModel) -> str:
    from p2ptrain.trainer import at_home
    from p2ptrain.trainer.data import loader
    from p2ptrain.trainer.seeds import Randomness

    # `evaluate --data` names what is scored, and that must not be trained on.
    with folders.using_user_data(folder.own_data().path), waiting("training on your own files"):
        with Randomness(model.device).borrowed():
            splits = loader.split(model.task, model.cfg, model.device, model.setup)
        outcome = at_home.personal(model.task, model.cfg, model.setup, splits, model.vector.flat)
    if not outcome.step:
        return (
            f"the common model, since training on your files did not lower its loss of {number(outcome.loss)}"
        )
    model.vector.load(outcome.trainer.vector.flat)
    losses = f"from {number(outcome.first_loss)} to {number(outcome.loss)}"
    return f"your own model: {outcome.step:,} steps on your files lowered their validation loss {losses}"
