"""Bytes of model states per parameter, as DeepSpeed 0.19 keeps them for the package's configurations.

Adam's two moments are fp32; of matrices that Muon moves there is one. Masters are fp32 and a copy of their own, in fp32
training too, but for ZeRO-0. Gradients are accumulated in fp32 (`grad_accum_dtype: fp32`), by three different
optimizers:

* bf16 under ZeRO-1 (`runtime/bf16_optimizer.py`): a whole fp32 buffer, and the bf16 gradients, which stay allocated
  between micro-batches: 6 bytes, neither partitioned.
* otherwise ZeRO-1 and ZeRO-2 (`runtime/zero/stage_1_and_2.py`): fp32, whole under ZeRO-1, partitioned under ZeRO-2.
* ZeRO-3 (`runtime/zero/stage3.py`): a partitioned fp32 buffer.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from moe_fragment.planning.cost_model.activations import ITEM_BYTES
from moe_fragment.planning.job import Job

MOMENTS_BYTES = 8
"""Bytes per parameter of Adam's two moments, fp32."""
MASTER_BYTES = 4
GRADIENT_BYTES = 4


@dataclass(frozen=True, kw_only=True)
class ModelState:
    """Bytes on one rank."""

    weights: float
    gradients: float
    masters: float
    moments: float
    updated: float
    """Parameters (not bytes) that this rank's optimizer updates."""


def moments_bytes(muon_share: float) -> float:
    """Bytes per parameter where Muon moves this share of them."""
    return MOMENTS_BYTES - MOMENTS_BYTES / 2 * muon_share


def frozen_expert_bytes(job: Job, zero: int) -> int:
    """Return the bytes per frozen parameter of a routed expert.

    Frozen weights have no other state. They are held in the compute dtype, except that the routed experts of a bf16
    checkpoint stay bf16 under ZeRO 0 to 2.
    """
    trainable = job.model.trainable
    return ITEM_BYTES["bf16" if trainable and trainable.bf16_checkpoint and zero < 3 else job.dtype]


def uses_bf16_optimizer(dtype: str, zero: int, offload: bool) -> bool:
    """Whether DeepSpeed takes its bf16 optimizer, which partitions no gradients and has no bucket of its own."""
    return zero == 1 and dtype == "bf16" and not offload


def zero_state(
    parameters: float,
    dtype: Literal["bf16", "fp16", "fp32"],
    zero: Literal[0, 1, 2, 3],
    width: int,
    *,
    offload: bool = False,
    muon_share: float = 0.0,
) -> ModelState:
    """State of ``parameters`` that ``width`` ranks share under a ZeRO stage, wherever it lives.

    ``muon_share`` is the share of them that Muon moves.
    """
    item, share = ITEM_BYTES[dtype], parameters / width
    updated = share if zero else parameters
    gradients: float = GRADIENT_BYTES * (share if zero >= 2 else parameters)
    masters: float = MASTER_BYTES * updated
    if zero == 0:
        gradients = item * parameters  # plain data parallel accumulates in the weights' format
        masters = 0.0 if dtype == "fp32" else masters
    elif uses_bf16_optimizer(dtype, zero, offload):
        gradients += item * parameters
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
    """State of experts that a rank holds alone (`backends/deepspeed/local_experts.py`), out of DeepSpeed's sight."""
    return ModelState(
        weights=ITEM_BYTES[dtype] * parameters,
        gradients=GRADIENT_BYTES * parameters,
        masters=MASTER_BYTES * parameters,
        moments=moments_bytes(muon_share) * parameters,
        updated=parameters,
    )
