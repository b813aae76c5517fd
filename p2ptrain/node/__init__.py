"""The node: a state machine without I/O that turns inputs into effects and runs a strategy."""
