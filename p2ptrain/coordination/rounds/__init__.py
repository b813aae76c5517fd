"""The parts of a round, in which all members apply the same means to the same shared weights.

They know nothing of learning. `coordination/_history` puts them together, as DILOCO.md describes.

`engine`, `following`, `election`, `leader`, `answers` and `snapshots` serve only swarms whose manifest has
`rounds` 1. Members of those may still run the version that founded them.
"""
