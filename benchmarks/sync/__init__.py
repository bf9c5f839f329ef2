"""Benchmarks of `moe_fragment.sync`."""
