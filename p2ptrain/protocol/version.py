"""The number of the protocol. A peer with another number is refused."""

PROTOCOL = 3
"""Raise it whenever members of the version before would misunderstand a message or a manifest."""
