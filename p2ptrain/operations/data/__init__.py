"""Finds the user's files, and checks that they fit a swarm."""
