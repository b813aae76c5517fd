"""The daemon of a person's own loop: a process that the loop starts, and the pipes to it. Free of torch.

What a person's own loop and the daemon that it starts say first. Free of torch.

The loop sends `Request`; the daemon answers `Begun` or `wire.Crashed`. From then on they speak as a daemon
and its trainer do, see `wire.py`.
"""

import contextlib
import hashlib
import os
import subprocess
import sys
from collections.abc import Callable
from threading import Lock, Thread
from typing import BinaryIO, cast
from weakref import WeakSet

import msgspec
from msgspec import Struct

from p2ptrain.protocol.errors import LocalProtocolError, ManifestError, P2PTrainError
from p2ptrain.protocol.manifest import ATTACHED, Settings
from p2ptrain.protocol.types import Seconds
from p2ptrain.trainer.process import messages

TASK = ATTACHED
"""Begins the name of a task that is no task: every member brings it in a loop of its own."""

LAYOUT_CHARS_MAX = 8192
"""Of a longer layout only the hash travels: a manifest is small."""

START_SEED, START_FOUNDER, START_MINE = "seed", "founder", "mine"


class Request(Struct, frozen=True, tag=True, kw_only=True, forbid_unknown_fields=True):
    """What the owner asked for.

    swarm: name or beginning of the id of a swarm; one of that name is made if there is none.
    invite: of a swarm to join, may be empty.
    home: folder of the node; empty: the usual one.
    task_config: of the manifest, see `describe`.
    founding: other fields of the manifest, as they are given by the owner.
    undrawn: see `check_drawn`.
    defaults: like `founding`, but only for a swarm that is made.
    """

    swarm: str
    invite: str
    home: str
    task_config: Settings
    founding: dict[str, str | int | float | Settings | None]
    undrawn: str = ""
    defaults: dict[str, str | int | float | Settings | None] = {}


class Begun(Struct, frozen=True, tag=True, kw_only=True):
    """This node is a member, and its daemon waits for a trainer.

    swarm: its id, in hex digits.
    control: the file by which the daemon is spoken to.
    home: of this node.
    """

    setup: messages.Setup
    swarm: str
    control: str
    home: str


_begun: msgspec.msgpack.Decoder[Begun | messages.Crashed] = msgspec.msgpack.Decoder(Begun | messages.Crashed)
_request = msgspec.msgpack.Decoder(Request)


def read_request(stream: BinaryIO) -> Request | None:
    """Wait for the owner's wish; None: whoever had it is gone."""
    body = messages.read_body(stream)
    return None if body is None else _request.decode(body)


def read_begun(stream: BinaryIO) -> Begun:
    """Wait for the daemon's first word.

    Raises:
        P2PTrainError: it cannot do what was asked for, and says why.
    """
    body = messages.read_body(stream)
    if body is None:
        raise P2PTrainError("the daemon ended before it began", "its last words are above")
    first = _begun.decode(body)
    if isinstance(first, messages.Crashed):
        raise P2PTrainError(first.reason, first.hint)
    return first


def describe(layout: list[str], start: str) -> Settings:
    """Return what members compare: the net's tensors, in order, and the first weights.

    Args:
        layout: a name and a shape each.
        start: `START_SEED`, `START_FOUNDER`, or a hash of the weights that everybody brings.
    """
    text = "; ".join(layout)
    digest = hashlib.sha256(text.encode()).hexdigest()[:32]
    shown = text if len(text) <= LAYOUT_CHARS_MAX else ""
    return {"tensors": len(layout), "layout": shown, "digest": digest, "start": start}


def start_of(described: Settings) -> str:
    """Return the `start` that a description was made with."""
    start = str(described.get("start"))
    return start if start in (START_SEED, START_FOUNDER) else START_MINE


def check_drawn(undrawn: str) -> None:
    """Demand a net that can begin at the random weights of a seed.

    Args:
        undrawn: a parameter that none of its modules can draw; empty: there is none.

    Raises:
        ManifestError: there is one.
    """
    if undrawn:
        raise ManifestError(
            f"no module of the net knows how to draw `{undrawn}` anew",
            'give `restart=function` that draws all weights of a net, or have all members say `start="mine"`',
        )


