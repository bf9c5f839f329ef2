"""Benchmarks of `moe_fragment.fabric`."""
