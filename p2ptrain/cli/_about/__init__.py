"""Commands about p2ptrain itself."""
