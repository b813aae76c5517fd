"""Puts this computer's role into effect, and explains it to the user. `node/roles.py` chooses it."""

import asyncio

from p2ptrain.control.api import RoleView
from p2ptrain.coordination.budget import DAY_S, PER_DAY
from p2ptrain.daemon.driver import Driver
from p2ptrain.daemon.peers.network import SwarmNetwork
from p2ptrain.daemon.public.credit import CreditService
from p2ptrain.daemon.reporting.logs import logger
from p2ptrain.daemon.resources.enforcer import ResourceEnforcer
from p2ptrain.daemon.training.trainer import TrainerProcess
from p2ptrain.display.formatting import human_seconds
from p2ptrain.home.config import Config
from p2ptrain.net.event_loop import loop_time
from p2ptrain.node.lifecycle import State
from p2ptrain.node.roles import WAITING, Circumstances
from p2ptrain.protocol.inputs import Assigned
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.types import Seconds

EVERY_S: Seconds = 10.0

MEMORY_FAILURES = 3
"""The model does not fit if the trainer runs out of memory this often without taking a step (guess)."""

IGNORED_S, IGNORED_EXCHANGES = 1800.0, 10
"""Work counts as unused after this much training beside peers, and time for this many exchanges (guess)."""

DUTIES = {
    "trainer": "trains the model",
    "light": "trains with fewer steps",
    "evaluator": "checks the best weights and passes them on",
    "keeper": "keeps the best weights for the swarm",
    "relay": "keeps the best weights and relays for members",
}

UNNEEDED = (
    "thank you for staying; this computer could relay with an open port, "
    "or keep weights if the founder runs `p2ptrain swarm succession --on`"
)

_UNNEEDED_IN_HISTORY = (
    "thank you for staying; this computer could relay with an open port, "
    "or keep the model if you start it with `p2ptrain bootstrap`"
)


