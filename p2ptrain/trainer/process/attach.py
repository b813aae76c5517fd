"""Starts the daemon for a custom training loop and talks to it over pipes. Does not import torch.

The loop sends `AttachRequest` and the daemon replies with `AttachReply` or `Crashed`. After that, they use
the normal protocol in `messages.py`.
"""

import base64
import contextlib
import hashlib
import os
import subprocess
import sys
import zlib
from collections.abc import Callable
from threading import Lock, Thread
from typing import BinaryIO, cast
from weakref import WeakSet

import msgspec
from msgspec import Struct

from p2ptrain.protocol.errors import LocalProtocolError, ManifestError, P2PTrainError
from p2ptrain.protocol.manifest import ATTACHED, Settings
from p2ptrain.protocol.types import Seconds, clean
from p2ptrain.system import portable
from p2ptrain.trainer.process import messages

TASK = ATTACHED
"""The task name prefix of swarms whose members bring their own loops."""

DAEMON_ARGUMENTS = ("-m", "p2ptrain.daemon.attached")

LAYOUT_CHARS_MAX = 8192
"""Longer layouts are represented in compressed form, or by their hash alone, to keep the manifest small."""

START_SEED, START_FOUNDER, START_MINE = "seed", "founder", "mine"

RULES = {"rules": 2}
"""In a swarm's settings: a script at step 0 starts over. Without it, the checkpoint's weights go on."""

_incoming = msgspec.msgpack.Decoder(messages.Command | messages.Crashed)


class AttachRequest(Struct, frozen=True, tag=True, kw_only=True, forbid_unknown_fields=True):
    """The user's arguments to `attach`.

    swarm: a name or id prefix. The swarm is created if it does not exist.
    invite, home: may be empty.
    task_config: see `describe`.
    founding: other manifest fields. defaults: the same, but applied only to a new swarm.
    undrawn: see `check_resettable`.
    collects: there is no script, but `p2ptrain collect`.
    """

    swarm: str
    invite: str
    home: str
    task_config: Settings
    founding: dict[str, str | int | float | Settings | None]
    undrawn: str = ""
    defaults: dict[str, str | int | float | Settings | None] = {}
    step: int | None = None
    collects: bool = False


class AttachReply(Struct, frozen=True, tag=True, kw_only=True):
    """This node is a member and its daemon is waiting for a trainer.

    swarm: its id in hex. control: the path of the daemon's control file.
    is_current: the swarm has `RULES`.
    """

    setup: messages.Setup
    swarm: str
    control: str
    home: str
    strategy: str = ""
    is_current: bool = False


def read_request(stream: BinaryIO) -> AttachRequest | None:
    """Wait for the request. Return None if the loop has exited."""
    body = messages.read_body(stream)
    return None if body is None else msgspec.msgpack.decode(body, type=AttachRequest)


def read_reply(stream: BinaryIO) -> AttachReply:
    """Wait for the daemon's reply. Raises P2PTrainError if it failed."""
    body = messages.read_body(stream)
    if body is None:
        raise P2PTrainError("the daemon exited during startup", "see its output above")
    first: AttachReply | messages.Crashed = msgspec.msgpack.decode(body, type=AttachReply | messages.Crashed)
    if isinstance(first, messages.Crashed):
        raise P2PTrainError(first.reason, first.hint)
    return first


def describe(layout: list[str], start: str) -> Settings:
    """Return what members compare: the model's tensors and initial weights.

    Args:
        layout: each tensor's name and shape, in order.
        start: `START_SEED`, `START_FOUNDER`, or a hash of the weights that every member brings.
    """
    text = "; ".join(layout)
    digest = hashlib.sha256(text.encode()).hexdigest()[:32]
    shown = text if len(text) <= LAYOUT_CHARS_MAX else ""
    described: Settings = {"tensors": len(layout), "layout": shown, "digest": digest, "start": start}
    packed = "" if shown else base64.b85encode(zlib.compress(text.encode(), 9)).decode()
    return described | ({"packed_layout": packed} if 0 < len(packed) <= 2 * LAYOUT_CHARS_MAX else {})


def _layout_of(described: Settings) -> list[str]:
    text = str(described.get("layout", ""))
    with contextlib.suppress(ValueError, zlib.error):
        packed = base64.b85decode(str(described.get("packed_layout", "")))
        text = text or zlib.decompressobj().decompress(packed, 256 * LAYOUT_CHARS_MAX).decode()
    return text.split("; ")


def start_of(described: Settings) -> str:
    """Return the `start` that a description was made with."""
    start = str(described.get("start"))
    return start if start in (START_SEED, START_FOUNDER) else START_MINE


