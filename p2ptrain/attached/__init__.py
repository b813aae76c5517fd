"""Makes an existing training script a member of a swarm. docs/SCRIPTS.md states what it promises.

`attaching.attach` returns an `Attached`, whose `link` serves the daemon between the script's steps.
"""
