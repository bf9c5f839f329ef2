"""The parts into which the run log splits a step's time. The parts do not overlap, and add up to `step_s`."""

from __future__ import annotations

from collections.abc import Mapping
from enum import StrEnum


class Phase(StrEnum):
    """A kind of work in a step. The value is the log's key for its seconds, which exclude the waits inside it."""

    DATA = "data_s"
    """Reading the step's micro-batches, and the Trainer's preparation of its inputs."""
    INFERENCE = "inference_s"
    """`generate` and `FleetManager.inference` inside a step."""
    FORWARD = "forward_s"
    """Forward passes and losses, including those of a reference model."""
    BACKWARD = "backward_s"
    """Backward passes, including recomputation and the collectives that ZeRO or FSDP run during them."""
    REDUCE = "reduce_s"
    """Summing, compressing and measuring the gradients after the last backward pass."""
    OPTIMIZER = "optimizer_s"
    """Clipping, the update, and gathering the new weights."""
    OUTER_STEP = "outer_step_s"
    """The outer steps and replica updates that follow the optimizer."""

    @property
    def label(self) -> str:
        """The name that reports, charts and profiler traces show."""
        return self.removesuffix("_s").replace("_", " ")


LOCAL_WAIT = "local wait"
WAN_WAIT = "WAN wait"
WAITS = {LOCAL_WAIT: "local_wait_s", WAN_WAIT: "wan_wait_s"}
"""The log's key for each wait, by label."""
COMPUTE = "compute"
"""All work of a step that was logged without phases."""
OTHER = "other"
"""The time in no phase and no wait, such as the vote and a script's own code."""
PARTS = {**{phase.label: phase.value for phase in Phase}, COMPUTE: "compute_s", **WAITS, OTHER: "other_s"}
"""The key of each part in the result of `split_step`, by label."""


def split_step(row: Mapping[str, float]) -> dict[str, float]:
    """Return the seconds of each known part of a step, given its metrics with `step_s`."""
    parts = {phase.value: row[phase] for phase in Phase if phase in row}
    if not parts and PARTS[COMPUTE] in row:
        parts[PARTS[COMPUTE]] = row[PARTS[COMPUTE]]
    parts |= {key: row[key] for key in WAITS.values() if key in row}
    return {**parts, PARTS[OTHER]: max(0.0, row["step_s"] - sum(parts.values()))}
