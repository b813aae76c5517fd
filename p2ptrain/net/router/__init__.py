"""Port mapping on the home router."""