class RoleManager:
    """Until `start`, there is no role: a server and an attached loop never get one."""

    def __init__(
        self,
        manifest: Manifest,
        config: Config,
        driver: Driver,
        trainer: TrainerProcess,
        network: SwarmNetwork,
        enforcer: ResourceEnforcer,
        credit: CreditService,
    ) -> None:
        self._manifest, self._config, self._driver, self._trainer = manifest, config, driver, trainer
        self._network, self._enforcer, self._credit = network, enforcer, credit
        self._node, self._chooser = driver.node, driver.node.roles
        self._assigned = Assigned()
        self._name = ""
        self._taken_in = 0
        self._ignored_s: Seconds = 0.0

    @property
    def is_keeper(self) -> bool:
        """Whether the role needs no trainer."""
        return self._chooser.role == "keeper"

    @property
    def view(self) -> RoleView:
        if not self._name or self._node.state is State.FINISHED:
            return RoleView(self._name)
        advice = "" if self._node.state is State.PAUSED else self._advice()
        return RoleView(self._name, "; ".join(filter(None, (self._duty(), self._cause()))), advice)

    def start(self) -> None:
        """Apply the setting before the trainer loads anything."""
        self._name = "trainer"
        self._update()

    async def run(self) -> None:
        while self._node.state is not State.FINISHED:
            await asyncio.sleep(EVERY_S)
            self._follow_receipts()
            self._update()

    def configure(self, config: Config) -> None:
        if config.limits != self._config.limits:
            self._chooser.retry_soon()
        self._config = config
        self._update()

    def _update(self) -> None:
        if not self._name or self._node.state in (State.FINISHED, State.LEFT):
            return
        before, was_keeper = self._assigned, self.is_keeper
        given = Circumstances(
            setting=None if self._config.role == "auto" else self._config.role,
            fits=self._trainer.memory_failures < MEMORY_FAILURES,
            has_trainer=self._node.state is State.TRAINING,
            is_ignored=self._is_ignored(),
            data=self._network.data,
        )
        self._chooser.update(loop_time(), given)
        self._assigned = self._chooser.assignment
        is_unannounced = (
            self.is_keeper and self._node.reports.of(self._network.membership.member.peer) is None
        )
        if self._assigned != before or is_unannounced:
            self._driver.feed(self._assigned)
        if (self._assigned.trains, self.is_keeper) != (before.trains, was_keeper):
            self._trainer.memory_failures, self._ignored_s = 0, 0.0
            self._network.keeper.trains = not self.is_keeper
            self._trainer.unload()
            if not self.is_keeper and self._enforcer.decision.may_train:
                self._trainer.wake()
        name = "relay" if self.is_keeper and self._network.can_relay else self._chooser.role
        if name != self._name:
            self._name = name
            # Peers prefer relays that do not train, and assume that those can be reached.
            self._network.announce(trains=name != "relay")
            logger.info("this computer now %s", self.view.why, extra={"event": "role"})

    def _follow_receipts(self) -> None:
        """Count the time spent training beside peers that would have said so, had they used the work."""
        taken_in, connected = self._credit.own().taken_in, self._network.transport.connected
        partners = [peer for peer in self._chooser.partners if peer in connected]
        is_expected = self._manifest.strategy in ("gossip", *WAITING) and self._assigned.trains
        if taken_in != self._taken_in or not (partners and all(map(self._credit.gives_receipts, partners))):
            self._taken_in, self._ignored_s = taken_in, 0.0
        elif is_expected and self._node.state is State.TRAINING:
            self._ignored_s += EVERY_S

    def _is_ignored(self) -> bool:
        if self._ignored_s < IGNORED_S:
            return False
        node, settings = self._node.view(loop_time(), with_peers=False), self._manifest.strategy_config
        fixed_steps = int(settings.get("exchange_steps") or settings.get("round_steps") or 0)
        interval_s = max(DAY_S * 4 * node.parameters / PER_DAY, fixed_steps * self._chooser.step_s)
        return self._ignored_s * float(settings.get("participation") or 1) >= IGNORED_EXCHANGES * interval_s

    def _cause(self) -> str:
        if self._config.role != "auto":
            return "chosen by the setting `role`"
        if self.is_keeper:
            return "the model does not fit into its memory"
        speed = self._chooser.speed
        if self._name == "trainer" or speed is None or speed >= 1:
            return ""
        return f"most others are {1 / speed:.0f} times as fast"

    def _duty(self) -> str:
        if self.is_keeper and not self._network.keeper.is_enabled:
            return "relays for members" if self._name == "relay" else "stands by"
        return DUTIES[self._name]

    def _advice(self) -> str:
        if self._is_ignored():
            lasted = human_seconds(self._ignored_s // 60 * 60)
            return f"thank you for training; no peer has used this work for {lasted}: {self._remedy()}"
        tips, limits = [], self._config.limits
        if self._name == "keeper" and not self._network.keeper.is_enabled and self._chooser.partners:
            tips.append(_UNNEEDED_IN_HISTORY if self._manifest.has_history else UNNEEDED)
        if self.is_keeper and self._config.role == "auto":
            limit = "memory" if limits.memory else "gpu_memory" if limits.gpu_memory else ""
            how = f"raise `limits.{limit}`" if limit else "close other programs or change `training.device`"
            tips.append(f"to train here, {how} and restart")
        return "; ".join(tips)

    def _remedy(self) -> str:
        if self._chooser.has_other_data():
            return "it would help to use the same data as they do"
        if self._node.view(loop_time(), with_peers=False).together.is_rationed:
            return "a higher `limits.budget` would help"
        if self._enforcer.decision.upload:
            return "a higher `limits.upload` may help"
        if self._name == "light":
            is_throttled = self._enforcer.decision.duty < 1
            return "a higher `limits.duty` may help" if is_throttled else "a faster device would help"
        return "`p2ptrain doctor` may show why, or help with `p2ptrain config set role keeper`"
