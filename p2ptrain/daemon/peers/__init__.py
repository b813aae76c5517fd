"""Finds, admits and reaches other members."""
