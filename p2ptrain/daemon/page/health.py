"""The page's `/health`, for an uptime monitor. It is public, so it names causes but no paths or addresses."""

import msgspec

from p2ptrain.daemon.page.server import WebResource
from p2ptrain.daemon.reporting.status import Components
from p2ptrain.protocol.types import Seconds

STALLED_S: Seconds = 3600.0
"""Three of the longest usual cycles."""


class Health:
    """A night without members is healthy. Members who train in vain are not."""

    def __init__(self, parts: Components) -> None:
        self._parts = parts
        self._steps = -1
        self._moved_at: Seconds = 0.0

    def observe(self, now: Seconds) -> None:
        steps = self._parts.progress.view().steps
        if steps != self._steps or not self._parts.progress.computers():
            self._steps = steps
            self._moved_at = now

    def reply(self, now: Seconds) -> WebResource:
        self.observe(now)
        parts = self._parts
        found = {
            "the disk is full": parts.enforcer.manners.reason == "disk_full",
            "the model cannot be stored": parts.driver.node.state == "serving"
            and bool(parts.trainer.warning),
            "the daemon has had an internal error": bool(parts.driver.error_warning),
            "members train, but the model has not advanced for an hour": now - self._moved_at > STALLED_S,
        }
        problems = [problem for problem, is_so in found.items() if is_so]
        body = msgspec.json.encode({"status": "failing" if problems else "ok", "problems": problems})
        return WebResource(body, "application/json", 503 if problems else 200)
