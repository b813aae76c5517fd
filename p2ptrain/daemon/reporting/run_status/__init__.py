"""Keeps the one account of the run that `top`, `status`, the page and `report` show.

It is only for display: the node never reads it.

    own_status.py    what this member tells the others about itself, in its contact
    roster.py        every member's last status, also once it has left
    curve.py         the swarm's loss by its work, with stages and rollbacks
    exchange.py      what happened while this computer was away, from a neighbour
    own_outcome.py   how the run has ended on this computer
    outcome.py       whether it has ended for the swarm, and whose word says how
    service.py       watches the node, and stores the account

`display/run_status.py` puts it into words.
"""
