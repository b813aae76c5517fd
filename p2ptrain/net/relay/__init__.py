"""Reaches peers that cannot be dialled."""
