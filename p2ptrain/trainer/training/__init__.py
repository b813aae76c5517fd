"""The training step and what makes it fast: optimisers, precision, micro-batches and parallelism."""
