"""Puts a status into words and charts, for every front end."""
