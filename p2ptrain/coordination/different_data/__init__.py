"""The rules of a swarm whose members have different data. `Manifest.learns_from_all` switches them on.

    scores.py         how good the common model is on everybody's data, and which weights are the best
    clipping.py       no member's update counts for much more than a usual one
    keeping_step.py   no member runs far ahead, so the run does not end on one member's data
    anchor.py         the model does not forget the data of members that are away
    meeting.py        who must be online together, and has not been
    steps.py          how Adam and batch norm change beside members with other data

The strategies apply them in `gossip/different_data.py`, `federated/clipped.py` and `diloco/turns.py`.
`node/ending/common.py` chooses the result. docs/reference/FRIENDS.md describes them for users.
"""
