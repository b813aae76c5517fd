"""What a planned run costs each member in time, traffic and disk space. Does not import torch."""

from math import ceil, inf, log2

from p2ptrain.coordination import gain, wear
from p2ptrain.coordination.budget import BURST, DAY_S
from p2ptrain.coordination.exchange_timer import EARLY
from p2ptrain.coordination.progress import EARLY_SHARE, MEASURING_SHARE, QUICK_S
from p2ptrain.coordination.speedup import MUON_DRIFT_STEPS
from p2ptrain.planning import rounds
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.summaries import ADAPTER_DIRECTIONS
from p2ptrain.protocol.traits import Summaries
from p2ptrain.protocol.types import Seconds
from p2ptrain.strategies.diloco.history.sources import SERVED_ARRIVALS

UPLINK = 20e6 / 8
"""Bytes a second of the home uplink that a plan assumes."""

START_S: Seconds = 10.0
"""Loading before the first step, and saving after the last (measured)."""

ALONE_OVERHEAD, TOGETHER_OVERHEAD = 1.02, 1.08
"""Evaluations and checkpoints; and with partners, exchanges too (measured)."""

EXCHANGE_TOKENS = 400
"""An exchange computes as long as a step with this many tokens (measured on a CPU). Both grow with the
parameters, so it matters only if steps are small."""

VALIDATION_EXAMPLES, TUNING_EXAMPLES = 64, 16
"""Of the task `text`, from scratch and with a pretrained model. Each takes a third of training on it."""

FIRST_EVALUATION_S: Seconds = 5.0

FINAL_EXCHANGES = 3
"""In float32, for each doubling of the members: the default of gossip's `consensus`."""

WEIGHT_COPIES = 18
"""Disk space, in float32 copies of the weights: two checkpoints with optimiser state, and those offered to
members (measured)."""

ROUNDS_COPIES = 18
"""Under `diloco`: two checkpoints, the best weights, means to replay and snapshots; see TRAINING.md.
Three are for the dated snapshots of a founder without a server."""

FIRST_DATA_BYTES = 5 * 10**6
"""The held-out data and the first shards."""

LOGS_BYTES = 60 * 10**6

_STORED_PER_SENT = 2.5
"""What is sent or received passes through files. In a pair, so does the half of an update that stays."""

_INPUT_SHARE = 0.33
"""The distinct inputs of a Llama's layers, over their inputs and outputs together."""

_USUAL_SIGNAL = 0.1
"""The scale model's, for a model whose critical batch is not known."""

_BUDGET_ROOM = 1.5
"""A member may have to take over the slices of others, and to serve newcomers."""


