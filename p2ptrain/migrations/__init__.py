"""Turns what any release has stored into today's form. No other code knows an earlier release.

manifest.py   a signed manifest, in memory
state.py      a signed state, in memory
folder.py     a swarm's folder, whenever it is opened
exports.py    an exported file, whenever it is evaluated
data.py       what depends on the user's files, before they are first read; also from `in_trainer.py`

Invariants:
- Signed bytes are never rewritten, since members lack the root key.
- Every member computes the same from the same bytes, so nobody has to sign or agree.
- A migration that is killed at any write can be run again.
"""
