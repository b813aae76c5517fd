"""Cuts a founder's text, pictures or table into shards, and opens them on every member."""
