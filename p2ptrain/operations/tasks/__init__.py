"""Finds, describes and tries out tasks and strategies."""
