"""The engine for rounds under an elected coordinator, who holds office for a *term*.

    leadership.py       who coordinates, when members ask again, and when they give a coordinator up
    barrier.py          when a round closes, and who is no longer waited for
    quorum.py           the same for a round that never closes without a quorum
    roll_call.py        the same for members that report unasked
    failover.py         the weights that a new coordinator resumes from
    handover.py         the same for one that begins at once, and is shown newer weights later
    planner.py          the same for one that can finish the open round; plans.py links members to it
    block_rounds.py     such a coordinator's rounds over blocks of layers
    partition_merge.py  the weights to go on with after two coordinators have met
    posts.py            duties that the coordinator hands out, and takes from members that fail
    lockstep.py         when a round closes among equals, who have no coordinator

A strategy supplies its messages, its settings and the work of a round.
"""
