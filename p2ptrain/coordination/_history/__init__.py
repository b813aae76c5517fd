"""One history of the shared weights of `diloco`, whoever is online. DILOCO.md describes the protocol.

A *history* is a chain of records, each signed by a leader. A *server* is a member without a trainer,
a bootstrap: it follows or leads like any other, but is in no round.

Invariants. `sim/_history_checks.py` tests them after every event.

1. Members at one position have the same bits.
2. Work along a history only grows. A record adds no more than members have signed for, and a branch no more
   than its author has trained.
3. Nobody leaves weights for their ancestor, or for less work. The exceptions are undoing the last few records
   of a lost leader, and giving up a history that this member or a trusted one has found bad.
4. A piece lives until every effect that names it has been answered.
5. Nobody trains while it looks for newer weights, or downloads those of a trusted member.

A member's states. `following.py` has one method for entering each.

    OPENING    the trainer sets up the shared weights
    SEEKING    it has just come, and asks who has newer weights
    LEADING    it follows nobody; it runs rounds if anybody follows it
    TRYING     it asks a member with more work for the records that continue its own
    LOADING    there are none, so it downloads and tests that member's snapshot
    FOLLOWING  it checks and applies its leader's records
    RESTING    it is paused, its line cannot deliver, or its traffic for the day is used up
    FINISHED   it only serves the result

    who leads                          election.py
    what a leader does                 leader.py, pace.py, roster.py, tally.py, ending.py
    what members check in a record     checks.py, limits.py
    when another history is believed   evidence.py, ancestry.py
    a member arrives                   records.py, or offers.py and arrival.py;
                                       answered by answers.py and snapshots.py
    a member sends, and leaves         sender.py, allowance.py, hand_over.py, resting.py
"""
