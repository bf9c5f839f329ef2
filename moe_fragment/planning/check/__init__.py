"""Validates the planner against published measurements, for `moe-fragment plan --check`."""
