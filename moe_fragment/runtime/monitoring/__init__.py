"""Measures each training step, and writes the run log."""
