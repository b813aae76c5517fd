"""Says how the run has ended on this computer."""

import asyncio
import math

from msgspec.structs import replace

from p2ptrain.control.overview import Outcome, SwarmScore
from p2ptrain.control.run import LOSS_MAX
from p2ptrain.coordination.result import Result, ends_with_snapshot, goal_digest, has_common_model
from p2ptrain.daemon.reporting.status import Components
from p2ptrain.home import history, snapshots
from p2ptrain.home.result import ResultFile
from p2ptrain.net.event_loop import loop_time
from p2ptrain.net.trust.certificates import wall_clock
from p2ptrain.node.lifecycle import State
from p2ptrain.protocol.types import peer_text


class OwnOutcome:
    """`latest` is None unless this member has finished, and has tested its result."""

    def __init__(self, parts: Components, file: ResultFile) -> None:
        self.latest: Outcome | None = None
        self._parts = parts
        self._file = file
        self._node = parts.driver.node
        self._manifest = self._node.setup.manifest
        self._seen: object = None

    async def update(self) -> Outcome | None:
        result = self._file.stored.result
        if not (result.is_final and result.test):
            self.latest = self._seen = None
        elif self._node.state is State.FINISHED:
            score = self._score(result)
            if score is not None and (result, score) != self._seen:
                self.latest = await self._describe(result, score)
                self._seen = result, score
        return self.latest

    def _score(self, result: Result) -> SwarmScore | None:
        """Return the score without its time. Where members' data differ, that on all of it counts."""
        assert result.test is not None
        overall = self._node.view(loop_time(), with_peers=False).overall
        run = self._parts.progress.view()
        if overall is not None and overall.members > 1:
            score = SwarmScore(time=0, loss=overall.loss, accuracy=overall.accuracy, members=overall.members)
        else:
            tested = result.tested
            score = SwarmScore(
                time=0,
                loss=result.test.loss,
                accuracy=result.test.accuracy,
                on="test",
                members=int(self._manifest.has_own_data),
                error=tested.error if tested and math.isfinite(tested.error) else 0.0,
                examples=tested.examples if tested else 0,
                token_bytes=run.test_token_bytes,
            )
        is_share = score.accuracy is not None and 0 <= score.accuracy <= 1
        score = score if is_share else replace(score, accuracy=None)
        return score if abs(score.loss) <= LOSS_MAX else None

    async def _describe(self, result: Result, score: SwarmScore) -> Outcome:
        parts, manifest = self._parts, self._manifest
        node = self._node.view(loop_time(), with_peers=False)
        points = await asyncio.to_thread(history.read, parts.folder.path, or_empty=True)
        now = wall_clock().timestamp()
        end = history.end_of(points)
        ended = end.time if end and end.step == node.step else now
        if (before := parts.progress.outcome) and replace(before.score, time=0) == score:
            ended = before.score.time
        account = parts.progress.account
        starts = [one.time for one in (account.curve if account else ()) if one.stage == parts.folder.stage()]
        starts += [one.time for one in points if one.state == "training"]
        offer = self._node.context.held(result.settled_offer) if has_common_model(manifest) else None
        if ends_with_snapshot(manifest) and result.kept is None:
            offer = None
        solution = result.best.solution if result.best else None
        return Outcome(
            stage=parts.folder.stage(),
            goal=goal_digest(manifest).hex(),
            rollbacks=snapshots.read(parts.folder).count,
            author=peer_text(parts.here),
            step=node.step,
            steps=parts.progress.view().steps,
            work=result.work,
            began=min([*starts, ended]),
            score=replace(score, time=ended),
            caveats=parts.progress.caveats,
            learnt_from=solution.members if solution else max(1, score.members),
            blob=offer.blob if offer else "",
            size_bytes=offer.size_bytes if offer else 0,
            weights=result.tested_weights or "",
        )
