"""Asks a running cluster for a PyTorch profiler trace, and summarizes it. `runtime.monitoring.tracer` records it."""
