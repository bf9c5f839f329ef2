"""Side by side with peers; never part of the test run. `docs/experiments/benchmarks.md` has the tables.

Each is run from the repository root: `python -m benchmarks.train.throughput --help`, and likewise `expert_path`,
`codecs` and `strategies`.
"""
