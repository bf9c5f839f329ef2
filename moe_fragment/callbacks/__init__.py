"""Logging, evaluation and experiment trackers."""
