"""Lets the engine work with a custom training loop."""
