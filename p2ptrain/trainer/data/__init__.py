"""Partitioning datasets between peers and loading batches onto the device."""
