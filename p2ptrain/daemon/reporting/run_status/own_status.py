"""What this member tells the others about itself. Each change goes to everybody, so changes are rare."""

import math

from p2ptrain.coordination.delivery import Kept
from p2ptrain.daemon.reporting.progress import Pace
from p2ptrain.daemon.reporting.status import Components
from p2ptrain.node.lifecycle import NodeView, State
from p2ptrain.protocol import limits
from p2ptrain.protocol.messages import MemberStatus
from p2ptrain.protocol.types import Seconds, clean

SPEED_CHANGE = 0.08
SPEED_EVERY_S: Seconds = 120.0

KEPT_CHANGE = 3
KEPT_EVERY_S: Seconds = 120.0
"""The share of kept work is told anew if it has moved by so many points, and sooner if it becomes low."""


class OwnStatus:
    def __init__(self, parts: Components) -> None:
        self._parts = parts
        self._pace = Pace()
        self._breaks = 0
        self._speed = 0.0
        self._speed_at = -math.inf
        self._kept: Kept | None = None
        self._kept_at = -math.inf

    def observe(self, node: NodeView, now: Seconds) -> MemberStatus:
        state = self._state(node)
        if node.state == State.SERVING:
            return MemberStatus(state)
        self._breaks += state != "training"
        self._pace.observe(now, node.samples, self._breaks)  # the time of a break is left out
        speed = self._pace._rate(now)
        has_changed = speed and not math.isclose(speed, self._speed, rel_tol=SPEED_CHANGE)
        if speed and has_changed and now - self._speed_at >= SPEED_EVERY_S:
            self._speed = min(speed, 1e9)
            self._speed_at = now
        device = self._device() if state != "no_device" else ""
        self._observe_kept(now)
        percent, cause = self._kept or (None, None)
        return MemberStatus(state, device, self._speed, percent, str(cause or ""))

    def _observe_kept(self, now: Seconds) -> None:
        kept, told = self._parts.driver.node.context.shared_state.kept, self._kept
        if kept is not None and told is not None:
            has_moved = abs(kept.percent - told.percent) >= KEPT_CHANGE or kept.cause != told.cause
            has_crossed = (kept.cause is None) != (told.cause is None)
            if not has_moved or now - self._kept_at < (KEPT_EVERY_S / 8 if has_crossed else KEPT_EVERY_S):
                return
        self._kept, self._kept_at = kept, now

    def _device(self) -> str:
        devices = self._parts.enforcer.devices
        if not devices:
            return ""
        name = "CPU" if devices[0].place == "cpu" else devices[0].name
        name = name.removeprefix("NVIDIA ").removeprefix("GeForce ")
        return clean(f"{len(devices)} x {name}" if devices[1:] else name)[: limits.NAME_CHARS_MAX]

    def _state(self, node: NodeView) -> str:
        parts = self._parts
        rule = parts.enforcer.manners.reason
        if parts.network.manager.removal:
            return "removed"
        if rule == "disk_full":
            return "disk_full"
        if node.state == State.PAUSED and parts.enforcer.awaits_consent:
            return "unagreed"
        if node.state == State.PAUSED:
            return "no_traffic" if rule == "quota" else "paused"
        if node.state in (State.SERVING, State.FINISHED):
            return node.state
        if parts.roles.is_keeper or not parts.driver.node.roles.assignment.trains:
            return "helping"
        if node.state == State.RECOVERING and not parts.trainer.was_unloaded:
            return parts.trainer.failure
        return self._training_state(node) if node.state == State.TRAINING else "starting"

    def _training_state(self, node: NodeView) -> str:
        context = self._parts.driver.node.context
        if node.gpu_fault:
            return "gpu_fault"
        if context.shared_state.is_apart:
            return "no_traffic" if context.shared_state.meter.is_spent else "apart"
        if context.manifest.has_history and not node.is_current:
            return "catching_up"
        if context.shared_state.awaits_turn:
            return "awaits_turn"
        return "no_data" if self._parts.trainer.stall else "training"
