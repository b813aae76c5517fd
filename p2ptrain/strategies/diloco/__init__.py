"""All members share one set of weights, and send their changes to it in 2 bits while they train.

This is Streaming DiLoCo (Douillard 2025, arXiv 2501.18512) without a parameter server. The model is cut
into fragments that travel in turn. Each member averages one slice of a fragment for all the others, so it
uploads at most half a byte per parameter and cycle, however many they are. Everybody then takes the same
step with Nesterov momentum. Slower members take the same steps with smaller batches.

Use it when the model is too large for `gossip` to exchange often.
"""

# Words:
#
#     record       a leader's signed message that closes one round and opens another, like an entry of a log
#     history      a chain of records; a *term* is a stretch of it that one leader wrote
#     work         the examples that weights have been trained on
#     progress     the work less its *surplus*, which a crowd has done beyond the planned pace
#     visitor      a member that has come by a public invite
#     standing     what trusted and invited members have, and a visitor once its updates are found trained
#     snapshot     the shared weights at one record, for a member that cannot replay the records
#     keyframe     a record after which all members round their shared weights alike, so that a small
#                  snapshot is exact; the local weights keep the difference, and send it with the next update
#     piece        a blob with one slice, or with one fragment of a snapshot
#     server       a member without a trainer: it follows or leads like any other, but is in no round
#     candidacy    how a member that follows nobody announces its work in an election
#     upstream     the member that one tries or follows
#     archiver     the member that keeps dated snapshots, lists them in its *catalogue*, and rolls back
#
# Weights carry their work, and the list of terms that they descend from. Checkpoints, snapshots and the
# server store both.
#
# Invariants. `sim/history_checks.py` tests them after every event.
#
# 1. Members at one position have the same bits.
# 2. Work along a history only grows. A record adds no more than members have signed for, and a branch no
#    more than its author has trained.
# 3. Nobody leaves weights for their ancestor, or for less work. The exceptions are undoing the last few
#    records of a lost leader; a rollback, from spoilt weights, from refused provisional work or on the
#    founder's order; and a call from a member that has found the work unproven.
# 4. A piece lives until every effect that names it has been answered.
# 5. Nobody trains while it looks for newer weights, or downloads those of a trusted member.
# 6. No update of a member that waits for its standing is in an honest aggregator's mean.
#
# `tests/sim/history_stories.py` tests three more after every story.
#
# 7. Members that reach each other have one history within a few cycles, and say so until they have. A
#    newcomer begins none beside a trusted member.
# 8. Work is said to have reached a server only if a server has the history that it went into.
# 9. Only a member whose own steps may do harm goes on probation, or one that judges provisional work.
#
# `tests/sim/test_verdict_stories.py` and `test_days_arrivals.py` test two about strangers.
#
# 10. Standing changes only by a trusted member, or by more than half of those that have it. When the shared
#     loss rises, visitors are checked again before anybody blames itself.
# 11. Every newcomer adds its uplink: whoever holds a part of a snapshot, or a mean, serves it.
#
# A member's states. `history/following.py` has one method for entering each.
#
#     OPENING    the trainer sets up the shared weights
#     SEEKING    it has just come, and asks who has newer weights
#     LEADING    it follows nobody; it runs rounds if anybody follows it
#     TRYING     it asks a member with more work for the records that continue its own
#     LOADING    there are none, so it downloads and tests that member's snapshot
#     FOLLOWING  it checks and applies its leader's records
#     RESTING    it is paused, its steps are in doubt, its uplink cannot deliver, its traffic is used up,
#                or its leader has turned it away
#     FINISHED   it only serves the result
#
# Who leads: the member whose history has the most work that the others can believe.
#
# A member that returns is SEEKING. If the records since its checkpoint still exist, it replays them (TRYING).
# If not, it takes a snapshot (LOADING). Then it is FOLLOWING; or LEADING, if nobody has more work.
#
#     strategy.py                 what the node loads
#     run.py                      routes the trainer's replies, and decides what comes next
#     memory.py                   what a checkpoint keeps
#     steps.py                    the next steps, with their batch and learning rate
#     recovery.py                 a member finds out why its loss has risen; see state/health.py
#     confirming.py               a judge decides on provisional work
#     alarm.py                    which rise is worth looking into
#     backoff.py                  the learning rate after a divergence
#     config.py                   the settings, and the outer rate and momentum
#     evaluation.py               evaluations, and the best weights
#     stats.py                    a member's speed, its batch and its gain
#     turns.py                    members with different data take turns
#     result.py                   which weights a member ends with
#     history/                    the protocol, which knows nothing of learning
#       who leads                          election.py
#       a member's states                  following.py
#       when the swarm is split            rivals.py
#       what a leader does                 leader.py, pace.py, tally.py, ending.py
#       when more come than planned        surplus.py, places.py, rations.py
#       whose updates count                seating.py, with ../state/standings.py; provisional.py
#       what members check in a record     checks.py, limits.py, audits.py
#       when another history is believed   evidence.py
#       when weights are spoilt            losses.py, with the limits in ../state/rises.py
#       dated snapshots and rollbacks      archiver.py, loss_reporter.py, vote.py
#       a member returns                   records.py, or offers.py and download.py; answers.py, snapshots.py
#       who sends which part               sources.py
#       who reads which examples           reading.py
#       a member leaves, or rests          hand_over.py, resting.py
#     rounds/                     one round: contribute, average, test, apply
#     state/                      what a member knows: its records, their ancestry, the archiver's catalogue
#     messages.py                 what members say to each other
#
# Imports point down this list.
#
# This folder is pure. Its effects are carried out elsewhere:
#
#     trainer/diloco/                     the shared weights, with the mathematics in rule.py
#     daemon/training/kept_weights.py     the same on a server, on disk
#     coordination/shared_state.py        what it tells the node

from p2ptrain.strategies.diloco.config import Config
from p2ptrain.strategies.diloco.strategy import MESSAGES, Strategy

__all__ = ["MESSAGES", "Config", "Strategy"]
