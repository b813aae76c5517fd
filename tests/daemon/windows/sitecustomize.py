"""Imitates Windows in every Python process that has this folder on its path, ahead of `../startup`."""

from stand_in import install

install("restrictions")  # first, because the shortcuts import p2ptrain, which looks at the system as it loads
install("shortcuts")
