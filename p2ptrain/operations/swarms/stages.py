"""Moves a swarm on to another stage, which begins with the trained weights."""

import gc
import hashlib
import math
import secrets
import shutil
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from p2ptrain.control.api import Status
from p2ptrain.home.home import Home
from p2ptrain.operations.frontend import confirm, say, waiting, warn
from p2ptrain.operations.home import complete_stage, daemon_status, notify_daemon, settings_or_defaults
from p2ptrain.operations.plans import group_options
from p2ptrain.planning.costs import UPLINK
from p2ptrain.planning.stage import OF_THE_FILES
from p2ptrain.protocol.errors import ConfigError, P2PTrainError
from p2ptrain.protocol.manifest import SHARED, Manifest, Settings
from p2ptrain.protocol.signed_envelope import STAGES_MAX
from p2ptrain.protocol.traits import Summaries
from p2ptrain.protocol.version import PROTOCOL
from p2ptrain.system import durable, full_disk
from p2ptrain.system.polling import poll
from p2ptrain.trainer.data import folders, mix
from p2ptrain.trainer.file_tasks import with_traits

if TYPE_CHECKING:
    from p2ptrain.home.swarms import SwarmFolder
    from p2ptrain.planning.hardware import Hardware
    from p2ptrain.trainer.result import TrainedModel

OF_THE_MODEL = (
    "size",
    "tied",
    "edition",
    "model",
    "revision",
    "base",
    "base_bytes",
    "licence",
    "licence_link",
    "lora",
    "new_tokens",
    "marks",
    "own_head",
)
"""Settings that no stage can change."""

OF_THE_RECIPE = (
    "optimizer",
    "momentum",
    "weight_decay",
    "clip",
    "bits",
    "data",
    "context",
    "recipe",
    "chat_format",
)

FETCHING = "fetching the swarm's newest model"


def advance(
    home: Home, folder: SwarmFolder, path: str, settings: Settings, options: dict[str, Any], yes: bool
) -> None:
    """Plan the next stage on the data at `path`, ask, and begin it. `options` has `tokens` and the group."""
    from p2ptrain.daemon.public.servers import ServerList
    from p2ptrain.home.swarms import Coming
    from p2ptrain.operations.plans import plan_text
    from p2ptrain.operations.privacy import replacing, screen

    stage = folder.stage() + 1
    _warn_unless_finished(home, folder)
    with full_disk.filling(home.path, "--home"), durable.staging(home.path, "founding-") as new:
        start, here = _take_over(home, folder, new)
        gc.collect()  # a model has cycles, and planning may load the base again
        folders.set_user_data(path)
        replacing.begin(home, folder.manifest(), new)
        manifest = _planned(home, folder, here, settings | {"start": start}, options, new)
        has_server = bool(ServerList(folder).all())
        lines = plan_text.founder_lines(
            manifest, settings_or_defaults(home), is_brief=True, has_server=has_server
        )
        warn("\n".join(["the plan:", *lines]))
        if manifest.needs_files and not screen.is_alone(folder):
            warn("\n".join(screen.short(manifest, path, new, is_founder=True)))
        confirm(f"Begin stage {stage}?", yes)
        add_files(new, folder.files)
    replacing.refresh(home, folder)
    folder.save_own_data(replace(folder.own_data(), coming=Coming(stage, path, _wish(path, options))))
    plan_text.set_budget(home, plan_text.budget_for(home, manifest))
    sign(folder, manifest)
    enter(home, folder)


def is_repeated(folder: SwarmFolder, path: str, options: dict[str, Any]) -> bool:
    """Return whether the same command has begun the current stage, and that has not ended."""
    from p2ptrain.home import result as home_result
    from p2ptrain.home import stages

    coming = folder.own_data().coming
    if coming is None or (coming.stage, coming.wish) != (folder.stage(), _wish(path, options)):
        return False
    return not (stages.has_entered(folder) and home_result.has_ended(folder))


def _wish(path: str, options: dict[str, Any]) -> str:
    return hashlib.sha256(ascii((path, sorted(options.items()))).encode()).hexdigest()


