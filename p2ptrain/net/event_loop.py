"""Helpers for asyncio: the monotonic clock, tasks that end with their owner, and calls that may hang."""

import asyncio
import contextlib
from collections.abc import Callable, Collection, Coroutine
from concurrent.futures import Executor, Future
from threading import Thread
from typing import Any

from p2ptrain.protocol.types import Seconds


def loop_time() -> Seconds:
    return asyncio.get_running_loop().time()


async def wait_for_event(event: asyncio.Event, timeout_s: Seconds) -> bool:
    """Wait for an event. Return False on timeout."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            return await event.wait()
    return False


async def cancel_all(tasks: Collection[asyncio.Task[Any]]) -> None:
    """Cancel tasks, wait for them and discard their errors."""
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


class Background:
    """Tasks that end with their owner. asyncio logs the exceptions that no caller retrieves."""

    def __init__(self) -> None:
        self._tasks: set[asyncio.Task[Any]] = set()

    def start[T](self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def finish(self, timeout_s: float) -> None:
        """Wait for all tasks, up to a timeout."""
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=timeout_s)

    def stop(self) -> None:
        """Cancel all tasks without waiting."""
        for task in self._tasks:
            task.cancel()

    async def cancel(self) -> None:
        """Cancel all tasks and wait for them."""
        self.stop()
        if self._tasks:
            await asyncio.wait(self._tasks)


def in_daemon_thread[T](work: Callable[..., T], *args: Any) -> asyncio.Future[T]:
    """Like `asyncio.to_thread`, but a hung driver or disk cannot block exit."""
    return asyncio.get_running_loop().run_in_executor(_DaemonThreadExecutor(), work, *args)


class _DaemonThreadExecutor(Executor):
    def submit(self, work: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        future: Future[Any] = Future()
        future.set_running_or_notify_cancel()  # a cancelled future would refuse the late result

        def run() -> None:
            try:
                future.set_result(work(*args, **kwargs))
            except Exception as error:  # noqa: BLE001 - passed on to the caller
                future.set_exception(error)

        Thread(target=run, daemon=True).start()
        return future
