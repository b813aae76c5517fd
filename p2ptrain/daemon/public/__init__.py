"""What a public swarm adds: its description, servers, credit, succession and kept weights."""
