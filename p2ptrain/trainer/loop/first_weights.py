"""Checks a custom loop's model against the swarm's and gives it the same initial weights."""

import hashlib
import time
from collections.abc import Callable, Collection
from pathlib import Path

from safetensors.torch import save
from torch import Tensor, nn

from p2ptrain.protocol.errors import ConfigError, ManifestError
from p2ptrain.protocol.manifest import Settings
from p2ptrain.protocol.types import Seconds, clean
from p2ptrain.trainer import swarm_files
from p2ptrain.trainer.experiment import with_start
from p2ptrain.trainer.loop.layout import read_layout
from p2ptrain.trainer.loop.user_loop import UserLoop, logger
from p2ptrain.trainer.loop.vector import ScriptVector
from p2ptrain.trainer.process import attach
from p2ptrain.trainer.process.attach import START_FOUNDER, START_MINE, START_SEED
from p2ptrain.trainer.process.messages import FileRequest, Setup
from p2ptrain.trainer.seeds import Randomness, derive_seed
from p2ptrain.trainer.swarm_files import SwarmFileStore
from p2ptrain.trainer.task import find, is_built_in
from p2ptrain.trainer.weights import extras, packing, plain
from p2ptrain.trainer.weights.importing import abbreviate
from p2ptrain.trainer.weights.plain import Plain
from p2ptrain.trainer.weights.vector import Vector, raw_bytes

STALL_TIMEOUT_S: Seconds = 120.0
"""`attach` gives up if the download of the swarm's weights stalls for this long."""

SAME_MODEL = "build the same model as the founder"


def description(vector: Vector, start: str) -> Settings:
    """Return the description of the model that goes into a new swarm's manifest."""
    described = attach.describe(
        _layout(vector), _digest(vector.with_wild()) if start == START_MINE else start
    )
    described["extras"] = swarm_files.reference_of([save(vector.extras.first)]) if vector.extras.first else ""
    if start == START_FOUNDER:
        described["weights"] = packing.reference([vector.with_wild()])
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
    """Check the model and load the state with which the swarm began. `ask` requests a missing file.

    If the script `resumes` from a checkpoint of its own, the model keeps its weights.

    Raises:
        ManifestError: the model differs from the swarm's.
        ConfigError: no member sends the weights.
    """
    if not setup.task.startswith(attach.TASK):
        return _match_task(loop, setup, ask, resumes=resumes)._replace(keeps_start=resumes)
    swarm, store = setup.task_config, SwarmFileStore(Path(setup.file_folder), ask)
    start = loop.start or attach.start_of(swarm)
    holds_frozen = start == START_SEED or setup.holds_frozen
    is_reshaped = resumes and bool(shapes := _first_buffers(loop, setup, store))
    if is_reshaped:
        loop = _reshaped(loop, shapes, with_frozen=holds_frozen)
        local = local | attach.describe(_layout(loop.vector), str(local["start"]))
    elif holds_frozen:
        loop = _rebuild_vector(loop, with_frozen=True)
    if start != attach.start_of(local) or setup.holds_frozen:
        local = description(loop.vector, start)
    attach.check_same(swarm, local | {"start": swarm.get("start")} if resumes else local)
    vector = loop.vector
    has_other_frozen = swarm.get("frozen") != local.get("frozen")
    if resumes and has_other_frozen:
        logger.warning(
            "p2ptrain: the frozen weights of this checkpoint differ from the swarm's, and are kept"
        )
        vector.extras.forget(vector.frozen)
    elif has_other_frozen:
        # A quantised parameter keeps its scales elsewhere: its bytes alone would be nonsense.
        if start == START_MINE or any(type(one) is not nn.Parameter for one in vector.frozen.values()):
            raise ManifestError(
                "the frozen weights differ from the swarm's", "load the same model as the other members"
            )
        _replace(store, str(swarm.get("frozen")), "the founder's frozen weights", vector.frozen.values())
        vector.begin()
    _match_extras(vector, swarm, store, resumes=resumes)
    if swarm.get("weights") != local.get("weights"):
        if not resumes:
            _replace(store, str(swarm.get("weights")), "the founder's first weights", [vector.flat])
            vector.load(vector.flat)
    elif start == START_FOUNDER and not store.path(str(swarm["weights"])).exists():
        store.put([raw_bytes(vector.with_wild())])
    vector.note_statistics()
    return loop._replace(start=start, keeps_start=resumes or start != START_SEED)


def first_extras(swarm: Settings, store: SwarmFileStore) -> Plain:
    """Return the extras with which a swarm began, as far as this computer has them."""
    reference = str(swarm.get("extras", ""))
    return extras.read(store.path(reference).read_bytes()) if reference and store.has(reference) else {}


