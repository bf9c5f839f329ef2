"""Validation, estimates and profiling of a recipe before training starts."""
