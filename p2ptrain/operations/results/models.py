"""Loads the model that a swarm has trained."""

from collections.abc import Iterable
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec.structs import replace

from p2ptrain.home.home import Home
from p2ptrain.operations import frontend
from p2ptrain.operations.data.search import search_in
from p2ptrain.operations.frontend import waiting, warn
from p2ptrain.operations.home import connect, daemon_status
from p2ptrain.operations.tasks.loading import allow_swarms_import, load_torch
from p2ptrain.protocol.errors import P2PTrainError
from p2ptrain.trainer import source_files
from p2ptrain.trainer.data import folders
from p2ptrain.trainer.process.messages import Setup

if TYPE_CHECKING:
    from p2ptrain.home.swarms import SwarmFolder
    from p2ptrain.trainer.diloco.rule import Values
    from p2ptrain.trainer.loop.result import LoopResult
    from p2ptrain.trainer.result import TrainedModel


def trains_on_gpu(home: Home) -> bool:
    status = daemon_status(home)
    return bool(status and status.trainer_pid and any(one.place != "cpu" for one in status.devices))


def spare_device(home: Home, device: str) -> str:
    """Leave a GPU to the trainer, which fills it, unless the user has named it."""
    return "cpu" if device == "auto" and trains_on_gpu(home) else device


def attached_result(home: Home, folder: SwarmFolder) -> LoopResult:
    load_torch()
    from p2ptrain.trainer.loop.result import LoopResult

    return LoopResult(setup_of(home, folder, "cpu"))


def build_model(setup: Setup, *, must_run: bool = False) -> TrainedModel:
    """Unless it `must_run`, the model of an own task that has changed since is built without that task."""
    load_torch()
    from p2ptrain.trainer.result import build, build_as_trained

    if must_run and setup.experiment and source_files.differing(setup.experiment):
        warn("the task's code has changed since this run, and may give other results with its weights")
    with waiting("building the model"):
        return build(setup) if must_run or not setup.checkpoint_folder else build_as_trained(setup)


def has_checkpoint(folder: SwarmFolder) -> bool:
    return any(folder.checkpoint.glob("checkpoint*.safetensors"))


def trained_result(home: Home, folder: SwarmFolder, device: str, *, saves: bool = True) -> TrainedModel:
    """Load the last checkpoint. With `saves`, a running daemon first writes a new one."""
    result = build_model(setup_of(home, folder, device))
    if saves:
        save_now(home, folder)
    load_last(result, folder)
    return result


def load_last(result: TrainedModel, folder: SwarmFolder) -> None:
    """Load the last checkpoint into a model. Raises WeightsError if there is none."""
    from p2ptrain.node.strategies import is_personal

    result.is_personal = is_personal(folder.manifest())
    experiment = result.setup.experiment
    has_start = experiment.start if experiment else result.setup.task_config.get("start")
    if has_start and result.cfg is not None and not has_checkpoint(folder):
        result.step = 0  # a new stage begins with trained weights
    else:
        result.load_checkpoint(folder.checkpoint)


def shared_result(
    home: Home, folder: SwarmFolder, device: str, work: int, count: int, parts: Iterable[Values]
) -> TrainedModel:
    """Load `count` fragments of shared weights, which have been trained on `work` examples."""
    result = build_model(setup_of(home, folder, device))
    has_buffers = result.vector.spec.count > result.parameters or result.vector.extras.bytes_max
    if has_buffers and has_checkpoint(folder):
        result.load_checkpoint(folder.checkpoint)  # for the buffers, which are not shared
    result.load_fragments(count, parts)
    result.step = work // max(1, getattr(result.cfg, "batch_size", 1))
    return result


def save_now(home: Home, folder: SwarmFolder) -> None:
    """Have a running daemon write a checkpoint. A large model's last checkpoint can be hours old."""
    if daemon_status(home, folder) is not None:
        try:
            with waiting("saving the current weights"):
                connect(home).save()
        except P2PTrainError as error:
            warn(f"using the last checkpoint, since no new one was saved: {error.message}")


def setup_of(home: Home, folder: SwarmFolder, device: str) -> Setup:
    """Return the same setup that the swarm's trainer gets."""
    from p2ptrain.daemon.training.trainer import trainer_setup
    from p2ptrain.home.config import load_config
    from p2ptrain.home.stages import PastStage
    from p2ptrain.operations.data import migrating
    from p2ptrain.trainer import swarm_files

    folder.migrate()
    manifest = folder.manifest()
    migrating.migrate(folder)
    swarm_files.use(folder.files)
    if manifest.reads_files:
        from p2ptrain.data.sources.ledger import only_consult

        is_other_data = isinstance(folder, PastStage) or frontend.current().has_named_data()
        only_consult(folder.files, folder.checkpoint if is_other_data else None)
    path = "" if manifest.shares_data else folder.own_data().path
    if path and not frontend.current().has_named_data():
        folders.set_user_data(path)
        if Path(path).exists():
            search_in(home, path)
    allow_swarms_import(folder)
    config = load_config(home.config)
    return replace(trainer_setup(manifest, config, folder), device=device)
