"""What `p2ptrain bench` measures, and the plain training loops that it compares with."""
