"""Everyday commands: starting, watching and stopping the daemon."""
