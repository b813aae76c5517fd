"""Serving and downloading blobs: content-addressed files such as weights."""
