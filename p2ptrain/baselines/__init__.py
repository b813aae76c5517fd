"""The plain training loops that `bench train` compares p2ptrain with, and how they are run."""
