"""Where the bytes of a swarm's data are. The daemon uses this folder too, so it does not import torch."""