def check_resettable(undrawn: str) -> None:
    """Raise ManifestError if `undrawn` names a parameter, which no module can reinitialise."""
    if undrawn:
        raise ManifestError(
            f"no module of the model can reinitialise `{undrawn}`",
            'pass a `restart=function` that reinitialises the model, or have all members pass `start="mine"`',
        )


def check_same(swarm: Settings, local: Settings) -> None:
    """Raise ManifestError, naming the first difference, unless the local model matches the swarm's."""
    if swarm.get("digest") != local["digest"]:
        raise ManifestError(
            f"this model differs from the swarm's: {_difference(swarm, local)}",
            "build the same model, or create a swarm with another name",
        )
    if swarm.get("start") == local["start"]:
        return
    if (usual := start_of(swarm)) != start_of(local):
        raise ManifestError(
            "the members of this swarm start from different weights", f'pass `start="{usual}"` as they do'
        )
    raise ManifestError(
        "this model's weights differ from the swarm's initial weights",
        "load the same file as they do, or use their seed; a swarm without `start` sends them",
    )


def _difference(swarm: Settings, local: Settings) -> str:
    theirs, ours = _layout_of(swarm), _layout_of(local)
    if not theirs[0] or not ours[0]:
        return f"it has {local['tensors']} tensors, which do not match the swarm's {swarm.get('tensors')}"
    for their, our in zip(theirs, ours, strict=False):
        if their != our:
            counts = f", and {len(ours)} tensors against {len(theirs)}" if len(ours) != len(theirs) else ""
            return f"it has {our} where the swarm's has {clean(their, 300)}{counts}"
    return f"it has {len(ours)} tensors where the swarm's has {len(theirs)}"


class DaemonExited(Struct, frozen=True):
    """The daemon has exited. `reason` may be empty."""

    reason: str = ""


class DaemonProcess:
    """A child daemon and the pipes to it. Raises P2PTrainError if it rejects the request."""

    def __init__(self, request: AttachRequest) -> None:
        paths = [path for path in sys.path if path]
        try:
            self._process = subprocess.Popen(
                [sys.executable, *DAEMON_ARGUMENTS],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                env=os.environ | {"PYTHONPATH": os.pathsep.join(paths)},  # finds the script's strategies
                start_new_session=True,  # Ctrl+C goes to the loop, which stops the daemon cleanly
                creationflags=portable.OWN_GROUP,
            )
        except OSError as error:
            raise P2PTrainError(f"a daemon cannot be started: {error}") from None
        self._writing = cast("BinaryIO", self._process.stdin)
        self._reading = cast("BinaryIO", self._process.stdout)
        self._listener: Thread | None = None
        self._lock = Lock()
        _open.add(self)
        try:
            self.send(request)
            self.info = read_reply(self._reading)
        except BaseException:
            self.stop(0.0)
            raise

    def listen(self, put: Callable[[Struct], None]) -> None:
        """Pass incoming messages to `put` from another thread, ending with `DaemonExited`."""
        self._listener = Thread(target=self._read, args=(put,), daemon=True)
        self._listener.start()

    def send(self, value: Struct) -> None:
        """Send a frame from any thread. If the daemon is gone, the reader will notice."""
        with self._lock, contextlib.suppress(OSError, ValueError):
            self._writing.write(messages.frame(value))
            self._writing.flush()

    def close_pipe(self) -> None:
        with contextlib.suppress(OSError):
            self._writing.close()

    def release_pipes(self) -> None:
        """Release the pipes in a forked child."""
        devnull = os.open(os.devnull, os.O_RDWR)
        for stream in (self._writing, self._reading):
            if not stream.closed:
                os.dup2(devnull, stream.fileno())
        os.close(devnull)

    def stop(self, wait_s: Seconds) -> None:
        """Close the pipe, and kill the process unless it exits within `wait_s`."""
        self.close_pipe()
        try:
            self._process.wait(wait_s)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()
        if self._listener is None:
            self._reading.close()
        else:
            self._listener.join()  # it has reached EOF by now

    def _read(self, put: Callable[[Struct], None]) -> None:
        reason = ""
        try:
            while (body := messages.read_body(self._reading)) is not None:
                put(_incoming.decode(body))
        except (OSError, LocalProtocolError, msgspec.DecodeError) as error:
            reason = str(error)
        self._reading.close()
        put(DaemonExited(reason))


_open: WeakSet[DaemonProcess] = WeakSet()


def _release_pipes() -> None:
    """Forked data loaders may outlive `close`, and the daemon waits until no process holds its pipes."""
    for daemon in _open:
        daemon.release_pipes()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_release_pipes)
