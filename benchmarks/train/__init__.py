"""Benchmarks of `moe_fragment.train`."""
