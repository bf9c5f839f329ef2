"""Transfer activations and their gradients between neighbouring clusters of a cross-cluster pipeline.

Sends never block. A cluster waits for activations before its first layer, and for gradients at the start of a backward
pass.

The transfers reuse the quantization settings for traffic to remote experts. Activations use the format of expert
inputs, and gradients use the format of expert outputs. Padding tokens are not sent, because the padding depends on how
each cluster divides a micro-batch among its ranks.

Shape symbols in this module: B sequences, S tokens per sequence, D model width, N tokens without padding, M micro-
batches, R local ranks.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch

from moe_fragment.backends.base import BrokenChainError
from moe_fragment.backends.deepspeed.pipeline.cross_cluster_partition import ClusterPartition
from moe_fragment.backends.deepspeed.pipeline.stages import StageRange
from moe_fragment.codecs.dispatch_quantization import VectorLayout
from moe_fragment.data.batch import Batch
from moe_fragment.fabric import Fabric
from moe_fragment.fabric.pipeline_transfer import PipelineReceiver, PipelineSender
from moe_fragment.prose import join_names
from moe_fragment.settings.dispatch_quantization import DISPATCH_FORMATS, RowFormats


class _RemoteLoss(torch.autograd.Function):
    """A placeholder loss for a pipeline stage whose real loss is computed on a later cluster.

    The forward pass returns zero. The backward pass receives the gradient of the stage's output activations from the
    next cluster.
    """

    @staticmethod
    def forward(
        ctx: Any, hidden_BSD: torch.Tensor, receive_gradient: Callable[[], torch.Tensor]
    ) -> torch.Tensor:
        ctx.receive_gradient = receive_gradient
        return hidden_BSD.new_zeros((), dtype=torch.float32)

    @staticmethod
    def backward(ctx: Any, _: torch.Tensor) -> Any:
        return ctx.receive_gradient(), None


class ClusterBoundary:
    """Exchanges one rank's activations and gradients with the neighbouring clusters of a pipeline.

    Args:
        rows: the quantization formats for sending activations and gradients during training.
        width: the hidden size of the model.
        dtype: the data type of the activations.
        device: the device of the activations.
    """

    def __init__(
        self,
        partition: ClusterPartition,
        fabric: Fabric,
        stage: StageRange,
        *,
        rows: RowFormats,
        width: int,
        dtype: torch.dtype,
        device: torch.device,
    ) -> None:
        self._partition, self._fabric, self._rows = partition, fabric, rows
        self._width, self._dtype, self._device = width, dtype, device
        self._previous, self._next = partition.neighbours(fabric.cluster)
        layers = partition.pipeline_layers(fabric.cluster)
        self.receives = self._previous is not None and stage.low == layers.start
        """Whether this rank receives its input activations from another cluster."""
        self.sends = self._next is not None and stage.high == layers.stop
        """Whether this rank sends its output activations to another cluster."""
        self.behind = partition.behind[partition.members.index(fabric.cluster)]
        """Number of warm-up micro-batches that keep this cluster busy until the next cluster returns a gradient."""
        self._batches: Sequence[Batch] = ()
        self._layouts: list[VectorLayout] = []
        """The wire layout of activations and, during training, of gradients."""
        self._inflows: dict[int | None, PipelineReceiver] = {}
        self._outflows: dict[int | None, PipelineSender] = {}

    @contextmanager
    def open(self, batches: Sequence[Batch], *, training: bool) -> Iterator[None]:
        """Set up the exchange of activations and gradients for the micro-batches in `batches`.

        Every cluster of the pipeline must enter this context manager. The transfers are completed on exit.

        Raises:
            BrokenChainError: a cluster of the pipeline is absent.
        """
        fabric = self._fabric
        if lost := [
            fabric.names[cluster] for cluster in self._partition.members if cluster not in fabric.present
        ]:
            raise BrokenChainError(f"the cross-cluster pipeline has lost cluster {join_names(lost)}")
        formats = (self._rows.copied, self._rows.summed) if training else (DISPATCH_FORMATS["none"].copied,)
        self._batches = batches
        self._layouts = [VectorLayout(form, self._width, self._dtype) for form in formats]
        tokens_M = [0 if batch.filler else batch.input_tokens for batch in batches]
        zeros_M = [0] * len(batches)
        gathered = fabric.cluster_gather(
            [tokens_M if active else zeros_M for active in (self.receives, self.sends)]
        )
        inputs_MR, outputs_MR = (list(zip(*rows_RM, strict=True)) for rows_RM in zip(*gathered, strict=True))
        neighbours = [(self._previous, inputs_MR), (self._next, outputs_MR)]
        for layout, (source, incoming_MR), (target, outgoing_MR) in zip(
            self._layouts, neighbours, neighbours[::-1], strict=False
        ):
            if source is not None:
                self._inflows[source] = PipelineReceiver(fabric, source, incoming_MR, layout.row_bytes)
            if target is not None:
                self._outflows[target] = PipelineSender(fabric, target, outgoing_MR, layout.row_bytes)
        yield
        for flows in (self._inflows, self._outflows):
            while flows:
                flows.popitem()[1].finish()

    def receive_activations(self, index: int) -> torch.Tensor:
        """Wait for the activations [batch, seq, hidden] of micro-batch `index` from the previous cluster.

        During training, a hook sends their gradient back.
        """
        hidden_BSD = self._receive(self._previous, self._layouts[0], index)
        if len(self._layouts) > 1:
            hidden_BSD.requires_grad_().register_hook(
                partial(self._send, self._previous, self._layouts[1], index)
            )
        return hidden_BSD

    def send_activations(self, index: int, hidden_BSD: torch.Tensor) -> torch.Tensor:
        """Send the activations of micro-batch `index` to the next cluster of the pipeline.

        Return a placeholder loss of zero, because a later cluster computes the real loss. Calling `backward()` on the
        placeholder receives the activations' gradient from the next cluster and backpropagates that gradient.
        """
        self._send(self._next, self._layouts[0], index, hidden_BSD)
        receive_gradient = partial(self._receive, self._next, self._layouts[-1], index)
        loss: torch.Tensor = _RemoteLoss.apply(hidden_BSD, receive_gradient)
        return loss

    def _send(self, peer: int | None, layout: VectorLayout, index: int, vectors_BSD: torch.Tensor) -> None:
        batch, vectors_BSD = self._batches[index], vectors_BSD.detach()
        if not batch.filler:
            vectors_ND = vectors_BSD.flatten(0, 1)
            if batch.token_positions is not None:
                vectors_ND = vectors_ND.index_select(0, batch.token_positions)
            self._outflows[peer].send(index, layout.start(vectors_ND))

    def _receive(self, peer: int | None, layout: VectorLayout, index: int) -> torch.Tensor:
        batch = self._batches[index]
        shape = (*batch.input_ids.shape, self._width)
        if batch.filler:
            return torch.zeros(shape, dtype=self._dtype, device=self._device)
        (vectors_ND,) = layout.unpack(self._inflows[peer].receive(index), self._device)
        if batch.token_positions is None:
            return vectors_ND.reshape(shape)
        vectors_BSD = vectors_ND.new_zeros(shape)
        vectors_BSD.flatten(0, 1).index_copy_(0, batch.token_positions, vectors_ND)
        return vectors_BSD
