"""Runs the trainer, and carries its data to and from other members."""
