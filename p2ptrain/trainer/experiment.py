"""Holds a member to what the founder has signed of an own task: its code, its data and its first weights."""

import dataclasses
from typing import Any

import torch
from torch import nn

from p2ptrain.protocol.errors import ManifestError, P2PTrainError, WeightsError
from p2ptrain.protocol.experiment import merit
from p2ptrain.protocol.types import clean
from p2ptrain.trainer import source_files, swarm_files
from p2ptrain.trainer.data import sketch
from p2ptrain.trainer.data.loader import load
from p2ptrain.trainer.export_files import storable
from p2ptrain.trainer.process.messages import Setup
from p2ptrain.trainer.seeds import Randomness
from p2ptrain.trainer.swarm_files import SwarmFileStore
from p2ptrain.trainer.task import (
    OtherCodeAndDataError,
    OtherCodeError,
    OtherDataError,
    OtherVersionError,
    Task,
    find,
    module_of,
    user_code,
)
from p2ptrain.trainer.weights import extras, importing, plain
from p2ptrain.trainer.weights.evaluate import Score
from p2ptrain.trainer.weights.importing import abbreviate

WAITS = "this member waits for the founder's; a founder begins the next experiment with `p2ptrain swarm next`"


def signed_task(setup: Setup) -> Task:
    """Load the swarm's task for training. Raises ManifestError."""
    is_here = source_files.root_of(module_of(setup.task).partition(".")[0]) is not None
    if setup.experiment and is_here and (files := source_files.differing(setup.experiment)):
        problem = f"the task has other code here than the swarm's: {abbreviate(files)}"
        if also := _other_data(setup):
            raise OtherCodeAndDataError(f"{problem}; {also}", WAITS)
        raise OtherCodeError(problem, WAITS)
    task = find(setup.task, setup.format)
    if setup.pins_version and task.version != setup.task_version:
        versions = (
            f"the task has version {task.version} here, and the swarm's has {clean(setup.task_version)}"
        )
        raise OtherVersionError(versions, WAITS)
    return with_start(task, setup)


def _other_data(setup: Setup) -> str:
    """Say how the data of other code differs, so that both can be mended at once."""
    try:
        with Randomness(torch.device("cpu")).borrowed(), user_code("`data` fails"):
            task = find(setup.task, setup.format)
            check_data(task, task.configure(setup.task_config), setup)
    except OtherDataError as error:
        return error.message
    except P2PTrainError:  # such as for a setting that it lacks
        return ""
    return ""


def check_data(task: Task, cfg: Any, setup: Setup) -> None:
    """Raise OtherDataError unless the data is the founder's. Borrow the generators first."""
    for split, signed in setup.experiment.data.items() if setup.experiment else ():
        if found := sketch.difference(signed, load(task, cfg, split)):
            raise OtherDataError(f"the {clean(split)} data here differ from the swarm's: {found}", WAITS)


def check_best_by(best_by: str, score: Score) -> None:
    """Raise ManifestError if an evaluation has no such metric."""
    known = {"loss": 0.0} | dict(score.metrics)
    if merit(best_by, 0.0, score.accuracy, known) == -float("inf"):
        names = ", ".join(score.metrics) or "none"
        raise ManifestError(
            f"`best_by` names `{clean(best_by.removeprefix('-'))}`, but the task's own metrics are: {names}",
            "return that metric from `loss`, as a finite number for each example",
        )


def with_start(task: Task, setup: Setup, store: SwarmFileStore | None = None) -> Task:
    """Return the task with a model that has the last stage's weights, if the run goes on from those."""
    if setup.experiment is None or not (reference := setup.experiment.start):
        return task

    def model(cfg: Any) -> nn.Module:
        net = task.model(cfg)
        file = (store or swarm_files.current()).get(reference, "the last experiment's weights")
        load_start(net, extras.read(file.read_bytes()))
        return net

    return dataclasses.replace(task, model=model)


def load_start(net: nn.Module, start: plain.Plain) -> None:
    """Load a `state_dict` that has only the checksums of a large frozen base. Raises WeightsError."""
    own = plain.by_name(storable(net.state_dict()))
    tensors = extras.kept(start)
    for name in (plain.name_of(key) for key in start.keys() - tensors.keys()):
        if name not in own or not plain.are_equal(
            extras.checksum(name, own[name]), plain.by_name(start)[name]
        ):
            raise WeightsError(f"the frozen `{clean(name)}` is not that of the last experiment")
        tensors |= own[name]
    importing.load_into(tensors, net)
