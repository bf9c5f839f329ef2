"""A pipeline across clusters: each holds some of the layers with all their experts, and runs every sequence.

`cutting` says who holds what, `ends` are a cluster's two ends, `engines` run its part under ZeRO or as a pipeline of
its own, `run` waits for a cluster that is lost and goes back with it.
"""
