"""Benchmarks against other libraries. They are not part of the test suite.

Run each from the repository root, for example `python -m benchmarks.train.throughput --help`.
"""
