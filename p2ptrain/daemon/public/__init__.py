"""What a public swarm adds: its description, servers, credit and succession."""
