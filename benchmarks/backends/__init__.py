"""Benchmarks of `moe_fragment.backends`."""
