"""What p2ptrain needs of this computer: files, caches, memory and cores, and its own installation."""
