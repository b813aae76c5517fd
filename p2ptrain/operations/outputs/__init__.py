"""The one check on every file that a command writes for the user.

guard.py      the rule: a command replaces only what it wrote itself for the same swarm
receipts.py   what was written where, so that any later change shows
likeness.py   what a file without a receipt says of itself
origin.py     the swarm or the task that an output comes from
"""
