"""Checks a custom loop's model against the swarm's and gives it the same initial weights."""

import hashlib
import time
from collections.abc import Callable, Collection
from pathlib import Path

from torch import Tensor, nn

from p2ptrain.protocol.errors import ManifestError
from p2ptrain.protocol.manifest import Settings
from p2ptrain.protocol.types import Seconds
from p2ptrain.trainer import swarm_files
from p2ptrain.trainer.loop.user_loop import UserLoop, logger
from p2ptrain.trainer.loop.vector import ScriptVector
from p2ptrain.trainer.process import attach
from p2ptrain.trainer.process.attach import START_FOUNDER, START_MINE, START_SEED
from p2ptrain.trainer.process.messages import FileRequest, Setup
from p2ptrain.trainer.seeds import Randomness, derive_seed
from p2ptrain.trainer.swarm_files import SwarmFileStore
from p2ptrain.trainer.task import find
from p2ptrain.trainer.weights import packing
from p2ptrain.trainer.weights.vector import Vector, raw_bytes

STALL_TIMEOUT_S: Seconds = 120.0
"""`attach` gives up if the download of the swarm's weights stalls for this long."""


def description(vector: Vector, start: str) -> Settings:
    """Return the description of the model that goes into a new swarm's manifest."""
    described = attach.describe(_layout(vector), _digest(vector.flat) if start == START_MINE else start)
    if start == START_FOUNDER:
        described["weights"] = packing.reference([vector.flat])
    if vector.frozen:
        described["frozen"] = packing.reference(vector.frozen.values())
    return described


def match_swarm(
    loop: UserLoop,
    setup: Setup,
    local: Settings,
    ask: Callable[[FileRequest], None] | None = None,
    *,
    resumes: bool = False,
) -> UserLoop:
    """Check the model and load the swarm's frozen and initial weights. `ask` requests a missing file.

    If the script `resumes` from a checkpoint of its own, the model keeps its weights.

    Raises:
        ManifestError: the model differs from the swarm's.
        ConfigError: no member sends the weights.
    """
    if not setup.task.startswith(attach.TASK):
        return _match_task(loop, setup)._replace(keeps_start=resumes)
    swarm, store = setup.task_config, SwarmFileStore(Path(setup.file_folder), ask)
    start = loop.start or attach.start_of(swarm)
    if start == START_SEED or setup.holds_frozen:
        loop = _rebuild_vector(loop, with_frozen=True)
    if start != attach.start_of(local) or setup.holds_frozen:
        local = description(loop.vector, start)
    attach.check_same(swarm, local | {"start": swarm.get("start")} if resumes else local)
    vector = loop.vector
    if resumes and swarm.get("frozen") != local.get("frozen"):
        logger.warning(
            "p2ptrain: the frozen weights of this checkpoint differ from the swarm's, and are kept"
        )
        loop = loop._replace(has_own_base=True)
    elif swarm.get("frozen") != local.get("frozen"):
        # A quantised parameter keeps its scales elsewhere: its bytes alone would be nonsense.
        if start == START_MINE or any(type(one) is not nn.Parameter for one in vector.frozen.values()):
            raise ManifestError(
                "the frozen weights differ from the swarm's", "load the same model as the other members"
            )
        _replace(store, str(swarm.get("frozen")), "the founder's frozen weights", vector.frozen.values())
    if swarm.get("weights") != local.get("weights"):
        if not resumes:
            _replace(store, str(swarm.get("weights")), "the founder's first weights", [vector.flat])
            vector.load(vector.flat)
    elif start == START_FOUNDER and not store.path(str(swarm["weights"])).exists():
        store.put([raw_bytes(vector.flat)])
    return loop._replace(start=start, keeps_start=resumes or start != START_SEED)


def _match_task(loop: UserLoop, setup: Setup) -> UserLoop:
    """Initialise the model as the swarm's task does."""
    swarm_files.use(setup.file_folder)
    task = find(setup.task, setup.format)
    cfg = task.configure(setup.task_config)
    loop = _rebuild_vector(loop, with_frozen=setup.holds_frozen)

    def initialised() -> Vector:
        return Vector(task.model(cfg), gradients=False, with_frozen=setup.holds_frozen)

    randomness = Randomness(loop.vector.flat.device)
    with randomness.borrowed():
        randomness.reseed(derive_seed("start", setup.seed))
        first = initialised()
    attach.check_same(description(first, START_SEED), description(loop.vector, loop.start or START_SEED))
    for name, tensor in first.frozen.items():
        loop.vector.frozen[name].data.copy_(tensor)
    return loop._replace(restart=lambda _: loop.vector.restore(initialised().state()), keeps_start=False)


def _rebuild_vector(loop: UserLoop, *, with_frozen: bool) -> UserLoop:
    if all(parameter.requires_grad for parameter in loop.net.parameters()):
        return loop
    loop.vector.release()
    return loop._replace(vector=ScriptVector(loop.net, with_frozen=with_frozen))


def _replace(store: SwarmFileStore, reference: str, what: str, tensors: Collection[Tensor]) -> None:
    size = swarm_files.parse(reference)[1]
    if size != sum(tensor.nbytes for tensor in tensors):
        raise ManifestError(f"{what} do not fit this model", "build the same model as the founder")
    if not store.path(reference).exists():
        logger.warning("p2ptrain: fetching %s (%.3g MB) from members", what, size / 1e6)
    packing.load_raw(store.get(reference, what, stall_detector(store)), tensors)
    logger.warning("p2ptrain: %s replace those in this model", what)


def stall_detector(store: SwarmFileStore) -> Callable[[], bool]:
    written, since = 0.0, time.monotonic()

    def has_stalled() -> bool:
        nonlocal written, since
        try:
            latest = max(file.stat().st_mtime for file in store.folder.iterdir())
        except OSError, ValueError:  # nothing has arrived, or a file was just renamed
            latest = written
        if latest != written:
            written, since = latest, time.monotonic()
        return time.monotonic() - since > STALL_TIMEOUT_S

    return has_stalled


def _layout(vector: Vector) -> list[str]:
    spec = vector.spec
    shared = [
        f"`{entry.name}` {list(entry.shape)}{' fixed' if entry.offset >= spec.trainable else ''}"
        for entry in spec.entries
    ]
    return shared + [f"`{name}` {list(one.shape)} frozen {one.dtype}" for name, one in vector.frozen.items()]


def _digest(flat: Tensor) -> str:
    return hashlib.sha256(raw_bytes(flat)).hexdigest()[:32]
