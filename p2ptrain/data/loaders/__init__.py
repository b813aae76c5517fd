"""Finds, downloads and reads the public data sets and single files."""
