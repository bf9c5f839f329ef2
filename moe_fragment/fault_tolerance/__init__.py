"""Resuming a run, rejoining a running fleet, and failover of experts."""
