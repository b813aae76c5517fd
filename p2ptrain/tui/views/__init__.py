"""Pure functions that render the view model as Rich text."""
