"""Sums gradients across clusters in every step. Start reading at `strategy.py`."""
