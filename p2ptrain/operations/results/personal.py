"""What a member gets in place of the common model, which is that model after a short training at home.

These weights are never sent. They are kept in the swarm's folder, so that `export`, `evaluate` and `try` all
take the same.
"""

import hashlib
from contextlib import suppress
from typing import TYPE_CHECKING

from p2ptrain.display.formatting import number
from p2ptrain.home import result
from p2ptrain.operations.data import data_stamp
from p2ptrain.operations.frontend import waiting
from p2ptrain.protocol.errors import ConfigError, P2PTrainError
from p2ptrain.system import durable
from p2ptrain.trainer.commands import Training, commands_of
from p2ptrain.trainer.data import folders

if TYPE_CHECKING:
    from p2ptrain.home.swarms import SwarmFolder
    from p2ptrain.trainer.at_home import HomeTraining
    from p2ptrain.trainer.data.loader import Splits
    from p2ptrain.trainer.result import TrainedModel

FILE = "personal"
COMMON_HINT = "`--common` gives the swarm's"


def check_possible(folder: SwarmFolder) -> None:
    if not _has_own_files(folder):
        raise ConfigError("--personal needs a swarm in which you train on your own files", "leave it out")


def _has_own_files(folder: SwarmFolder) -> bool:
    manifest = folder.manifest()
    return bool(manifest.needs_files and folder.own_data().path and not manifest.by_columns)


def adapt(folder: SwarmFolder, model: TrainedModel, personal: bool | None) -> str:
    """Replace a model's common weights with the personal ones if the user asks, or else if they must be.

    Say which it has; empty if it has the common ones as a matter of course.
    """
    if personal:
        return _remembered(folder, model, FILE, _asked_for)
    instead = commands_of(model.task).instead_of_common
    if (
        personal is False
        or instead is None
        or not (folder.manifest().learns_from_all and folder.has_others())
    ):
        return ""

    def if_joining_is_a_loss(model: TrainedModel, splits: Splits) -> str:
        outcome = instead(model, splits)
        return f"{_take(model, outcome)}; {COMMON_HINT}" if outcome else ""

    if _has_own_files(folder) and result.has_ended(folder):
        with suppress(P2PTrainError):  # the files may have gone
            return _remembered(folder, model, f"{FILE}.chosen", if_joining_is_a_loss)
    return ""


def learn_held_out(folder: SwarmFolder, model: TrainedModel) -> str:
    """Let a model learn held-out data that is unlike the rest, if its task wants that.

    Say so if it has; it has no true score after that.
    """
    is_alone, has_ended = not folder.has_others(), result.has_ended(folder)
    work = commands_of(model.task).learning_held_out(model, is_alone=is_alone, has_ended=has_ended)
    if work is None:
        return ""
    with suppress(P2PTrainError):
        return _remembered(folder, model, f"{FILE}.whole", work)
    return ""


def _asked_for(model: TrainedModel, splits: Splits) -> str:
    from p2ptrain.trainer import at_home

    outcome = at_home.personal(model.task, model.cfg, model.setup, splits, model.vector.flat)
    if outcome.step:
        return _take(model, outcome)
    return f"the common model, since training on your files did not lower its loss of {number(outcome.loss)}"


def _take(model: TrainedModel, outcome: HomeTraining) -> str:
    model.vector.load(outcome.trainer.vector.flat)
    losses = f"from {number(outcome.first_loss)} to {number(outcome.loss)}"
    return f"your own model: {outcome.step:,} steps on your files lowered their validation loss {losses}"


def _remembered(folder: SwarmFolder, model: TrainedModel, name: str, work: Training) -> str:
    """Let `work` change the model and say how, unless it has done that for these weights and files."""
    from safetensors import SafetensorError, safe_open
    from safetensors.torch import save_file

    from p2ptrain.trainer.data import loader
    from p2ptrain.trainer.seeds import Randomness

    file = folder.path / name
    key = _key(folder, model)
    with suppress(OSError, SafetensorError), safe_open(file, "pt") as saved:
        if (facts := saved.metadata() or {}).get("key") == key:
            model.vector.load(saved.get_tensor("weights").to(model.device))
            return str(facts["words"])
    # `evaluate --data` names what is scored, and that must not be trained on.
    with folders.using_user_data(folder.own_data().path), waiting("training on your own files"):
        with Randomness(model.device).borrowed():
            splits = loader.split(model.task, model.cfg, model.device, model.setup)
        words = work(model, splits)
    with suppress(OSError, SafetensorError), durable.new_version(file) as new:  # a full disk only costs time
        save_file({"weights": model.vector.flat.cpu()}, new, {"key": key, "words": words})
    return words


def _key(folder: SwarmFolder, model: TrainedModel) -> str:
    files = [(str(one), one.stat().st_size, one.stat().st_mtime_ns) for one in data_stamp.files_of(folder)]
    digest = hashlib.sha256(ascii((files, model.cfg, getattr(model.cfg, "replacing", None))).encode())
    digest.update(model.vector.flat.detach().cpu().numpy().data)
    return digest.hexdigest()
