"""Spreads the state and computation of synchronization over all ranks of a cluster. Start reading at `vector.py`."""
