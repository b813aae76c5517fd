"""Turns records into a language model's examples."""