def sign(folder: SwarmFolder, manifest: Manifest) -> None:
    """Sign the next stage's manifest. With this one write the stage has begun, and `enter` follows."""
    from p2ptrain.home import consent

    stage = folder.stage() + 1
    was_private = consent.is_private(folder)
    folder.decide(
        lambda state: replace(
            state, stage=stage, manifest=with_traits(manifest).encode(), aim=None, was_private=was_private
        )
    )


def enter(home: Home, folder: SwarmFolder) -> None:
    """Bring this computer's files and its daemon to the signed stage. This can be repeated."""
    stage = folder.stage()
    folder.save_own_data(folder.own_data())
    complete_stage(home, folder)
    say(f"`{folder.title}` is in stage {stage}; `p2ptrain export --stage {stage - 1}` gives the model before")
    notify_daemon(home, folder)


def check_can_advance(folder: SwarmFolder) -> None:
    folder.need_root()
    manifest = folder.manifest()
    if manifest.task != "text" or manifest.strategy not in ("gossip", "diloco"):
        raise ConfigError(
            "stages need your own task, or the task `text` with the strategy `gossip` or `diloco`",
            "export the model, and create a swarm with `--set model=FOLDER`",
        )
    check_room(folder)


def check_room(folder: SwarmFolder) -> None:
    if folder.stage() >= STAGES_MAX:
        raise ConfigError(f"a swarm has at most {STAGES_MAX} stages", "export the model, and create another")