class Costs:
    """Estimates for computers like the founder's that train all the time. The manifest must have a plan.

    An exchange of `diloco` is a cycle through all fragments. `exchange_bytes` is that of a large swarm.
    """

    def __init__(self, manifest: Manifest) -> None:
        assert manifest.plan is not None
        self._manifest, self._plan = manifest, manifest.plan
        self._has_rounds = manifest.strategy == "diloco"
        self.exchange_bytes = self.exchanged(None)

    def exchanged(self, computers: int | None) -> float:
        """What a member sends in one exchange. None stands for any number of computers."""
        if self._manifest.summaries is Summaries.COMBINED:
            directions = _INPUT_SHARE * ADAPTER_DIRECTIONS / max(1, _number(self._manifest, "lora"))
            return 2 * self._plan.parameters * (1 + directions)
        if self._has_rounds:
            return rounds.cycle_bytes(self._plan.parameters, computers)
        return self._plan.parameters * bytes_per_value(self._manifest)

    @property
    def joining_bytes(self) -> int:
        """The most that a newcomer downloads to get the weights."""
        if self._manifest.summaries is Summaries.COMBINED:
            return round(max(1, self._plan.people - 1) * self.exchange_bytes)
        if self._manifest.has_history:  # a finished model, or a snapshot and the means of eight cycles
            return 4 * self._plan.parameters
        return self._plan.parameters * (rounds.CATCH_UP_BYTES if self._has_rounds else 4)

    @property
    def base_bytes(self) -> int:
        """The files of a pretrained model, which each member downloads once."""
        return _number(self._manifest, "base_bytes")

    @property
    def served_base_bytes(self) -> int:
        """What a server keeps of a pretrained model. Members get the weights of one on the hub from there."""
        if not self._manifest.task_config.get("revision"):
            return self.base_bytes
        size = str(self._manifest.task_config.get("schema")).rpartition(":")[2]
        return 2 * int(size) if size.isdecimal() else 0  # the tokeniser, as the base and as the swarm have it

    def steps(self, computers: int) -> float | None:
        """Each member's steps; None if the run has no planned length."""
        most = self._plan.steps if self._manifest.summaries is Summaries.COMBINED else 0
        return self._manifest.steps or self._manifest.swarm_steps / computers or most or None

    def seconds(self, computers: int) -> Seconds | None:
        """The duration of the whole run."""
        training_s = self._training_s(computers)
        if not training_s:
            return None
        return START_S + training_s + self._pauses_s(computers, training_s) + self._final_s(computers)

    def same_loss_s(self, computers: int) -> Seconds | None:
        """The time to the loss that one computer has at a goal in tokens. Several need more tokens for it."""
        alone_s = self.seconds(1)
        if alone_s is None or not self._manifest.tokens:
            return self.seconds(computers)
        return max(alone_s / self.speedup(computers), self.seconds(computers) or 0.0)

    def speedup(self, computers: int) -> float:
        plan, signal = self._plan, _USUAL_SIGNAL
        if plan.critical_tokens:
            signal = gain.signal_share(self._manifest.step_tokens, plan.critical_tokens)
        apart = self.interval_s(computers) / plan.step_s
        if self._has_rounds:
            return gain.speedup(computers, signal, (self.steps(computers) or inf) / apart)
        drift = apart / (apart + MUON_DRIFT_STEPS)  # as in `status`
        return gain.synchronous(computers, signal + drift * (1 - signal))

    def _pauses_s(self, computers: int, training_s: Seconds) -> Seconds:
        """The work of a text's run that does not grow with the batch: exchanges and the first evaluations."""
        manifest, step_s, batch = self._manifest, self._plan.step_s, _number(self._manifest, "batch_size")
        if not (manifest.step_tokens and batch):
            return 0.0
        interval_s = self.interval_s(computers) if computers > 1 else 0.0
        exchanges = training_s / interval_s if interval_s else 0.0
        examples = TUNING_EXAMPLES if manifest.task_config.get("model") else VALIDATION_EXAMPLES
        evaluation_s = step_s * examples / batch / 3
        # The time between evaluations doubles until they take their usual share; see `Progress.is_due`.
        first_s = max(FIRST_EVALUATION_S, (evaluation_s - QUICK_S) / EARLY_SHARE)
        doublings = log2(1 + min(training_s, evaluation_s / MEASURING_SHARE) / first_s)
        return exchanges * step_s * EXCHANGE_TOKENS / manifest.step_tokens + (2 + doublings) * evaluation_s

    def _training_s(self, computers: int) -> Seconds | None:
        overhead, steps = TOGETHER_OVERHEAD if computers > 1 else ALONE_OVERHEAD, self.steps(computers)
        return steps and steps * self._plan.step_s * overhead

    def _final_s(self, computers: int) -> Seconds:
        if self._has_rounds and computers > 1:
            return self._cycle_s(computers)
        return self._final_bytes(computers) / UPLINK

    def _final_bytes(self, computers: int) -> float:
        if self._has_rounds or self._manifest.summaries is Summaries.COMBINED:
            return self.exchanged(computers)
        return FINAL_EXCHANGES * ceil(log2(computers)) * 4 * self._plan.parameters

    def interval_s(self, computers: int) -> Seconds:
        """The time between exchanges; 0 if members set their own pace."""
        by_steps = self._plan.exchange_steps * self._plan.step_s
        if not self._has_rounds:
            return max(by_steps, self._plan.exchange_s)
        return max(by_steps, self._cycle_s(computers), self._chosen_s(computers) * (1 - 1 / computers))

    def _chosen_s(self, computers: int) -> Seconds:
        """The time in which the plan's cycles let a member send `exchange_bytes`; 0 if it has none."""
        return self._plan.cycle_steps * self._plan.step_s / max(computers, self._plan.people)

    def _cycle_s(self, computers: int) -> Seconds:
        """Fewer members send less in a cycle, so the same traffic allows shorter ones."""
        return max(self._plan.exchange_s * (1 - 1 / computers), rounds.shortest_s(computers))

    def sent(self, computers: int) -> float | None:
        """What a member sends for exchanges over the whole run, and also receives; None if not planned."""
        seconds = self._training_s(computers)
        if seconds is None or not self.interval_s(computers):
            return None
        if self.interval_s(computers) > self._plan.exchange_steps * self._plan.step_s:
            seconds += self._pauses_s(computers, seconds)  # the clock sets the pace, and not the steps
        tests = rounds.testing_bytes(seconds) if self._has_rounds and computers > 1 else 0.0
        exchanges = seconds / self.interval_s(computers)
        return self.exchanged(computers) * exchanges + self._final_bytes(computers) + tests

    @property
    def sent_per_day(self) -> float | None:
        """The most that a member sends in a day, however fast it is; None if it sets its own pace."""
        if not self._plan.exchange_s:
            return None
        apart_s = max(self._plan.exchange_s, self._chosen_s(1) if self._plan.people else 0.0)
        return min(self.exchange_bytes * DAY_S / apart_s, self._sent_max)

    @property
    def budget(self) -> int:
        """The `limits.budget` that delays no exchange, in whole gigabytes; 0 if any will do."""
        if not self._plan.exchange_s:
            return 0
        if self._plan.cycle_steps:
            return ceil((_BUDGET_ROOM * (self.sent_per_day or 0.0) + self._served_per_day) / 10**9) * 10**9
        # Either the budget refills as fast as it is spent, or its burst covers the whole run.
        needed = min(
            self.exchange_bytes * DAY_S / self._plan.exchange_s / (1 - BURST), self._sent_max / BURST
        )
        return ceil(needed / 10**9) * 10**9

    @property
    def _served_per_day(self) -> float:
        each = min(self.downloaded_data(1), self._plan.step_bytes * DAY_S / self._plan.step_s)
        data = max(2, self._plan.people) * min(each, self.founders_bytes)
        return SERVED_ARRIVALS * self.joining_bytes + data + self.founders_bytes  # a server fetches it all

    @property
    def _data_bytes(self) -> int:
        return _number(self._manifest, "data_bytes")

    @property
    def founders_bytes(self) -> int:
        """The data that members get from each other, and not from the hub."""
        if self._manifest.task_config.get("sources"):
            return _number(self._manifest, "founders_bytes")
        return 0 if self._manifest.task_config.get("source") else self._data_bytes

    @property
    def _sent_max(self) -> float:
        """What a member sends if it takes all the steps, in at most the time that the founder needs alone."""
        by_steps = (self.steps(1) or inf) / max(
            1, self._plan.exchange_steps, self._plan.cycle_steps / TOGETHER_OVERHEAD
        )
        by_time = (self.seconds(1) or inf) / self._plan.exchange_s
        tests = rounds.testing_bytes(self.seconds(1) or 0.0)
        besides = self.exchange_bytes + tests if self._has_rounds else self._final_bytes(2)
        # With steps for each member, partners do not shorten the run, and in `gossip` they may ask early.
        early = EARLY if self._manifest.steps and not self._has_rounds else 1.0
        return self.exchange_bytes * min(by_steps, by_time) / early + besides

    def downloaded_data(self, computers: int) -> float:
        """The swarm's data that a member fetches over the whole run, if it has room to keep it."""
        total, steps = self._data_bytes, self.steps(computers)
        return total if steps is None else min(total, max(FIRST_DATA_BYTES, steps * self._plan.step_bytes))

    @property
    def written_max(self) -> float:
        return max(map(self._written_per_day, [self._plan.people] if self._plan.people else [1, 2]))

    def _written_per_day(self, computers: int) -> float:
        """What a member writes to its disk on a day of the run, in the plan's hours."""
        plan = self._plan
        day_s = min(3600 * plan.hours or DAY_S, self.seconds(computers) or inf)
        parameters = max(1, plan.parameters)
        rate = wear.bytes_per_s(parameters, is_shared=self._manifest.has_history and computers > 1)
        rate += plan.step_bytes / plan.step_s
        if self._manifest.has_history:  # members take turns at measuring a snapshot
            rate += wear.SNAPSHOT_BYTES * parameters / wear.snapshots_apart_s(parameters) / computers
        if computers > 1 and (interval_s := self.interval_s(computers)):
            rate += _STORED_PER_SENT * self.exchanged(computers) / interval_s
        starting_and_stopping = 2 * (wear.CHECKPOINT_BYTES + wear.BEST_BYTES) * parameters
        return rate * day_s + starting_and_stopping

    def disk(self, data_cap_bytes: int) -> float:
        """The disk space that a member needs. A cap of 0 is none."""
        data = min(self.downloaded_data(1), data_cap_bytes or inf)
        return (
            (ROUNDS_COPIES if self._has_rounds else WEIGHT_COPIES) * 4 * self._plan.parameters
            + self.base_bytes
            + data
            + LOGS_BYTES
        )


def bytes_per_value(manifest: Manifest) -> int:
    """The size of one weight in an exchange."""
    return {"f32": 4, "bf16": 2}.get(manifest.codec, 1)


def _number(manifest: Manifest, setting: str) -> int:
    value = manifest.task_config.get(setting)
    return max(0, value) if isinstance(value, int) else 0
