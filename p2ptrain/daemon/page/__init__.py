"""The swarm's public web page.

A few members sign a `summary` of the training, which spreads by `gossip`. Any node can take their
`consensus`, turn it into the page's `content` and run the `server`. `service` connects these to the daemon.
"""
