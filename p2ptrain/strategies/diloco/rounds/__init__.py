"""One round, in which all members apply the same means to one fragment of the shared weights.

1. contributor.py   each member sends a slice of its update to that slice's aggregator
2. aggregator.py    which averages what has come by the deadline
3. collector.py     the leader fetches the means, has auditor.py test them, and names them in a record
4. replica.py       every member fetches, tests and applies them
"""
