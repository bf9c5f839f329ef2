"""Where people look besides the run log: TensorBoard, Weights & Biases, Prometheus.

Each cluster tells its own scalars. The run log stays the record, and training goes on whatever becomes of a tracker.
"""

from moe_fragment.callbacks.trackers.tracker import TrackerContext, Trackers

__all__ = ["TrackerContext", "Trackers"]
