"""Sharded checkpoints that can be loaded with any number of ranks."""
