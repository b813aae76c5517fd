"""The checks of `p2ptrain doctor`."""
