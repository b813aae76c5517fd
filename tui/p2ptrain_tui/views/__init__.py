"""Pure functions that render the view model as Rich text, without Textual.

A panel's function takes the model, a width and a height in cells, and returns text that fits.
"""
