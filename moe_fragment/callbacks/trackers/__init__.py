"""Experiment trackers: TensorBoard, Weights & Biases and Prometheus. Each cluster reports its own scalars."""

from moe_fragment.callbacks.trackers.tracker import TrackerContext, Trackers

__all__ = ["TrackerContext", "Trackers"]
