"""Experiment trackers: TensorBoard, Weights & Biases and Prometheus. Each cluster reports its own scalars."""

from moe_fragment.trackers.dispatcher import Trackers
from moe_fragment.trackers.tracker import TrackerContext

__all__ = ["TrackerContext", "Trackers"]
