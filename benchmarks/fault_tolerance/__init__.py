"""Benchmarks of `moe_fragment.fault_tolerance`."""
