"""Drives the node in the real world: peers, the trainer's process, resources and the control server."""
