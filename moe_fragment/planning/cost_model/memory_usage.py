"""The components of a rank's memory, and which of them coincide at its peak."""

from __future__ import annotations

import math
from dataclasses import dataclass

from moe_fragment.planning.fleet import Site

PROCESS_BYTES = 1.1e9
"""Resident memory of a rank without its tensors: Python, torch, transformers and DeepSpeed.

Measured on a CPU with the CUDA build of torch 2.16.
"""
USABLE_SHARE = 0.9
"""Fraction of accelerator memory available for tensors. The rest covers the context, libraries and fragmentation."""


@dataclass(frozen=True, kw_only=True)
class Memory:
    """The peak memory of one rank in bytes, by component."""

    weights: float
    """Weights of the trunk and of experts that DeepSpeed partitions, trainable and frozen."""
    gradients: float
    masters: float
    """fp32 master weights; 0 if offloaded."""
    optimizer: float
    """Optimizer moments; 0 if offloaded."""
    expert_weights: float
    """Weights of this rank's expert-parallel shard."""
    expert_gradients: float
    expert_masters: float
    expert_optimizer: float
    replicas: float = 0.0
    """This rank's share of the frozen replicas under `exchange: replicas`."""
    reference: float = 0.0
    """Host memory for DPO's copy of the initial weights. During the reference pass, it is also on the accelerator."""
    activations: float
    """Activations saved for all in-flight micro-batches, plus what one layer recomputes in its backward pass."""
    logits: float
    """Working memory of the cross-entropy loss; last stage only."""
    exchange_buffers: float
    """Dispatch and combine buffers of one layer, across and within clusters, or fetched expert weights."""
    dequantization: float = 0.0
    """Temporary memory of one matmul with quantized experts or replicas, or with bf16 experts in an fp32 run."""
    workspace: float
    """Gathered parameters, reduction buckets, and the activation and parameter gradients of one layer."""
    step_workspace: float
    """Temporary memory of the last gradient reduction or the optimizer step, which run after activations are freed."""
    offloaded: float
    """Host memory for offloaded master weights, moments and fp32 gradients: 16 bytes per parameter, 20 under ZeRO-3."""
    outer_state: float
    """Host memory for the outer optimizer's global weights and momentum."""
    error_feedback: float
    sync_buffers: float
    """Host memory for the buffers of one in-flight sync, and for the initial transfer of frozen replicas."""
    staging: float
    """Host memory for one layer's cross-cluster dispatch and combine messages, and those kept for recomputation."""
    snapshot: float = 0.0
    """Host memory for the copy of the training state that a background checkpoint writes."""
    retained: float = 0.0
    """Freed activations and gradients that `malloc` keeps resident after the backward pass; CPU ranks only."""
    start: float
    """Peak host memory while weights are loaded, before the other host buffers exist."""
    updated_parameters: float
    """Parameters (not bytes) that this rank's optimizer updates."""
    unified: bool
    """Whether the rank runs on a CPU, so that device and host memory are the same."""

    @property
    def states(self) -> float:
        """Bytes of model state on the accelerator.

        This covers weights, gradients, master weights, optimizer moments and frozen copies of other clusters' experts.
        """
        managed = self.weights + self.gradients + self.masters + self.optimizer
        experts = self.expert_weights + self.expert_gradients + self.expert_masters + self.expert_optimizer
        return managed + experts + self.replicas

    @property
    def total(self) -> float:
        """Peak accelerator bytes: model states plus the larger of the micro-batch and optimizer working sets."""
        reference_pass = 0.0 if self.unified else self.reference + self._working - self.activations
        trained = self.states + max(self._working, self.step_workspace, reference_pass)
        return max(trained + self._host_buffers, self.start) if self.unified else trained

    @property
    def host(self) -> float:
        """Peak host bytes. For a CPU rank this is 0, because `total` includes them."""
        return 0.0 if self.unified else max(self._host_buffers, self.start)

    @property
    def resident(self) -> float:
        """Peak resident host memory of the rank's process, in bytes.

        Unlike `total` and `host`, this includes libraries, freed memory and the checkpoint snapshot. A rank that lacks
        the memory for a snapshot saves without one.
        """
        training = self._host_buffers + self.snapshot
        if self.unified:
            after_backward = self.retained + self.step_workspace
            training += self.states + max(self._working, after_backward)
        return PROCESS_BYTES + max(training, self.start)

    def fits(self, site: Site) -> bool:
        """Return whether a rank of the cluster `site` has enough memory for this estimated peak usage.

        The rank may use all of its host memory, but only 90 % of its accelerator memory.
        """
        host = math.inf if site.host_memory_bytes is None else site.host_memory_bytes
        return self.total <= USABLE_SHARE * site.memory_bytes and self.host <= host

    @property
    def _working(self) -> float:
        return self.activations + self.logits + self.exchange_buffers + self.dequantization + self.workspace

    @property
    def _host_buffers(self) -> float:
        buffers = self.offloaded + self.outer_state + self.error_feedback + self.sync_buffers + self.staging
        return buffers + self.reference
