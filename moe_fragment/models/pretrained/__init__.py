"""Reads published checkpoints: their files, their configuration and their tensors, quantized or not."""
