"""The temporary memory of ZeRO on one rank: gradients before their reduction, buckets and gathered parameters."""

from __future__ import annotations

from dataclasses import dataclass

from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.cost_model.activations import ITEM_BYTES
from moe_fragment.planning.cost_model.layout import StageLayers
from moe_fragment.planning.cost_model.parameters import Parameters, TrainableParameters
from moe_fragment.planning.fleet import Site
from moe_fragment.planning.job import Job
from moe_fragment.settings.deepspeed import PARTLY_FROZEN_BUCKET

BUCKET = 500_000_000
"""DeepSpeed's default `reduce_bucket_size`, in elements. Under ZeRO-3 and with offloading, DeepSpeed allocates the
whole bucket even for a smaller model."""
MAX_LIVE = 1_000_000_000
"""Parameters that ZeRO-3 keeps gathered because they are used again soon (`stage3_max_reuse_distance`, default)."""
STACKED_SHARE = 2 / 3
"""Fraction of an expert's parameters in its fused gate and up projection, the larger of its two weight tensors."""


@dataclass(frozen=True)
class ZeroBuffers:
    """Estimates the buffers for the parameters that a rank's DeepSpeed engine manages."""

    job: Job
    site: Site
    candidate: Candidate
    counts: Parameters
    width: int
    """The data-parallel size."""
    partitioned_experts: int
    """The number of experts per layer inside the engine."""

    @property
    def item(self) -> int:
        """Bytes per element of the compute dtype."""
        return ITEM_BYTES[self.job.dtype]

    @property
    def on_cpu(self) -> bool:
        """Whether the buffers are in host memory."""
        return self.site.accelerator == "cpu"

    @property
    def accumulates_in_place(self) -> bool:
        """Whether the trainer's persistent buffers replace DeepSpeed's accumulation and reduction."""
        return self.candidate.zero in (1, 2) and not self.candidate.offload

    @property
    def has_unsharded_gradients(self) -> bool:
        """Whether these buffers hold all of a stage's gradients, which are then reduced once per step, in place."""
        return self.accumulates_in_place and (self.candidate.zero == 1 or self.width == 1)

    def partitioned_parameters(self, stage: StageLayers, counts: Parameters | TrainableParameters) -> float:
        """Count the parameters of a pipeline stage that ZeRO manages.

        With expert parallelism, the experts are kept outside the DeepSpeed engine and are not counted.
        """
        ends = stage.end_parameters(counts, tied=not self.counts.head)
        # Averages give a stage only its share of an outsized weight, but any stage may be the one that holds it.
        other_layers = 1 - (stage.dense + stage.sparse) / self.job.model.num_layers
        outsized = other_layers * counts.outsized_weight
        return stage.layer_parameters(counts, self.partitioned_experts) + ends + outsized

    def largest_layer(self, counts: Parameters | TrainableParameters) -> float:
        """Return the largest number of parameters that ZeRO manages in any one layer.

        With expert parallelism, the experts are kept outside the DeepSpeed engine and are not counted.
        """
        sparse_layer = counts.one_sparse_layer + self.partitioned_experts * counts.one_expert
        return max(counts.one_dense_layer, sparse_layer, counts.outsized_weight)

    def backward_workspace(self, stage: StageLayers, trained: TrainableParameters) -> float:
        """Return a micro-batch's temporary bytes for weight gradients, reduction buckets and gathered parameters."""
        item = self.item
        zero = self.candidate.zero
        if not zero:
            return 0.0
        if self.accumulates_in_place:
            return item * self.largest_layer(trained) + self.reduction_workspace(stage, trained)
        allocated, filled = self.bucket_bytes(self.partitioned_parameters(stage, trained))
        if zero == 1:  # The bucket is allocated now, but filled after the backward pass.
            return 0.0 if self.on_cpu else allocated
        total = allocated + item * self.largest_layer(trained)
        if zero == 2 and filled < item * self.partitioned_parameters(stage, trained):
            total += filled  # A full bucket is copied for its all-reduce.
        if zero == 3 and self.width > 1:
            gathered = self.partitioned_parameters(stage, self.counts)
            total += item * min(gathered, max(self.largest_layer(self.counts), MAX_LIVE))
        return total

    def bucket_bytes(self, parameters: float) -> tuple[float, float]:
        """Return the allocated and the filled bytes of ZeRO's bucket for reducing the gradients of `parameters`."""
        default = BUCKET if self.job.model.trainable is None else PARTLY_FROZEN_BUCKET
        size = self.job.reduce_bucket_size or default
        item = self.item if self.candidate.zero == 2 else 4
        filled = item * min(size, parameters)
        # Host pages are allocated only when they are first written.
        return filled if self.on_cpu else item * size, filled

    def gradient_tensors(self, stage: StageLayers, trained: TrainableParameters) -> list[tuple[float, float]]:
        """Group ZeRO's gradients by tensor size. Each pair is (elements of one tensor, elements of the group)."""
        stack = self.partitioned_experts * trained.one_expert if stage.sparse else 0.0
        ends = stage.end_parameters(trained, tied=not self.counts.head)
        return [
            (min(ends, self.counts.embedding), ends),
            *((share * stack, stage.sparse * share * stack) for share in (STACKED_SHARE, 1 - STACKED_SHARE)),
            (trained.one_sparse_layer / 4, stage.layer_parameters(trained, 0)),  # Four attention projections.
        ]

    def reduction_workspace(self, stage: StageLayers, trained: TrainableParameters) -> float:
        """Return the temporary bytes for reducing gradients within the cluster after the last backward pass."""
        zero, shared = self.candidate.zero, self.partitioned_parameters(stage, trained)
        if not zero or self.has_unsharded_gradients:
            return 0.0
        allocated, filled = self.bucket_bytes(shared)
        if self.accumulates_in_place:  # The gradients of a bucket are concatenated for one owner at a time.
            return filled + min(filled, self.item * shared / self.width)
        if zero == 3:
            return allocated
        # The bucket is copied for the all-reduce, unless it holds a single slice.
        copied = filled if self.width > 1 or self.item < 4 else 0.0
        if zero == 1:  # Gradients move into the bucket.
            return allocated - filled + copied
        return allocated + copied
