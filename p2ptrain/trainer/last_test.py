"""A trainer's last score on all test data, which spares `export` a second test of the same weights.

It lies in `score_file.py`'s file, with digests of all that it depends on.
"""

import hashlib
import os
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import msgspec
import torch
from msgspec import Struct
from torch import Tensor, nn

from p2ptrain import __version__
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.manifest import SHARED
from p2ptrain.trainer import score_file, source_files
from p2ptrain.trainer.data import folders, loader
from p2ptrain.trainer.evaluation import Evaluation
from p2ptrain.trainer.export_files import storable
from p2ptrain.trainer.file_tasks import is_file_task
from p2ptrain.trainer.process.messages import Setup
from p2ptrain.trainer.task import Task
from p2ptrain.trainer.weights import plain
from p2ptrain.trainer.weights.vector import Vector

HASHED_AT_ONCE = 2**24


class LastTest(Struct, frozen=True):
    data: str
    weights: str
    found: Evaluation

    def is_of(self, data: str, fingerprint: str, net: nn.Module, vector: Vector) -> bool:
        return self.data == data and self.weights == weights_key(fingerprint, net, vector)


def read(folder: Path) -> LastTest | None:
    try:
        return msgspec.msgpack.decode(score_file.read(folder).test, type=LastTest)
    except ValueError:
        return None


def write(folder: Path, test: LastTest) -> None:
    score_file.write_test(folder, msgspec.msgpack.encode(test))


def data_key(task: Task, cfg: Any, setup: Setup) -> str:
    """Identify the test data, or return "" if only a test would tell. Borrow the generators first."""
    if setup.columns or setup.split:
        return ""
    if is_file_task(setup.task):
        if cfg.data == SHARED:  # the settings name it
            return _digest(SHARED)
        try:
            return _digest((getattr(cfg, "replacing", None), sorted(_stamps(folders.user_data(), set()))))
        except OSError, ConfigError:  # the readers explain it
            return ""
    has_known_code = (
        not source_files.differing(setup.experiment) if setup.experiment else ":" not in setup.task
    )
    tensors = loader.tensors_of(loader.load(task, cfg, "test")) if has_known_code else None
    if tensors is None or not all(isinstance(one, Tensor) for one in tensors):
        return ""
    packed = storable({str(at): one for at, one in enumerate(tensors)})
    return _digest([(name, one.shape, one.dtype) for name, one in packed.items()], packed.values())


def hash_of(vector: Vector) -> str:
    """Name weights by their values, whichever file, snapshot or checkpoint they have come from.

    Every stored score carries this hash. Members compare it, so it must not depend on the release.
    """
    return _hashed(b"", [vector.flat])


def weights_key(fingerprint: str, net: nn.Module, vector: Vector) -> str:
    """The fingerprint names a built-in model's frozen base, but does not say whether it is quantised."""
    kinds = sorted({type(one).__name__ for one in vector.frozen.values()})
    tensors = storable(net.state_dict()).values() if vector.is_foreign else [vector.flat]
    return _digest((fingerprint, kinds), tensors)


def _digest(facts: object, tensors: Iterable[Tensor] = ()) -> str:
    """Another release may divide the data or score it otherwise."""
    return _hashed(ascii((__version__, facts)).encode(), tensors)


def _hashed(head: bytes, tensors: Iterable[Tensor]) -> str:
    digest = hashlib.sha256(head)
    for tensor in tensors:
        for part in torch.split(plain.bytes_of(tensor), HASHED_AT_ONCE):
            digest.update(part.cpu().numpy().data)
    return digest.hexdigest()


def _stamps(path: Path | str, seen: set[str]) -> Iterator[tuple[str, int, int, int]]:
    """Yield the name, size and times of each visible file. Links are followed once."""
    if os.path.isfile(path):
        found = os.stat(path)
        yield str(path), found.st_size, found.st_mtime_ns, found.st_ctime_ns
    elif os.path.isdir(path) and (real := os.path.realpath(path)) not in seen:
        seen.add(real)
        for name in sorted(os.listdir(path)):
            if not name.startswith("."):
                yield from _stamps(os.path.join(path, name), seen)
