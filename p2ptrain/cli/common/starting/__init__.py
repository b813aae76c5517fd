"""The steps of `start` and `bootstrap`, from choosing a swarm to the last words in the terminal."""
