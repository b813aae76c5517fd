"""The strategy contract, and the building blocks that strategies share."""
