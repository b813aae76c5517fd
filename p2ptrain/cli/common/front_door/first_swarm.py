"""Creates the swarm of a computer that has none."""

from datetime import datetime

from p2ptrain.cli.common.output import warn
from p2ptrain.home import damage
from p2ptrain.home.home import Home
from p2ptrain.home.swarms import SwarmFolder, Swarms, new_seed, own_identity
from p2ptrain.operations.tasks.loading import short_name
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.limits import NAME_CHARS_MAX
from p2ptrain.protocol.manifest import AUTO, Manifest, Settings
from p2ptrain.system import durable
from p2ptrain.trainer import image_recipe
from p2ptrain.trainer.file_tasks import is_file_task
from p2ptrain.trainer.task import check_known

DEFAULT_TASK = "fashion"
DEFAULT_SETTINGS: Settings = {"augment": True, "width": 32, "dropout": 0.2, "weight_decay": 5e-4, "lr": 0.01}
"""Plain `fashion` converges in half a minute. This variant improves long enough for a friend to join."""

HOW_TO_MEET = (
    "to train with a PC on this network: `p2ptrain swarm visible` on one, `p2ptrain join` on the other"
)


def create(home: Home, task: str | None, name: str | None) -> SwarmFolder:
    """Create a hidden swarm. Raises ConfigError or ManifestError if the task needs files or is unknown."""
    chosen = task or DEFAULT_TASK
    check_known(chosen)
    if is_file_task(chosen):
        raise ConfigError(f"the task {chosen} trains on your own files", "add `--data FILE_OR_FOLDER`")
    manifest = Manifest(
        name=name or f"my-{short_name(chosen)}"[:NAME_CHARS_MAX],
        task=chosen,
        task_config={} if task else DEFAULT_SETTINGS,
        codec=AUTO,
        seed=datetime.now().microsecond,
    )
    identity = own_identity(home)
    with durable.staging(home.path, "founding-") as place:
        draft = Swarms(place).create(image_recipe.for_swarm(manifest), identity, new_seed())
        damage.take_inventory(draft)
        return Swarms(home.swarms).take_in(draft)


def create_unasked(home: Home, task: str | None, name: str | None = None) -> SwarmFolder:
    """Create the swarm, and say so even with `-q`, which `start -d` uses."""
    folder = create(home, task, name)
    manifest = folder.manifest()
    warn(f"no swarm yet: created the personal swarm `{manifest.name}` for the task `{manifest.task}`")
    warn("training alone; run `p2ptrain invite` to let others join")
    warn(HOW_TO_MEET)
    return folder
