"""The swarm's public web page.

A few members sign a `summary` of the training. The `service` spreads these, turns their consensus into the
page's `content` and runs the `server`.
"""
