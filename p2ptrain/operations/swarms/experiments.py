"""Begins the next experiment of an own task as a stage, and waits for its end."""

import time
from typing import NamedTuple

from msgspec.structs import replace

from p2ptrain.control.api import Status
from p2ptrain.home import result as home_result
from p2ptrain.home import stages as home_stages
from p2ptrain.home.home import Home
from p2ptrain.home.swarms import SwarmFolder
from p2ptrain.operations.frontend import confirm, say, waiting, warn
from p2ptrain.operations.home import RESTART_S, daemon_status, settings_or_defaults
from p2ptrain.operations.swarms import pinning, stages
from p2ptrain.operations.tasks.loading import load_torch
from p2ptrain.protocol.errors import ConfigError, WeightsError
from p2ptrain.protocol.manifest import Manifest, Settings
from p2ptrain.protocol.types import Seconds
from p2ptrain.protocol.version import PROTOCOL
from p2ptrain.trainer import source_files, swarm_files
from p2ptrain.trainer.data import folders
from p2ptrain.trainer.task import find

POLL_S: Seconds = 0.5

FAILING_S: Seconds = 30.0
"""A trainer that has not come back within this time has been started again several times."""


class ExperimentOptions(NamedTuple):
    """The options of `swarm next`. None keeps what the last experiment had.

    founding: the settings with which the swarm was created.
    """

    name: str
    settings: Settings
    founding: Settings
    is_fresh: bool
    steps: int | None
    seed: int | None


def stage_called(folder: SwarmFolder, wish: ExperimentOptions) -> int | None:
    """Return the stage that has the wish's name. Raises ConfigError if that is another experiment."""
    for stage, manifest in home_stages.manifests(folder).items() if wish.name else ():
        if manifest.experiment is None or manifest.experiment.name != wish.name:
            continue
        is_same = wish.settings.items() <= manifest.task_config.items() and wish.seed in (None, manifest.seed)
        if not (is_same and wish.steps in (None, manifest.steps)):
            raise ConfigError(
                f"stage {stage} is called `{wish.name}`, and has other settings", "choose another --name"
            )
        return stage
    return None


def begin(home: Home, folder: SwarmFolder, wish: ExperimentOptions, *, yes: bool) -> None:
    """Sign the next experiment with the code and the data that are here now. Raises P2PTrainError."""
    before, stage = folder.manifest(), folder.stage() + 1
    status = daemon_status(home, folder)
    if not (_is_over(status) if status else home_result.has_ended(folder)):
        confirm(f"Stage {stage - 1} has not ended, and --wait would wait for it. End it now?", yes)
    load_torch()
    own = folder.own_data().path
    folders.set_user_data(own)
    folders.use(own, settings_or_defaults(home).training.data)
    with swarm_files.using(folder.files):
        manifest = pinning.pinned(_wished(before, wish), wish.name)
        assert manifest.experiment is not None
        if not wish.is_fresh:
            start = _start(home, folder, manifest)
            manifest = replace(manifest, experiment=replace(manifest.experiment, start=start))
    stages.sign(folder, manifest)
    stages.enter(home, folder)


def _wished(before: Manifest, wish: ExperimentOptions) -> Manifest:
    """Fresh weights get the defaults of today's code, and trained ones keep their settings."""
    task = find(before.task, before.format)
    known = pinning.setting_names(task)
    kept = {
        name: one
        for name, one in (wish.founding if wish.is_fresh else before.task_config).items()
        if name in known
    }
    return replace(
        before,
        task_config=task.completed(kept | wish.settings),
        steps=before.steps if wish.steps is None else wish.steps,
        seed=before.seed if wish.seed is None else wish.seed,
        protocol=PROTOCOL,
    )


def _start(home: Home, folder: SwarmFolder, manifest: Manifest) -> str:
    """Store the last experiment's result as a file of the swarm, once it is seen to fit the new model."""
    from safetensors.torch import save

    from p2ptrain.operations.results.choosing import swarm_model
    from p2ptrain.trainer import experiment
    from p2ptrain.trainer.result import drawn_by

    try:
        model, words = swarm_model(home, folder, "cpu")
        start = model.as_start()
        task = find(manifest.task, manifest.format)
        experiment.load_start(drawn_by(task, manifest.task_config, manifest.seed), start)
    except WeightsError as error:
        raise ConfigError(f"cannot go on from the last weights: {error.message}", "add --fresh") from None
    say(f"stage {folder.stage() + 1} begins with {words}")
    return swarm_files.current().put([save(start)])


def _is_over(status: Status) -> bool:
    """Return whether the run has ended and been tested, or cannot go on here."""
    node = status.node
    if node.state == "serving":  # this computer takes no steps
        trainers = [one for one in node.peers if one.trains and one.connected and one.step is not None]
        return bool(trainers) and all(one.finished for one in trainers)
    is_tested = node.test_loss is not None or status.trainer_pid is None
    return node.state == "recovering" or (node.state == "finished" and is_tested)


def wait_for_end(home: Home, folder: SwarmFolder) -> str:
    """Wait until the present stage has ended here. Return why it cannot, if so.

    Raises:
        ConfigError: p2ptrain was stopped.
    """
    stage, experiment = folder.stage(), folder.manifest().experiment
    answered_at = time.monotonic()
    step, advanced_at = -1, answered_at
    with waiting(f"waiting for stage {stage} to end") as activity:
        while folder.stage() == stage:
            status, now = daemon_status(home, folder), time.monotonic()
            if status is None and now - answered_at > 6 * RESTART_S:
                raise ConfigError(f"p2ptrain has stopped during stage {stage}", "run this command again")
            answered_at = answered_at if status is None else now
            if status is not None and status.progress is not None and status.progress.stage == stage:
                node = status.node
                activity.what = f"stage {stage}: {node.state}, step {node.step:,}"
                if node.state != "recovering" and _is_over(status):
                    return ""
                if node.step != step or node.state in ("paused", "starting"):
                    step, advanced_at = node.step, now
                is_outdated = node.state == "recovering" and experiment and source_files.differing(experiment)
                if is_outdated or (node.state == "recovering" and now - advanced_at > FAILING_S):
                    return node.reason
            time.sleep(POLL_S)
    warn(f"another command has ended stage {stage}")
    return ""
