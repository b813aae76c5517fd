"""The swarm's public web page."""