def next_settings(
    before: Manifest, typed: Settings, path: str, *, has_new_data: bool, shares: bool
) -> Settings:
    """Return the next stage's settings: those that stay, and those that the user has `typed`.

    Those of the files stay only if the data does. All others are derived anew.
    """
    if fixed := [name for name in typed if name in (*OF_THE_MODEL, "schema", "start")]:
        raise ConfigError(f"a stage cannot change `{fixed[0]}`", "create a new swarm for another model")
    kept = (*OF_THE_MODEL, *OF_THE_RECIPE, *(() if has_new_data else OF_THE_FILES))
    settings = {name: one for name, one in before.task_config.items() if name in kept}
    if not has_new_data:  # the same text must be held out
        settings["reader"] = before.task_config.get("reader", 1)
    if not settings.get("model"):
        settings.setdefault("edition", 1)
        context = typed.get("context") or settings["context"]
        if isinstance(context, int) and before.step_tokens:  # a step keeps its tokens
            settings["batch_size"] = max(1, before.step_tokens // context)
    elif has_new_data:
        del settings["context"]  # conversations get what they need
    if shares or mix.is_on_hub(path):
        settings["data"] = SHARED
    return settings | typed


def catch_up(home: Home, folder: SwarmFolder, yes: bool) -> None:
    """Wait until this computer has the swarm's newest model, which may be days ahead of its own."""

    def current() -> Status | None:
        status = daemon_status(home, folder)
        if status is None:
            raise ConfigError(f"p2ptrain does not run `{folder.title}` here", "run `p2ptrain stop` first")
        node = status.node
        if node.state in ("paused", "recovering") or node.gpu_fault:
            problem = f"this computer cannot fetch the swarm's newest model now: {node.reason}"
            fix = "run `p2ptrain start -d` and see `p2ptrain status`; if it is paused, run `p2ptrain resume`"
            raise ConfigError(problem, fix)
        activity.what = node.activity or FETCHING
        return status if node.is_current or node.state == "finished" else None

    with waiting(FETCHING) as activity:
        status = poll(current, math.inf)
    servers = [one for one in status.node.peers if not one.trains] if status else []
    if servers and not any(one.connected for one in servers):
        warn("the server cannot be reached, and may have a newer model than this computer")
        confirm("Go on from this computer's model?", yes)


def _warn_unless_finished(home: Home, folder: SwarmFolder) -> None:
    status = daemon_status(home, folder)
    if status is not None and status.node.state != "finished":
        warn("this stage has not ended, so what is trained from now on is left behind; see `swarm finish`")


def _take_over(home: Home, folder: SwarmFolder, new: Path) -> tuple[str, Hardware | None]:
    """Put the trained model's files into the folder `new`. Return the setting `start`, and `_busy_gpu`."""
    from p2ptrain.models import start as models_start
    from p2ptrain.operations.results.choosing import swarm_model
    from p2ptrain.trainer import swarm_files

    result, weights = swarm_model(home, folder, "cpu")
    warn(f"stage {folder.stage() + 1} begins with {weights}")
    cfg = result.cfg
    store = swarm_files.current()
    base = (
        [cfg.base, *store.get_json(cfg.base, "the model's files", dict[str, str]).values()]
        if cfg.base
        else []
    )
    for file in map(store.path, (cfg.schema, *base)):
        swarm_files.link(file, new / file.name)
    if folder.manifest().has_own_data:
        with suppress(
            P2PTrainError, OSError
        ):  # this brings the ledger up to date, if the text is still there
            result.task.data(cfg, "validation")
    for file in folder.files.glob(f"{swarm_files.LEDGER_PREFIX}*"):  # trained text must not be held out next
        shutil.copyfile(file, new / file.name)
    swarm_files.use(new)
    try:
        return models_start.save(result.net, cfg.schema), _busy_gpu(home, folder.manifest(), result)
    finally:
        swarm_files.use("")


def _planned(
    home: Home,
    folder: SwarmFolder,
    here: Hardware | None,
    settings: Settings,
    options: dict[str, Any],
    new: Path,
) -> Manifest:
    """Plan the stage as a swarm is planned. Its files go into the folder `new`."""
    from p2ptrain.operations.plans.planner import planned, with_safe_momentum
    from p2ptrain.planning import momentum
    from p2ptrain.trainer import swarm_files

    before = folder.manifest()
    goal: dict[str, Any] = {"steps": 0, "tokens": 0, "target_loss": None, "corners": (), "ends_at": 0}
    tokens = options["tokens"] and int(options["tokens"])
    swarm_files.use(new)
    try:
        # Another seed gives the same text another order.
        manifest = replace(
            before, task_config=settings, seed=secrets.randbits(32), plan=None, protocol=PROTOCOL, **goal
        )
        group = _same_group(before) | group_options.given(options)
        manifest = planned(
            manifest, settings_or_defaults(home), tokens, UPLINK, has_strategy=True, group=group, here=here
        )
        # The last stage's limit was for its own learning rate.
        rule = {name: one for name, one in before.strategy_config.items() if name != momentum.SETTING}
        return with_safe_momentum(replace(manifest, strategy_config=rule))
    finally:
        swarm_files.use("")


def _busy_gpu(home: Home, before: Manifest, result: TrainedModel) -> Hardware | None:
    """Describe a GPU that the trainer fills, and that therefore cannot be timed, by the last stage's plan."""
    from p2ptrain.operations.results.models import trains_on_gpu
    from p2ptrain.planning.hardware import untimed
    from p2ptrain.trainer.device import choose_all

    if before.plan is None or not trains_on_gpu(home):
        return None
    gpu = untimed(choose_all(settings_or_defaults(home).training.device)[0], result.setup)
    values = sum(one.numel() for one in result.net.parameters())
    flops = (4 if result.cfg.lora else 6) * values * before.step_tokens / before.plan.step_s
    return replace(gpu, flops=flops, muon_flops=float("inf"))  # the old step's time included Muon's


def _same_group(before: Manifest) -> dict[str, Any]:
    from p2ptrain.planning.hardware import named_card

    plan = before.plan
    if plan is None or not plan.people or before.summaries is Summaries.COMBINED:
        return {}
    group = {
        "people": plan.people,
        "hours": plan.hours,
        "apart": plan.apart or None,
        "gpu": group_options.HERE,
    }
    with suppress(ConfigError):
        group["gpu"] = named_card(plan.device).name
    return group


def add_files(new: Path, files: Path) -> None:
    from p2ptrain.data.storage.cache import ShardCache
    from p2ptrain.trainer import swarm_files

    ShardCache(new).forget_places()  # a running daemon would take them for parts of the old data
    for file in new.glob("?" * 64):
        swarm_files.link(file, files / file.name)
    for file in new.glob(f"{swarm_files.LEDGER_PREFIX}*"):
        durable.sync(file)
        durable.move(file, files / file.name)
