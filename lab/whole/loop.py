"""An event loop in virtual time, with simulated processes that can be killed.

asyncio's transports and TLS run unchanged; only the selector, clock, threads and subprocesses are replaced.
Simultaneous callbacks run in scheduling order and tasks hash by number, so a run depends only on its seed.
"""

import asyncio
import itertools
import selectors
from asyncio.selector_events import BaseSelectorEventLoop
from collections.abc import Callable, Coroutine
from contextvars import ContextVar, copy_context
from heapq import heappop, heappush
from random import Random
from typing import Any

DISK_S = 0.0005
"""Duration of any job on a thread (guess)."""

SAME_S = 1e-9
"""Times this close count as equal, to absorb rounding errors."""

READ, WRITE = selectors.EVENT_READ, selectors.EVENT_WRITE


class Process:
    """A simulated process. Once it is killed, its callbacks never run.

    `kept` holds its tasks after that, so that garbage collection cannot run their clean-up code.
    """

    def __init__(self, host: Any, rng: Random) -> None:
        self.host = host
        self.rng = rng
        self.alive = True
        self.sockets: dict[Any, None] = {}
        self.kept: list[asyncio.Task[Any]] = []
        self.children: list[Any] = []

    @property
    def tasks(self) -> list[asyncio.Task[Any]]:
        """Its unfinished tasks."""
        tasks = asyncio.all_tasks(self.host.network.loop)
        return [task for task in tasks if getattr(task, "process", None) is self]

    def run(self, work: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        """Start a task in this process. Tasks and callbacks that it creates belong here too."""
        context = copy_context()
        context.run(HERE.set, self)
        return context.run(asyncio.get_running_loop().create_task, work)


HERE: ContextVar[Process | None] = ContextVar("here", default=None)
"""The running process, or None for the scenario itself."""


class Readiness:
    """The virtual clock, and a selector that sockets notify. `waiting` holds possibly ready descriptors."""

    def __init__(self) -> None:
        self.now = 0.0
        self._keys: dict[int, selectors.SelectorKey] = {}
        self._sockets: dict[int, Any] = {}
        self.waiting: dict[int, None] = {}

    def register(self, fileobj: Any, events: int, data: Any = None) -> selectors.SelectorKey:
        fd = fileobj if isinstance(fileobj, int) else fileobj.fileno()
        key = self._keys[fd] = selectors.SelectorKey(fileobj, fd, events, data)
        self.waiting[fd] = None
        return key

    modify = register

    def unregister(self, fileobj: Any) -> selectors.SelectorKey:
        return self._keys.pop(fileobj if isinstance(fileobj, int) else fileobj.fileno())

    def get_key(self, fileobj: Any) -> selectors.SelectorKey:
        return self._keys[fileobj if isinstance(fileobj, int) else fileobj.fileno()]

    def get_map(self) -> dict[int, selectors.SelectorKey]:
        return self._keys

    def close(self) -> None:
        self._keys.clear()

    def add(self, sock: Any) -> None:
        self._sockets[sock.fd] = sock

    def drop(self, sock: Any) -> None:
        """Forget a closed socket. Descriptors are never reused."""
        self._sockets.pop(sock.fd, None)
        self._keys.pop(sock.fd, None)

    def changed(self, sock: Any) -> None:
        """A socket may have become ready."""
        self.waiting[sock.fd] = None

    def ready(self) -> list[tuple[selectors.SelectorKey, int]]:
        found = []
        for fd in list(self.waiting):
            key, sock = self._keys.get(fd), self._sockets.get(fd)
            mask = sock.ready() & key.events if key and sock else 0
            if key and mask:
                found.append((key, mask))
            if not mask & WRITE:  # a socket with more to read says so itself
                del self.waiting[fd]
        return found


class NumberedTask(asyncio.Task):  # type: ignore[type-arg]
    """A task that knows its process. Sets of these have the same order in every run."""

    def __init__(self, work: Any, *, loop: Any, context: Any = None, **options: Any) -> None:
        # An eager task takes its first step inside the constructor.
        self.number = next(loop._numbers)
        self.process = HERE.get() if context is None else context.get(HERE)
        super().__init__(work, loop=loop, context=context, **options)

    def __hash__(self) -> int:
        return self.number  # type: ignore[no-any-return, attr-defined]


class _Handle:
    """A callback or a timer, without the costly debugging aids of asyncio's. The loop fills in the fields."""

    __slots__ = ("_args", "_callback", "_cancelled", "_context", "_when")

    def cancel(self) -> None:
        self._cancelled = True
        self._callback = self._args = None

    def cancelled(self) -> bool:
        return self._cancelled

    def when(self) -> float:
        return self._when

    def __repr__(self) -> str:
        return repr(self._callback)


class VirtualLoop(BaseSelectorEventLoop):
    """An event loop that jumps to the next timer when idle.

    failures: uncaught errors, each of which is a defect.
    spawn: creates a simulated child process.
    tls: creates a TLS transport; None uses asyncio's.
    """

    def __init__(self) -> None:
        self.readiness = Readiness()
        self.failures: list[str] = []
        self.spawn: Callable[..., Any] | None = None
        self.tls: Callable[..., asyncio.Transport] | None = None
        self._timers: list[tuple[float, int, Any, Any]] = []
        self._numbers = itertools.count()
        super().__init__(self.readiness)  # type: ignore[call-arg]
        self._clock_resolution = SAME_S
        self.set_task_factory(lambda loop, work, **options: NumberedTask(work, loop=loop, **options))
        self.set_exception_handler(_note_failure)

    get_debug = staticmethod(bool)
    """Always False. It is called for every callback, so a C function saves time."""

    def time(self) -> float:
        return self.readiness.now

    def call_soon(self, callback: Any, *args: Any, context: Any = None) -> _Handle:
        handle = _Handle()
        handle._callback, handle._args, handle._cancelled = callback, args, False
        handle._context = copy_context() if context is None else context
        self._ready.append(handle)  # type: ignore[attr-defined]
        return handle

    def call_at(self, when: float, callback: Any, *args: Any, context: Any = None) -> _Handle:
        timer = _Handle()
        timer._callback, timer._args, timer._cancelled = callback, args, False
        timer._context = copy_context() if context is None else context
        timer._when = when
        heappush(self._timers, (when, next(self._numbers), timer, self))
        return timer

    def call_later(self, delay: float, callback: Any, *args: Any, context: Any = None) -> _Handle:
        return self.call_at(self.readiness.now + delay, callback, *args, context=context)

    def bring(self, when: float, arrive: Callable[[Any], None], what: Any) -> None:
        """Schedule a network event outside any process. This is cheaper than a timer."""
        heappush(self._timers, (when, next(self._numbers), arrive, what))

    def run_in_executor(self, executor: Any, func: Callable[..., Any], *args: Any) -> Any:
        """Run the function now and deliver its result after `DISK_S`."""
        future = self.create_future()
        try:
            result = func(*args)
        except Exception as error:  # noqa: BLE001
            self.call_later(DISK_S, _settle, future, future.set_exception, error)
        else:
            self.call_later(DISK_S, _settle, future, future.set_result, result)
        return future

    async def subprocess_exec(self, protocol_factory: Any, *args: Any, **_: Any) -> Any:
        assert self.spawn is not None
        protocol = protocol_factory()
        return self.spawn(protocol, args), protocol

    def _make_ssl_transport(self, *args: Any, **kwargs: Any) -> Any:
        make = self.tls or super()._make_ssl_transport  # type: ignore[misc]
        return make(*args, **kwargs)

    def _run_once(self) -> None:
        """Run until the loop is stopped, instead of for one iteration."""
        ready, timers, readiness = self._ready, self._timers, self.readiness  # type: ignore[attr-defined]
        while True:
            if not ready and not readiness.waiting:
                assert timers, "deadlock: no timer is pending"
                readiness.now = max(readiness.now, timers[0][0])
            until, due = readiness.now + SAME_S, []
            while timers and timers[0][0] <= until:
                _, _, timer, what = heappop(timers)
                if what is not self:
                    timer(what)
                elif not timer._cancelled:
                    due.append(timer)
            if readiness.waiting:  # I/O runs before timers, as in any selector loop
                self._process_events(readiness.ready())  # type: ignore[attr-defined]
            if due:
                ready.extend(due)
            for _ in range(len(ready)):
                handle = ready.popleft()
                if handle._cancelled:
                    continue
                context = handle._context
                process = context.get(HERE)
                if process is None or process.alive:
                    try:
                        context.run(handle._callback, *handle._args)
                    except (Exception, asyncio.CancelledError) as error:  # noqa: BLE001
                        self.call_exception_handler({"message": f"an error in {handle}", "exception": error})
            if self._stopping:  # type: ignore[attr-defined]
                return

    def _make_self_pipe(self) -> None:
        """No thread ever has to wake this loop."""

    def _close_self_pipe(self) -> None: ...


def _settle(future: asyncio.Future[Any], settle: Callable[[Any], None], value: Any) -> None:
    if not future.done():
        settle(value)


def _note_failure(loop: Any, context: dict[str, Any]) -> None:
    process = HERE.get()
    who = getattr(getattr(process, "host", None), "name", "?")
    loop.failures.append(f"{loop.time():.3f} s, {who}: {context['message']}: {context.get('exception')!r}")
