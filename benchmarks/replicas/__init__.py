"""Benchmarks of frozen expert replicas."""
