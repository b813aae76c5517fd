"""Writes this member's showcase, while it is among the most senior members online."""

import asyncio
from contextlib import suppress

import psutil

from p2ptrain.daemon.page.showcase import (
    DEVICE_CHARS_MAX,
    MILESTONES_MAX,
    SAMPLE_CHARS_MAX,
    WITNESSES_MAX,
    PublicSample,
    Showcase,
    ShowcaseStore,
    absent_after_s,
    agree,
    seniority,
    sign_every_s,
    sign_showcase,
)
from p2ptrain.daemon.reporting.status import Components
from p2ptrain.display.formatting import human_bytes
from p2ptrain.home import consent
from p2ptrain.net.event_loop import loop_time
from p2ptrain.net.trust.certificates import wall_clock
from p2ptrain.net.trust.identity import Identity
from p2ptrain.node.lifecycle import State
from p2ptrain.planning.overview import DATA_SETS
from p2ptrain.protocol import limits
from p2ptrain.protocol.errors import P2PTrainError
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.types import Seconds
from p2ptrain.trainer.file_tasks import about
from p2ptrain.trainer.process.messages import SampleRequest

SAMPLE_S: Seconds = 60.0
"""How long to wait for a busy trainer's sample (guess)."""

SAMPLING_SHARE = 0.02
"""Samples take at most this share of the trainer's time. A large model writes slowly."""


def may_sample(manifest: Manifest, *, consents: bool) -> bool:
    """Return whether a member may publish samples, provided that the swarm wants them.

    Where members bring different data, generated text could quote a member that has not consented. Shared
    data is the founder's, who decides in the profile.
    """
    samples = about(manifest.task).samples
    if manifest.task in DATA_SETS or (manifest.shares_data and samples):
        return True
    return consents and (samples == "own" or not manifest.has_own_data)


class ShowcaseWriter:
    """Describes the training from what this member sees, and from the consensus so far.

    Attributes:
        consents: whether the user allows samples from their own files.
        latest: this member's newest showcase, which may not have been signed.
        was_private: whether an earlier stage has read private texts, which any sample could quote.
    """

    def __init__(self, parts: Components, identity: Identity, store: ShowcaseStore) -> None:
        self.consents = False
        self.latest = next((one.showcase for one in store.held if one.author.peer == identity.peer), None)
        self._parts = parts
        self._identity = identity
        self._store = store
        self._manifest = parts.folder.manifest()
        state = parts.folder.swarm_state()
        # Later stages of other tasks read the same files, and those samples show a member's own examples.
        self.was_private = self._manifest.task == "text" and consent.was_private(parts.folder, state)
        self._occasion: object = None
        self._sample: PublicSample | None = self.latest.sample if self.latest else None
        self._sample_at: Seconds = 0.0

    def age_s(self) -> Seconds:
        """Return for how long this stage has been trained."""
        account = self._parts.progress.account
        points = [one for one in account.curve if one.stage == account.stage] if account else []
        return wall_clock().timestamp() - points[0].time if points else 0.0

    async def update(self, now: int, *, may_sign: bool) -> None:
        """Write a new showcase if one is due. `now` is Unix time."""
        held, membership = self._store.held, self._parts.network.membership
        state, place = self._parts.driver.node.state, seniority(membership.member)
        age_s = self.age_s()
        agreed = agree([one.showcase for one in held], now, age_s)
        since = now - absent_after_s(age_s)
        seniors = [
            one.showcase for one in held if seniority(one.author) < place and one.showcase.time >= since
        ]
        wants_sample = self._may_sample() and not any(one.sample for one in seniors)
        # Witnesses sign at the same moments, so that showcases travel together. A paused one has no news.
        period = now // sign_every_s(age_s) if state in (State.TRAINING, State.FINISHED) else None
        has_result = self._parts.driver.node.view(loop_time(), with_peers=False).loss is not None
        has_sample = wants_sample and self._parts.progress.sample is not None
        occasion = period, state, has_result, wants_sample, has_sample, may_sign
        if occasion == self._occasion or len(seniors) >= WITNESSES_MAX:
            return
        self._occasion = occasion
        node = self._parts.driver.node.view(loop_time(), with_peers=False)
        if node.loss is None:
            return
        milestones = dict(agreed.milestones)
        for one in self._parts.highlights.milestones:
            milestones[one.key] = min(int(one.time), milestones.get(one.key, now))
        speedup = node.together.speedup
        self.latest = Showcase(
            chain=membership.chain,
            time=now,
            parameters=node.parameters or agreed.parameters,
            speedup=speedup and min(speedup, limits.PEERS_MAX),
            is_finished=state is State.FINISHED,
            device=self._device()[:DEVICE_CHARS_MAX] or (self.latest.device if self.latest else ""),
            milestones=dict(list(milestones.items())[-MILESTONES_MAX:]),
            sample=await self._newest_sample(now) if wants_sample else None,
            token_bytes=self._parts.progress.view().token_bytes,
        )
        if may_sign:
            self._store.merge([sign_showcase(self._identity, self._store.swarm, self.latest)], now)

    def _may_sample(self) -> bool:
        profile = self._parts.network.manager.state.profile
        if profile is None or not profile.samples or self.was_private:
            return False
        return may_sample(self._manifest, consents=self.consents)

    async def _newest_sample(self, now: int) -> PublicSample | None:
        """Return a new sample, or the previous one if the trainer cannot make one now."""
        if self._parts.trainer.writes_text:  # `status` keeps a sample of a language model fresh anyway
            kept = self._parts.progress.sample
            return PublicSample(int(kept.time), kept.text[:SAMPLE_CHARS_MAX]) if kept else self._sample
        began = loop_time()
        if began >= self._sample_at and self._parts.driver.node.state in (State.TRAINING, State.FINISHED):
            with suppress(P2PTrainError, TimeoutError):
                async with asyncio.timeout(SAMPLE_S):
                    reply = await self._parts.trainer.sample(SampleRequest("", wants_images=True))
                self._sample = PublicSample(now, reply.text.strip()[:SAMPLE_CHARS_MAX], reply.images)
            self._sample_at = began + (loop_time() - began) / SAMPLING_SHARE
        return self._sample

    def _device(self) -> str:
        devices, pid = self._parts.enforcer.devices, self._parts.trainer.pid
        if not devices or pid is None:
            return ""
        if (device := devices[0]).place != "cpu":
            memory = device.memory_total
            return f"{device.name}, {memory / limits.GIB:.0f} GB" if memory else device.name
        with suppress(psutil.Error):
            used = float(f"{psutil.Process(pid).memory_info().rss:.1g}")
            return f"a CPU alone, using about {human_bytes(used)} of memory"
        return "a CPU alone"