def check_same(swarm: Settings, here: Settings) -> None:
    """Demand that the net here is the swarm's.

    Raises:
        ManifestError: names the first tensor that differs.
    """
    if swarm.get("digest") != here["digest"]:
        raise ManifestError(
            f"this net is not the swarm's: {_difference(swarm, here)}",
            "build the same net, or make a swarm of another name for this one",
        )
    if swarm.get("start") == here["start"]:
        return
    if (usual := start_of(swarm)) != start_of(here):
        raise ManifestError(
            "the members of this swarm begin with other weights", f'give `start="{usual}"` as they do'
        )
    raise ManifestError(
        "this net has other weights than the members of this swarm began with",
        "load the same file as they do, or use their seed; a swarm without `start` sends them",
    )


def _difference(swarm: Settings, here: Settings) -> str:
    theirs, ours = str(swarm.get("layout", "")).split("; "), str(here["layout"]).split("; ")
    if not theirs[0] or not ours[0]:
        return f"it has {here['tensors']} tensors, and the swarm's {swarm.get('tensors')} or others"
    for their, our in zip(theirs, ours, strict=False):
        if their != our:
            return f"it has {our}, and the swarm's {their}"
    return f"it has {len(ours)} tensors, and the swarm's {len(theirs)}"


class Gone(Struct, frozen=True):
    """The daemon has ended. reason: its last word, may be empty."""

    reason: str = ""


_incoming: msgspec.msgpack.Decoder[messages.Command | messages.Crashed]
_incoming = msgspec.msgpack.Decoder(messages.Command | messages.Crashed)


class Line:
    """One daemon, from its start to its end.

    begun: its first word.

    Raises:
        P2PTrainError: it cannot do what was asked for, and says why.
    """

    def __init__(self, request: Request) -> None:
        paths = [path for path in sys.path if path]
        try:
            self._process = subprocess.Popen(
                [sys.executable, "-m", "p2ptrain.daemon.attached"],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                env={**os.environ, "PYTHONPATH": os.pathsep.join(paths)},  # own strategies lie beside scripts
                start_new_session=True,  # Ctrl-C is for the loop, which ends it in order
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
            self.begun = read_begun(self._reading)
        except BaseException:
            self.end(0.0)
            raise

    def listen(self, put: Callable[[Struct], None]) -> None:
        """Hand over what comes from now on, from another thread; `Gone` is the last."""
        self._listener = Thread(target=self._read, args=(put,), daemon=True)
        self._listener.start()

    def send(self, value: Struct) -> None:
        """Send a frame, from any thread; if the daemon is gone, reading will notice."""
        with self._lock, contextlib.suppress(OSError, ValueError):
            self._writing.write(messages.frame(value))
            self._writing.flush()

    def hang_up(self) -> None:
        """Let the daemon know that nothing comes any more."""
        with contextlib.suppress(OSError):
            self._writing.close()

    def let_go(self) -> None:
        """Hold the pipes no longer; for a copy of this process."""
        nothing = os.open(os.devnull, os.O_RDWR)
        for stream in (self._writing, self._reading):
            if not stream.closed:
                os.dup2(nothing, stream.fileno())
        os.close(nothing)

    def end(self, wait_s: Seconds) -> None:
        """Wait for the process, and kill it after that long."""
        self.hang_up()
        try:
            self._process.wait(wait_s)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()
        if self._listener is None:
            self._reading.close()
        else:
            self._listener.join()  # it has read the end by now

    def _read(self, put: Callable[[Struct], None]) -> None:
        reason = ""
        try:
            while (body := messages.read_body(self._reading)) is not None:
                put(_incoming.decode(body))
        except (OSError, LocalProtocolError, msgspec.DecodeError) as error:
            reason = str(error)
        self._reading.close()
        put(Gone(reason))


_open: WeakSet[Line] = WeakSet()


def _let_go() -> None:
    """Who loads data for a loop may outlive `close`, and the daemon waits until nobody has its pipes."""
    for line in _open:
        line.let_go()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_let_go)
