"""The daemon's control API, and its clients."""
