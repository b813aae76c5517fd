"""Executes `Stage`: forwards bytes between the trainer and its pipeline neighbours, one stream each way.

Only the trainers interpret the bytes. This module detects silent peers: a live daemon sends a heartbeat twice
a second, however long its trainer computes.
"""

import asyncio
import re
from collections.abc import Callable
from contextlib import AsyncExitStack, suppress

from p2ptrain.daemon.training.trainer import StageReply, TrainerProcess
from p2ptrain.net.event_loop import cancel_all
from p2ptrain.net.streams import (
    StreamAbortedError,
    StreamReader,
    Streams,
    StreamWriter,
    TransfersBlockedError,
)
from p2ptrain.protocol.effects import Stage
from p2ptrain.protocol.errors import P2PTrainError, RemoteProtocolError
from p2ptrain.protocol.inputs import Input, LearnFailed, Staged
from p2ptrain.protocol.types import Seconds, short
from p2ptrain.trainer.process.messages import PipelineSide, StreamClosed, StreamReceived, StreamSend

PIPELINE_NAME = re.compile("[0-9a-f]{32}")
"""A pipeline's name becomes part of its stream names."""

DIRECTIONS = {PipelineSide.BEFORE: "back", PipelineSide.AFTER: "on"}
"""The name suffix of the outgoing stream to each neighbour."""

STALLED_S: Seconds = 60.0
"""A pipeline fails after this long without progress, or ten silence timeouts if that is longer (guess)."""


async def stage(
    effect: Stage,
    streams: Streams,
    trainer: TrainerProcess,
    feed: Callable[[Input], None],
    is_halted: Callable[[], bool] = lambda: False,
) -> None:
    """Run a stage and feed the result to the node. `is_halted` is checked before the trainer starts."""
    if not PIPELINE_NAME.fullmatch(effect.name):
        return feed(LearnFailed(effect.tag, "invalid pipeline name"))
    try:
        async with AsyncExitStack() as stack:
            await _StageRun(effect, streams, trainer, feed).run(stack, is_halted)
    except P2PTrainError as error:
        feed(LearnFailed(effect.tag, error.message))


class _StageRun:
    def __init__(
        self, effect: Stage, streams: Streams, trainer: TrainerProcess, feed: Callable[[Input], None]
    ) -> None:
        self._effect, self._streams, self._trainer, self._feed = effect, streams, trainer, feed
        peers = {PipelineSide.BEFORE: effect.before, PipelineSide.AFTER: effect.after}
        self._peers = {side: peer for side, peer in peers.items() if peer is not None}
        self._writers: dict[PipelineSide, StreamWriter] = {}
        self._replies: asyncio.Queue[StageReply | None] = asyncio.Queue()

    async def run(self, stack: AsyncExitStack, is_halted: Callable[[], bool]) -> None:
        """Connect to the neighbours, then forward bytes until the stage finishes."""
        readers = await self._connect(stack)
        reason = "stopped by the user" if is_halted() else ""
        if not reason and not self._trainer.start_stage(self._effect, self._replies.put_nowait):
            reason = "there is no trainer"
        if reason:
            self._abort(reason)
            raise P2PTrainError(reason)
        listening = [asyncio.create_task(self._listen(side, reader)) for side, reader in readers.items()]
        try:
            reply = await self._forward()
        except asyncio.CancelledError:
            self._abort("the peer is stopping")
            raise
        finally:
            await cancel_all(listening)
        if reply is not None:
            self._feed(reply)

    async def _connect(self, stack: AsyncExitStack) -> dict[PipelineSide, StreamReader]:
        effect, readers = self._effect, dict[PipelineSide, StreamReader]()
        try:
            for side, peer in self._peers.items():
                name = f"line-{effect.name}-{DIRECTIONS[side]}"
                self._writers[side] = self._streams.offer(name, peer, effect.meet_s + effect.silence_s)
            for side, peer in self._peers.items():
                other = PipelineSide.AFTER if side is PipelineSide.BEFORE else PipelineSide.BEFORE
                name = f"line-{effect.name}-{DIRECTIONS[other]}"
                reader = self._streams.read(peer, name, max(effect.meet_s, effect.silence_s))
                readers[side] = await stack.enter_async_context(reader)
                await reader.open()
                reader.silence_s = effect.silence_s
        except P2PTrainError as error:
            self._abort("the pipeline could not be formed")
            raise P2PTrainError(f"the pipeline could not be formed: {error.message}") from None
        except asyncio.CancelledError:
            self._abort("the peer is stopping")
            raise
        return readers

    def _abort(self, reason: str) -> None:
        for writer in self._writers.values():
            writer.abort(reason)

    async def _forward(self) -> Staged | LearnFailed | None:
        """Forward the trainer's output until it reports a result."""
        while True:
            match await self._next_reply():
                case StreamSend(side=side, data=data):
                    if side in self._writers:
                        with suppress(P2PTrainError):  # the neighbour is gone, which `_listen` reports
                            await self._writers[side].write(data)
                case Staged(reason="") as staged:
                    await self._flush()
                    return staged
                case Staged() | LearnFailed() as reply:
                    self._abort("the pipeline stopped")
                    return reply
                case None:
                    self._abort("its trainer died")
                    return None

    async def _next_reply(self) -> StageReply | None:
        """Wait for the trainer. Give up on a stalled pipeline even if every peer is alive."""
        timeout_s = max(STALLED_S, 10 * self._effect.silence_s)
        for _ in range(2):
            with suppress(TimeoutError):
                async with asyncio.timeout(timeout_s):
                    return await self._replies.get()
            for side in PipelineSide:
                self._trainer.send(StreamClosed(self._effect.tag, side, "the pipeline has stalled", False))
        self._abort("its trainer does not answer")
        raise P2PTrainError("the trainer does not answer")

    async def _flush(self) -> None:
        ends = [writer.end() for writer in self._writers.values()]
        await asyncio.gather(*ends, return_exceptions=True)

    async def _listen(self, side: PipelineSide, reader: StreamReader) -> None:
        """Pass a neighbour's bytes to the trainer."""
        tag, peer = self._effect.tag, self._peers[side]
        try:
            while data := await reader.some():
                self._trainer.send(StreamReceived(tag, side, data))
            await asyncio.sleep(self._effect.silence_s)
            reason, is_at_fault = f"{short(peer)} ended too early", True
        except StreamAbortedError as error:
            reason, is_at_fault = f"{short(peer)}: {error.message}", False
        except TransfersBlockedError as error:
            reason, is_at_fault = error.message, False
        except RemoteProtocolError as error:
            reason, is_at_fault = f"{short(peer)} violated the protocol: {error.detail}", True
        except P2PTrainError as error:
            reason, is_at_fault = error.message, True
        self._trainer.send(StreamClosed(tag, side, reason, is_at_fault))
