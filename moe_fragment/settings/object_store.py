"""The sizes and intervals with which messages travel through an object store. The planner uses them too."""

OBJECT_BYTES = 8 * 2**20
"""A longer message is divided into objects of about this size."""
BATCH_WINDOW_S = 0.02
"""Writes that follow each other within this time share an object."""
MIN_POLL_S = 0.1
MAX_POLL_S = 5.0
IDLE_FRACTION = 0.2
"""Between these limits, the pause between two listings is this fraction of the time since the last message."""
