"""Vertical federated learning: peers hold different columns of the same rows and sum their outputs.

Each peer trains a model on its columns to fit what the others leave unexplained. Every few steps it publishes
a table with a few outputs per row and downloads the others' tables. Columns, weights and row ids stay local.

There is no coordinator, and no peer is essential. An absent peer's last table stays in use, late peers are
not awaited, and harmful tables are rejected. Sources: FedBCD 1912.11187, CoCoA+ 1502.03508.
"""
