"""A module for each command, and a package for each that needs several."""
