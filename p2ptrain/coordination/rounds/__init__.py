"""An engine for rounds in which all members apply the same means to the same shared weights.

It knows nothing of learning: a strategy supplies a `Rule`, trains, and passes its events to `Rounds`.
DILOCO.md describes the protocol.
"""
