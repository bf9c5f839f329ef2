"""Benchmarks of `moe_fragment.experts`."""
