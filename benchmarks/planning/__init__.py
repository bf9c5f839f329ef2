"""Benchmarks of `moe_fragment.planning`."""
