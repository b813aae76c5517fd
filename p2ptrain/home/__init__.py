"""The home folder and the files in it."""