def _match_extras(vector: Vector, swarm: Settings, store: SwarmFileStore, *, resumes: bool) -> None:
    """Take the founder's extras as the beginning."""
    own = vector.extras
    if "extras" not in swarm:  # the swarm has not signed them
        own.forget(plain.by_name(own.first).keys() - vector.frozen.keys())
        return
    if not (reference := str(swarm["extras"])):
        own.first = {}
        return
    data = save(own.first)
    is_same = swarm_files.reference_of([data]) == reference
    if is_same and not store.has(reference):
        store.put([data])
    if is_same:
        return
    if swarm_files.parse(reference)[1] > own.bytes_max:
        raise ManifestError("the founder's buffers do not fit this model", SAME_MODEL)
    store.get(reference, "the founder's buffers", stall_detector(store))
    _begin_with(vector, first_extras(swarm, store), resumes=resumes)


def _begin_with(vector: Vector, first: Plain, *, resumes: bool) -> None:
    own = vector.extras
    ours, theirs = plain.by_name(own.first), plain.by_name(first)
    # A checkpoint's buffers have gone their own way, and may have grown.
    names = () if resumes else sorted(ours.keys() | theirs.keys())
    differing = [name for name in names if not plain.are_equal(ours.get(name, {}), theirs.get(name, {}))]
    copied = plain.by_name(extras.kept(first))
    if lacking := [name for name in differing if name not in copied]:
        raise ManifestError(f"`{clean(lacking[0])}` of this model differs from the founder's", SAME_MODEL)
    own.first, own.unknown = {}, set()
    own.check(extras.kept(first))
    own.first = first
    if differing:
        vector.load(vector.flat, {})
        logger.warning("p2ptrain: the founder's values replace %s in this model", abbreviate(differing))


def _first_buffers(loop: UserLoop, setup: Setup, store: SwarmFileStore) -> dict[str, Tensor]:
    """Return buffers like those of the first `attach`, if training has changed what goes into the vector."""
    try:
        entries = read_layout(setup).spec.entries
    except ConfigError:
        return {}
    first = plain.unpacked(extras.kept(first_extras(setup.task_config, store)))
    wild = [one.name for one in entries if one.name in first]
    if (entries, wild) == (loop.vector.spec.entries, loop.vector.wild):
        return {}
    buffers = dict(loop.net.named_buffers())
    return {
        one.name: first[one.name] if one.name in wild else buffers[one.name].new_zeros(one.shape)
        for one in entries
        if one.name in buffers
    }


def _reshaped(loop: UserLoop, first: dict[str, Tensor], *, with_frozen: bool) -> UserLoop:
    """Build the vector as if the model had these buffers, and no other floats."""
    loop.vector.release()
    known = {id(one): first.get(name) for name, one in loop.net.named_buffers() if one.is_floating_point()}
    places = [(one, name, own) for one in loop.net.modules() for name, own in one._buffers.items()]
    for module, name, own in places:
        module._buffers[name] = known.get(id(own), own)
    try:
        vector = ScriptVector(loop.net, with_frozen=with_frozen)
    finally:
        for module, name, own in places:
            module._buffers[name] = own
    vector.settle()
    return loop._replace(vector=vector)


def _match_task(
    loop: UserLoop, setup: Setup, ask: Callable[[FileRequest], None] | None, *, resumes: bool
) -> UserLoop:
    """Initialise the model as the swarm's task does."""
    swarm_files.use(setup.file_folder)
    task = with_start(find(setup.task, setup.format), setup, SwarmFileStore(Path(setup.file_folder), ask))
    cfg = task.configure(setup.task_config)
    loop = _rebuild_vector(loop, with_frozen=setup.holds_frozen)

    def initialised() -> Vector:
        return Vector(task.model(cfg), gradients=False, with_frozen=setup.holds_frozen, is_foreign=True)

    randomness = Randomness(loop.vector.flat.device)
    with randomness.borrowed():
        randomness.reseed(derive_seed("start", setup.seed))
        first = initialised()
    attach.check_same(description(first, START_SEED), description(loop.vector, loop.start or START_SEED))
    for name, tensor in () if resumes else first.frozen.items():
        loop.vector.frozen[name].data.copy_(tensor)
    loop.vector.extras.first = first.extras.first
    if is_built_in(setup.task):  # its members neither send nor expect any
        loop.vector.extras.bytes_max = 0
    return loop._replace(restart=lambda _: loop.vector.restore(initialised().state()), keeps_start=False)


def _rebuild_vector(loop: UserLoop, *, with_frozen: bool) -> UserLoop:
    if all(parameter.requires_grad for parameter in loop.net.parameters()):
        return loop
    loop.vector.release()
    return loop._replace(vector=ScriptVector(loop.net, with_frozen=with_frozen))


def _replace(store: SwarmFileStore, reference: str, what: str, tensors: Collection[Tensor]) -> None:
    size = swarm_files.parse(reference)[1]
    if size != sum(tensor.nbytes for tensor in tensors):
        raise ManifestError(f"{what} do not fit this model", SAME_MODEL)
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
