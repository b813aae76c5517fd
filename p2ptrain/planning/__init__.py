"""Plans a run before it starts: the model's size, the run's length, and its time, traffic and disk space."""
