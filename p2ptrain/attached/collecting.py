"""Takes part in the final agreement with a script's last checkpoint, and saves the result there."""

import math
import time
from contextlib import suppress
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import Any

from msgspec.structs import replace
from torch import Tensor

from p2ptrain.attached.agreement import Agreement, final_tensors, read_final
from p2ptrain.attached.link import EXITED, SHUTDOWN_TIMEOUT_S
from p2ptrain.protocol.errors import ConfigError, P2PTrainError
from p2ptrain.protocol.types import Seconds
from p2ptrain.trainer.loop.layout import read_layout
from p2ptrain.trainer.loop.result import SCORE, LoopResult
from p2ptrain.trainer.loop.user_loop import fingerprint_of
from p2ptrain.trainer.process.attach import AttachRequest, DaemonExited, DaemonProcess
from p2ptrain.trainer.process.messages import Setup
from p2ptrain.trainer.process.statements import SwarmNews
from p2ptrain.trainer.swarm_files import parse
from p2ptrain.trainer.weights import plain
from p2ptrain.trainer.weights.checkpoint import CheckpointState, FolderCheckpoints, peek
from p2ptrain.trainer.weights.extras import GROWTH_BYTES
from p2ptrain.trainer.weights.vector import EXTRA, extras_in


class _SavedModel:
    """See `FinalModel`."""

    def __init__(self, setup: Setup) -> None:
        self._setup, self._folder = setup, Path(setup.checkpoint_folder)
        self._state = peek(self._folder, fingerprint_of(setup, read_layout(setup).spec))
        first = (parse(one)[1] for name in ("extras", "frozen") if (one := setup.task_config.get(name)))
        own = (one.nbytes for one in self.tensors())
        self.growth_bytes = GROWTH_BYTES + sum(first) + sum(own)
        self.is_final, self._is_replaced = self._state.facts.step >= setup.steps, False

    def tensors(self) -> list[Tensor]:
        return final_tensors(self._state.tensors["weights"], extras_in(self._state.tensors))

    def load(self, file: Path, *, is_own: bool = False) -> None:
        saved = self._state.tensors
        values, extras = read_final(file, len(saved["weights"]))
        plain.unpacked(extras)  # only the script could check more
        tensors = {name: one for name, one in saved.items() if not name.startswith(EXTRA)}
        tensors |= {"weights": values} | {EXTRA + key: one for key, one in extras.items()}
        self._state, self._is_replaced = CheckpointState(self._state.facts, tensors), True

    def evaluate(self) -> tuple[float, float]:
        """Only the script could, so this is always its last score."""
        with suppress(ConfigError):
            return LoopResult(self._setup).score()[1].loss, 0.0
        return math.inf, 0.0

    def save(self) -> None:
        if self._is_replaced:
            facts = replace(self._state.facts, step=self._setup.steps, memory=b"")
            FolderCheckpoints(self._folder).save(CheckpointState(facts, self._state.tensors))
            (self._folder / SCORE).unlink(missing_ok=True)


def collect_result(home: str, swarm: str, timeout_s: Seconds) -> str:
    """Return the hash of the agreed weights. Raises P2PTrainError."""
    request = AttachRequest(swarm=swarm, invite="", home=home, task_config={}, founding={}, collects=True)
    daemon = DaemonProcess(request)
    try:
        model = _SavedModel(daemon.info.setup)
        agreement = Agreement(model, daemon.info.setup, daemon.send)
        agreement.state(step=daemon.info.setup.steps)
        if model.is_final:
            agreement.propose()
        verdict = _wait(daemon, agreement, time.monotonic() + timeout_s)
    finally:
        daemon.stop(SHUTDOWN_TIMEOUT_S)
    agreement.clean_up()
    if verdict:
        raise P2PTrainError(
            f"not agreed: {verdict}", "ask a member that has finished to run `p2ptrain collect` too"
        )
    model.save()
    return parse(agreement.own.result)[0]


def _wait(daemon: DaemonProcess, agreement: Agreement, deadline: Seconds) -> str:
    items: SimpleQueue[Any] = SimpleQueue()
    news = SwarmNews()
    daemon.listen(items.put)
    while time.monotonic() < deadline:
        with suppress(Empty):
            if isinstance(item := items.get(timeout=0.1), DaemonExited):
                return EXITED
            news = item if isinstance(item, SwarmNews) else news
        if not any(one.statement.result for one in news.partners):
            agreement.state(pulse=int(time.monotonic() / 30))
        elif (verdict := agreement.advance(news.partners)) is not None:
            return verdict
    return "no member with the final model was online"
