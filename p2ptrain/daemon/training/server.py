"""Stands in for the trainer on a server of `diloco`: it runs effects on `KeptWeights`, in threads."""

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from p2ptrain.daemon.training.kept_weights import KeptWeights
from p2ptrain.daemon.training.trainer import NoTrainer
from p2ptrain.protocol import shared_effects
from p2ptrain.protocol.effects import Checkpoint
from p2ptrain.protocol.errors import WeightsError
from p2ptrain.protocol.inputs import Input, LearnFailed, Saved
from p2ptrain.system import machine
from p2ptrain.trainer.diloco.weights import STATELESS
from p2ptrain.trainer.process.messages import Command, Setup

MEMORY_BYTES, MEMORY_SHARE = 800_000_000, 0.4
"""Fragments take at most this much of the memory. It holds all of 125 million parameters."""


class ServerTrainer(NoTrainer):
    def __init__(
        self, folder: Path, setup: Setup, feed: Callable[[Input], None], log: Callable[[str], None]
    ) -> None:
        super().__init__(setup, feed, log)
        memory_bytes = min(MEMORY_BYTES, int(MEMORY_SHARE * (setup.memory or machine.memory().total)))
        self._weights = KeptWeights(Path(setup.blob_folder), folder, memory_bytes)
        self._changes: asyncio.Queue[Command] = asyncio.Queue()
        self._tests: asyncio.Queue[Command] = asyncio.Queue()

    def send(self, command: Command) -> None:
        """A whole swarm waits for the tests of means, so those do not queue behind a keyframe."""
        if isinstance(command, STATELESS):
            self._tests.put_nowait(command)
        elif isinstance(command, shared_effects.SharedEffect | Checkpoint):
            self._changes.put_nowait(command)

    async def run(self) -> None:
        # Each queue stays on one thread, because each thread keeps the memory that it has freed.
        try:
            with ThreadPoolExecutor(1, "weights") as first, ThreadPoolExecutor(1, "means") as second:
                await asyncio.gather(self._work(self._changes, first), self._work(self._tests, second))
        finally:  # the next stage runs in this process, and its weights must not come on top
            self._weights.unload()

    async def quit(self) -> None:
        await self._changes.join()

    async def _work(self, queue: asyncio.Queue[Command], thread: ThreadPoolExecutor) -> None:
        loop = asyncio.get_running_loop()
        while True:
            command = await queue.get()
            tag = getattr(command, "tag", "checkpoint")
            try:
                reply = await loop.run_in_executor(thread, self._perform, command)
            except (WeightsError, OSError, MemoryError) as error:
                reply = LearnFailed(tag, str(error) or "out of memory")
            except Exception as error:  # noqa: BLE001 - the node must get its reply
                loop.call_exception_handler({"message": "the kept weights failed", "exception": error})
                reply = LearnFailed(tag, repr(error))
            if isinstance(reply, LearnFailed):
                self.warning = f"this server cannot keep the swarm's weights: {reply.reason}"
            elif isinstance(command, shared_effects.Apply):
                self.warning = ""
            if reply is not None:
                loop.call_soon(self._feed, reply)
            queue.task_done()

    def _perform(self, command: Command) -> Input | None:
        weights = self._weights
        match command:
            case shared_effects.OpenShared():
                return weights.open(command)
            case shared_effects.Apply():
                return weights.apply(command)
            case shared_effects.WriteSnapshot() if command.fragment is not None:
                return weights.write_part(command.tag, command.fragment)
            case shared_effects.Screen():
                return weights.screen(command)
            case shared_effects.Aggregate() if command.claimed is not None:
                return weights.recompute(command, command.claimed)
            case shared_effects.Discard():
                weights.discard(command)
                return None
            case Checkpoint():
                weights.save()
                return Saved(0, 0.0)
            case _:
                raise WeightsError("this computer does not train")
