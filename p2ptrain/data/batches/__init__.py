"""Turns the swarm's shards into one member's batches. It fetches each just before it needs it."""
