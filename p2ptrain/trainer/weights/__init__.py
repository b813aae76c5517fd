"""Model weights: flattening, encoding, averaging, storage and evaluation."""
