"""The memory that a rank's micro-batches need: saved activations, one layer's temporaries, and the loss.

A pipeline stage is assumed to have the model's mix of layer types among its dense layers and among its MoE layers.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.cost_model import activations
from moe_fragment.planning.cost_model.layer_types import dtype_factor, mean_layer, traces_of
from moe_fragment.planning.cost_model.layout import StageLayers
from moe_fragment.planning.fleet import Site
from moe_fragment.planning.job import Job
from moe_fragment.planning.traces import ModelTrace
from moe_fragment.settings.activation_checkpointing import is_layer_recomputed
from moe_fragment.settings.train import LOGIT_CHUNKS, MAX_KEPT_LOGITS, MAX_WHOLE_LOGITS

_ROUTING_BYTES = 8
"""Bytes per selected expert that a checkpointed layer keeps, so that its recomputation routes alike."""


class Usage(NamedTuple):
    """Memory that is held from forward to backward, and the temporaries that add to it at the peak."""

    saved_bytes: float
    workspace_bytes: float


@dataclass(frozen=True)
class ActivationMemory:
    """Estimates the memory of one rank that grows with its tokens."""

    job: Job
    site: Site
    candidate: Candidate
    tokens: float
    """Tokens per micro-batch."""
    rows: float
    """Token-expert pairs per MoE layer and micro-batch."""
    saved_rows: float
    """`rows` and the padding of their buffers."""

    def of_stage(self, stage: StageLayers) -> Usage:
        """Return the memory of a stage's decoder layers, including what one layer recomputes in its backward pass."""
        level = self.candidate.checkpointing_level(self.job)
        per_token = self._input_bytes + _ROUTING_BYTES * self.job.model.top_k
        checkpoint = self.tokens * self.candidate.tensor_parallel * per_token
        saved = 0.0 if stage.is_last else self.tokens * self._input_bytes
        in_backward: list[Usage] = []
        for is_moe, count in ((False, stage.dense), (True, stage.sparse)):
            if not count:
                continue
            whole = stage.recomputed(level, is_moe=is_moe)
            dropped = self._recomputable_bytes(is_moe) if level else 0.0
            saved += whole * checkpoint + (count - whole) * (self._mean_saved_bytes(is_moe) - dropped)
            # Backward starts at the last layer. An earlier layer is recomputed in the memory that this one has freed.
            ends_whole = is_layer_recomputed(level, count - 1) if stage.is_first else whole > 0
            layers = self._layers(is_moe)
            in_backward += (
                layers if ends_whole else [Usage(dropped, layer.workspace_bytes) for layer in layers]
            )
        peak = max(in_backward, key=sum)
        in_flight = stage.in_flight + self._overlapped_share(stage)
        return Usage(in_flight * saved + peak.saved_bytes, peak.workspace_bytes)

    def _overlapped_share(self, stage: StageLayers) -> float:
        """Return the share of the layers by which an overlapped forward pass gets ahead of the backward pass.

        The lead is largest at backward's second wait, when forward reaches the dispatch of its second MoE layer. By
        then, backward has freed the layers that a shortcut bypasses, and forward has run half of them. Interleaved
        passes take shorter turns, so forward leads by at most one MoE layer.
        """
        if not (self.candidate.overlaps_passes and stage.sparse):
            return 0.0
        if self.candidate.interleave > 1:
            return 1 / stage.sparse
        layers = stage.dense + stage.sparse
        return min(1.0, 2 / stage.sparse - 1.5 * self.job.model.moe_shortcut / layers)

    def wgrad_buffers(self, stage: StageLayers) -> float:
        """Return the extra bytes needed when the experts' weight gradients are computed later than usual.

        Until those gradients are computed, the experts' inputs and output gradients must stay in memory.
        """
        layers = min(self.candidate.delay_wgrad, stage.sparse * self.candidate.micro_batches)
        return layers * self.rows * activations.delayed_wgrad_bytes(self.job.model, self._item)

    @property
    def logits(self) -> float:
        """Bytes that the loss of one micro-batch needs, excluding the gradient of the head's weight.

        A small batch holds three fp32 tensors of all logits. A large batch holds one chunk of the logits and the
        gradient of the hidden states, each in fp32 and in the compute dtype. Compiled runs also keep all logits, up to
        `MAX_KEPT_LOGITS`.
        """
        logits = self.tokens * self.job.model.vocab_size
        if not self.site.chunks_logits:
            return (self._item + 8.0) * logits
        if (whole := logits * self.candidate.tensor_parallel) <= MAX_WHOLE_LOGITS:
            return 12.0 * whole
        chunk = (4.0 if self._item == 4 else 4.0 + self._item) * logits / LOGIT_CHUNKS
        kept = self._item * whole if self.job.compile and whole <= MAX_KEPT_LOGITS else 0.0
        return kept + chunk + (4.0 + self._item) * self.tokens * self.job.model.hidden_size

    @property
    def _item(self) -> int:
        return activations.ITEM_BYTES[self.job.dtype]

    @property
    def _input_bytes(self) -> float:
        """Bytes per token of the hidden states between two layers."""
        if (traced := self.job.model.traced) is None:
            return self._item * self.job.model.hidden_size
        return max(trace.input_bytes for trace in traced.layer_types) * self._item / traced.itemsize

    @property
    def _scores(self) -> float:
        """Bytes of the attention scores of one layer, unless a trace includes them."""
        shape = self.job.model
        if not self.job.eager_attention or (shape.traced and shape.traced.is_eager):
            return 0.0
        return self.tokens * activations.score_bytes(shape, self.job.attention_length, self._item)

    @property
    def _experts(self) -> Usage:
        """The memory of one layer's routed experts."""
        shape = self.job.model
        saved = activations.row_bytes(shape, self._item)
        workspace = activations.row_workspace_bytes(shape, self._item)
        if not self.site.fuses_experts:
            saved = activations.row_traffic_bytes(shape, self._item)
            workspace = self._item * (2 * shape.expert_up_width + shape.expert_width)
        elif shape.traced and (trace := shape.traced.experts):
            factor = dtype_factor(shape.traced, self._item)
            saved = factor * trace.saved_bytes
            workspace = factor * (trace.peak_bytes - trace.saved_bytes)
        return Usage(self.saved_rows * saved, self.rows * workspace)

    def _unsplit_bytes(self, is_moe: bool) -> float:
        """Return what one layer saves for the tokens of the other ranks in a tensor-parallel group."""
        others = self.tokens * (self.candidate.tensor_parallel - 1)
        return others * activations.unsplit_bytes(self.job.model, self._item, sparse=is_moe)

    def _mean_saved_bytes(self, is_moe: bool) -> float:
        layer = mean_layer(self.job.model, self.job.attention_length, self._item, has_experts=is_moe)
        experts = self._experts.saved_bytes if is_moe else 0.0
        return self.tokens * layer.saved_bytes + self._scores + self._unsplit_bytes(is_moe) + experts

    def _recomputable_bytes(self, is_moe: bool) -> float:
        """Return what selective checkpointing removes from `_mean_saved_bytes`."""
        layer = mean_layer(self.job.model, self.job.attention_length, self._item, has_experts=is_moe)
        unsplit = (self.candidate.tensor_parallel - 1) * activations.unsplit_recomputable_bytes(
            self.job.model
        )
        return self.tokens * (layer.recomputable_bytes + unsplit)

    def _layers(self, is_moe: bool) -> list[Usage]:
        """Return the memory of one layer of each type, among the MoE layers or among the dense layers."""
        shape = self.job.model
        if shape.traced is not None:
            return self._traced_layers(shape.traced, is_moe)
        attention = self.tokens * self._item * 4 * shape.num_heads * shape.head_width + 2 * self._scores
        dense = self.tokens * self._item * 4 * (shape.intermediate_size or 0)
        feed_forward = self._experts.workspace_bytes if is_moe else dense
        return [Usage(self._mean_saved_bytes(is_moe), max(attention, feed_forward))]

    def _traced_layers(self, traced: ModelTrace, is_moe: bool) -> list[Usage]:
        length = self.job.attention_length
        tokens = self.tokens * dtype_factor(traced, self._item)
        experts = self._experts if is_moe else Usage(0.0, 0.0)
        untraced = self._scores + self._unsplit_bytes(is_moe)
        layers = []
        for trace in traces_of(self.job.model, has_experts=is_moe):
            saved = tokens * trace.saved_bytes.at(length) + experts.saved_bytes
            peak = max(
                saved,
                tokens * trace.peak_bytes.at(length) + 2 * self._scores,
                tokens * trace.peak_between_experts_bytes.at(length) + experts.saved_bytes,
                tokens * trace.peak_during_experts_bytes.at(length) + sum(experts),
            )
            layers.append(Usage(saved + untraced, peak - saved))
        return layers
