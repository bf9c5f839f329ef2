"""Isolates process-wide measurements, such as allocations, from the threads of earlier tests."""

import warnings

from moe_fragment.data.workers import parallel_map


def in_child(measure):
    """Return the result of `measure()` in a forked process, which inherits no other thread."""
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "This process .* is multi-threaded", DeprecationWarning)
        # A single task would run in this process.
        return parallel_map(lambda index: None if index else measure(), range(2), 2, lambda: None)[0]
