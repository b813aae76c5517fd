"""What a node knows about its swarm: membership, neighbours, reports, blobs and reputation."""
