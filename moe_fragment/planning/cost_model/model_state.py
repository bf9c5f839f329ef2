"""Memory of weights, gradients and optimizer state under DeepSpeed with `grad_accum_dtype: fp32`.

Bytes per trainable parameter, for d data-parallel ranks and b bytes per weight:

| | weights | gradients | fp32 master | Adam moments |
|---|---|---|---|---|
| ZeRO-0 | b | b | 4 (none in fp32) | 8 |
| ZeRO-1 | b | 4 | 4 / d | 8 / d |
| ZeRO-2 | b | 4 / d | 4 / d | 8 / d |
| ZeRO-3 | b / d | 4 / d | 4 / d | 8 / d |

A recipe's ZeRO-0 runs, and is estimated, as ZeRO-1.

The planner and the measured pipeline partitions both use these estimates.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Literal

from moe_fragment.planning.cost_model.activations import ITEM_BYTES
from moe_fragment.planning.job import Job

MOMENTS_BYTES = 8
"""Bytes per parameter of Adam's two moments, fp32."""
MASTER_BYTES = 4
GRADIENT_BYTES = 4


@dataclass(frozen=True, kw_only=True)
class ModelState:
    """Bytes of weights, gradients, master weights and optimizer moments on one rank."""

    weights: float
    gradients: float
    masters: float
    moments: float
    updated: float
    """Parameters (not bytes) that this rank's optimizer updates."""

    @property
    def total_bytes(self) -> float:
        """The sum of weights, gradients, master weights and moments."""
        return self.weights + self.gradients + self.masters + self.moments

    def without_offloaded(self, zero: int) -> ModelState:
        """Return the state that stays on the device when ZeRO stage `zero` offloads the optimizer."""
        return replace(self, gradients=0.0 if zero > 1 else self.gradients, masters=0.0, moments=0.0)


def moments_bytes(muon_share: float) -> float:
    """Return the average bytes of optimizer moments per parameter.

    `muon_share` is the fraction of parameters that use Muon, which keeps one moment. The rest use Adam, which keeps
    two.
    """
    return MOMENTS_BYTES - MOMENTS_BYTES / 2 * muon_share


def frozen_expert_bytes(job: Job, zero: int) -> int:
    """Return the bytes of memory per frozen expert parameter.

    A frozen parameter has no gradient or optimizer state, so only its dtype matters. That is normally the training
    dtype. Under ZeRO stages 0 to 2, routed experts from a bf16 checkpoint stay in bf16 to save memory.
    """
    trainable = job.model.trainable
    return ITEM_BYTES["bf16" if trainable and trainable.bf16_checkpoint and zero < 3 else job.dtype]


def zero_state(
    parameters: float,
    dtype: Literal["bf16", "fp16", "fp32"],
    zero: Literal[0, 1, 2, 3],
    width: int,
    *,
    muon_share: float = 0.0,
) -> ModelState:
    """Return the bytes of weights, gradients and optimizer state on one rank under ZeRO.

    `parameters` is the parameter count before sharding over `width` ranks. `muon_share` is the fraction that Muon
    updates. The result includes state offloaded to the CPU.
    """
    item, share = ITEM_BYTES[dtype], parameters / width
    updated = share if zero else parameters
    gradients: float = GRADIENT_BYTES * (share if zero >= 2 else parameters)
    masters: float = MASTER_BYTES * updated
    if zero == 0:
        gradients = item * parameters  # Plain data parallelism accumulates in the weights' dtype.
        masters = 0.0 if dtype == "fp32" else masters
    return ModelState(
        weights=item * (share if zero == 3 else parameters),
        gradients=gradients,
        masters=masters,
        moments=moments_bytes(muon_share) * updated,
        updated=updated,
    )


def expert_parallel_state(
    parameters: float, dtype: Literal["bf16", "fp16", "fp32"], *, muon_share: float = 0.0
) -> ModelState:
    """Return the bytes of weights, gradients and optimizer state for one rank's experts under expert parallelism.

    `parameters` is the number of expert parameters on that rank. ZeRO does not shard them further.
    """
    return ModelState(
        weights=ITEM_BYTES[dtype] * parameters,
        gradients=GRADIENT_BYTES * parameters,
        masters=MASTER_BYTES * parameters,
        moments=moments_bytes(muon_share) * parameters,
        updated=parameters,
    )
