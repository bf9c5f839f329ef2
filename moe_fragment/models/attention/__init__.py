"""Causal attention within each document of a batch, without a mask over all pairs of tokens."""
