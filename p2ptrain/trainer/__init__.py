"""Everything that touches tensors: models, data, optimisers and weights. Start with `engine.py`."""
