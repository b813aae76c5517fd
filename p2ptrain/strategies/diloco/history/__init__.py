"""One history of the shared weights, whoever is online. `../__init__.py` has its invariants and states."""
