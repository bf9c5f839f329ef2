"""Frozen expert replicas: loading them when a cluster is lost, and refreshing them under `exchange: replicas`."""
