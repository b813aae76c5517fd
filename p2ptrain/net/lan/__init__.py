"""Discovery of members and open swarms on the local network."""
