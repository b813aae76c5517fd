"""Loads, measures and exports a swarm's model."""
