"""Data that belongs to the swarm: cut into shards, which each member fetches just before it needs them."""
