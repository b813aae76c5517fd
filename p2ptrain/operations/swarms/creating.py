"""Creates a swarm, or recognises the one that the same wishes have created before."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import count
from pathlib import Path

from msgspec.structs import replace

from p2ptrain.home import damage
from p2ptrain.home.home import Home
from p2ptrain.home.swarms import OwnData, SwarmFolder, Swarms, new_seed
from p2ptrain.net.trust.identity import Identity
from p2ptrain.node.strategies import node_setup
from p2ptrain.operations.data import data_stamp
from p2ptrain.operations.home import settings_or_defaults
from p2ptrain.operations.plans import plan_text
from p2ptrain.operations.plans.planner import with_safe_momentum
from p2ptrain.operations.privacy import replacing
from p2ptrain.operations.swarms import pinning
from p2ptrain.operations.swarms.manifests import with_steps
from p2ptrain.operations.tasks.loading import allow_swarms_import, load_torch, short_name
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.traits import Summaries
from p2ptrain.system import durable, full_disk
from p2ptrain.trainer import image_recipe, swarm_files
from p2ptrain.trainer.data import folders, mix
from p2ptrain.trainer.file_tasks import about, is_file_task, with_traits
from p2ptrain.trainer.task import derived_settings


def is_meant(folder: SwarmFolder, path: str, settings: tuple[str, ...]) -> bool:
    """Return whether the options refer to this swarm. One that already uses other files never matches."""
    own = folder.own_data()
    has_path = not path or path in (own.path, *own.earlier) or not (own.path or folder.manifest().shares_data)
    if folder.root() is not None:
        return has_path and sorted(own.typed) == sorted(settings)
    if mix.is_on_hub(path) or mix.is_mix(path):
        return False
    agreed = {f"{name}={value}".lower() for name, value in folder.manifest().task_config.items()}
    return has_path and {pair.lower() for pair in settings} <= agreed


def free_name(swarms: Swarms, task: str, wanted: str | None) -> str:
    """Return the wanted name, or else one after the task. Raise ConfigError if the wanted one is taken."""

    def is_taken(name: str) -> bool:
        return any(folder.is_called(name) for folder in swarms.all())

    if wanted and is_taken(wanted):
        raise ConfigError("a swarm with other options has that name", "choose another --name")
    names = (f"my-{short_name(task)}"[:36] + (f"-{number}" if number > 1 else "") for number in count(1))
    return wanted or next(name for name in names if not is_taken(name))


@contextmanager
def founding(home: Home) -> Iterator[Path]:
    """Yield a folder for the draft of a swarm, which is none of the home's until `adopt` is called."""
    with full_disk.filling(home.path, "--home"), durable.staging(home.path, "founding-") as place:
        yield place


def adopt(home: Home, draft: SwarmFolder) -> SwarmFolder:
    """Make a draft one of the home's swarms. That is the last write, so a repeated command does the rest."""
    plan_text.set_budget(home, plan_text.budget_for(home, draft.manifest()))
    damage.take_inventory(draft)
    allow_swarms_import(draft)
    return Swarms(home.swarms).take_in(draft)


def draft_swarm(
    home: Home,
    place: Path,
    identity: Identity,
    manifest: Manifest,
    own: OwnData,
    epochs: int | None,
    plan: Callable[[Manifest], Manifest] | None = None,
    *,
    has_goal: bool = True,
) -> SwarmFolder:
    """Create a swarm in `place`, with the settings that its task derives from the files, and `plan` adds.

    Unless the user `has_goal`, the run gets its task's usual steps.

    Raises:
        P2PTrainError: a setting or a file is invalid.
    """
    manifest = image_recipe.for_swarm(manifest, epochs)
    folders.set_user_data(own.path)
    if own.path and epochs and not (folders.hub_data() or folders.mixed_data()):
        folders.use(own.path)
    with full_disk.filling(home.path, "--home"):
        swarm_files.use(files := place / "draft" / "files")
        try:
            replacing.begin(home, manifest, files)
            derive = _with_pipeline_settings if manifest.strategy == "pipeline" else _with_derived_settings
            manifest = with_safe_momentum(with_steps(derive(manifest, own, plan), epochs))
            if pinning.is_own(manifest):
                folders.use(own.path, settings_or_defaults(home).training.data)
                manifest = pinning.pinned(manifest)
        finally:
            swarm_files.use("")
        replacing.end_if_shared(manifest, files)
        manifest = with_traits(manifest)
        _refuse_if_it_cannot_pool(manifest)
        if manifest.summaries is Summaries.SOLVED:
            manifest = replace(manifest, steps=0)
        elif not (has_goal or manifest.steps):
            manifest = replace(manifest, steps=about(manifest.task).usual_steps(manifest.task_config))
        node_setup(manifest, identity.peer)
        folder = Swarms(place).create(manifest, identity, new_seed())
        if files.exists():
            durable.move(files, folder.files)
    if own != OwnData():
        folder.save_own_data(own)
        data_stamp.save(folder)
    return folder


def _refuse_if_it_cannot_pool(manifest: Manifest) -> None:
    is_search = manifest.strategy in ("restart", "polytope")
    if is_search and manifest.objective == "all" and manifest.has_own_data:
        raise ConfigError(
            f"the strategy `{manifest.strategy}` keeps one member's weights, and learns nobody else's files",
            "use `gossip`; or add `--objective own`, or `--set data=same` if all have the same files",
        )


def _with_pipeline_settings(
    manifest: Manifest, own: OwnData, plan: Callable[[Manifest], Manifest] | None
) -> Manifest:
    load_torch()
    from p2ptrain.planning.pipeline import with_split, with_untied_embeddings

    return with_split(_with_derived_settings(with_untied_embeddings(manifest), own, plan))


def _with_derived_settings(
    manifest: Manifest, own: OwnData, plan: Callable[[Manifest], Manifest] | None
) -> Manifest:
    settings = manifest.task_config
    if not (settings or own.path or ":" in manifest.task or is_file_task(manifest.task)):
        return manifest  # nothing to derive or check, so avoid importing torch
    if is_file_task(manifest.task) and (manifest.parts > 1 or manifest.pool):  # splitting needs equal data
        settings = {"data": "same", **settings}
    settings = about(manifest.task).founding(replace(manifest, task_config=settings))
    if plan is not None:
        return plan(replace(manifest, task_config=settings))
    return replace(manifest, task_config=derived_settings(manifest.task, manifest.format, settings))
