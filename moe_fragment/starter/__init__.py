"""Builds the fine-tuning recipe that `moe-fragment init` writes, from a model, data and hardware."""
