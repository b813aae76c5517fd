"""A member of a pipeline that holds only its stage in memory, and the rest of the model on disk."""
