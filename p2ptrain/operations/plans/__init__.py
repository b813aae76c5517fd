"""Plans a run, and says whether this computer can and may take part."""
