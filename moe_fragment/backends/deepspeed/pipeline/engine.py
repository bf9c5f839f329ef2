"""Pipeline parallelism inside a cluster, on DeepSpeed's pipeline engine.

DeepSpeed's 1F1B schedule runs the forward passes, backward passes and gradient reduction. The optimizer step is removed
from that schedule, because the clusters must first agree on whether to apply or skip the update.

If tokens are sent to other clusters' experts, all clusters need the same stages and number of micro-batches. Otherwise
they would exchange tokens in different orders and deadlock, because 1F1B blocks in both forward and backward.
"""

from __future__ import annotations

import contextlib
import io
import itertools
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from deepspeed.accelerator import get_accelerator
from deepspeed.pipe import PipelineModule, TiedLayerSpec
from deepspeed.runtime.pipe.schedule import (
    BackwardPass,
    ForwardPass,
    OptimizerStep,
    RecvActivation,
    RecvGrad,
    ReduceGrads,
    ReduceTiedGrads,
    SendActivation,
    SendGrad,
)
from deepspeed.utils import groups
from torch import nn

from moe_fragment.backends.base import StageTimes
from moe_fragment.backends.deepspeed.engine import ClusterEngine
from moe_fragment.backends.deepspeed.local_experts import LocalExperts
from moe_fragment.backends.deepspeed.pipeline.stage_forward import MicroBatches, StageForward
from moe_fragment.backends.deepspeed.pipeline.stages import (
    EMBEDDING,
    StageRange,
    is_tied,
    pipeline_layers,
    prune_to_stage,
    trained_weight,
)
from moe_fragment.data.batch import Batch
from moe_fragment.fabric.timestamp import Timestamp
from moe_fragment.models.loss import Criterion
from moe_fragment.models.token_rows import trained_attribute
from moe_fragment.observe.step_time import Phase
from moe_fragment.optim.muon_parameters import MatrixLayout

_STAGE_WAITS = (SendActivation, RecvActivation, SendGrad, RecvGrad, ReduceTiedGrads)
"""The instructions that block until another stage is ready."""


class _TiedEmbeddingSpec(TiedLayerSpec):
    """A tied layer specification that returns an existing embedding instead of building a new one."""

    def __init__(self, embedding: nn.Module) -> None:
        super().__init__(EMBEDDING, nn.Embedding, tied_weight_attr=[trained_attribute(embedding)])
        self._embedding = embedding

    def build(self, log: bool = False) -> nn.Module:
        return self._embedding


class PipelinedModel(PipelineModule):
    """Presents one pipeline stage of a model as a `PipelineModule`, with placeholders for other stages' layers.

    Args:
        modules: this stage's layers.
        bounds: the layer boundaries of all stages in this cluster.
        tied: whether this cluster holds both the embedding and the head, and they share their weight.
    """

    def __init__(
        self,
        model: Any,
        modules: Sequence[nn.Module],
        stage_forward: StageForward,
        bounds: Sequence[int],
        *,
        tied: bool,
    ) -> None:
        self._bounds, stage = [bound - bounds[0] for bound in bounds], stage_forward.stage
        layers: list[Any] = [nn.Identity() for _ in range(self._bounds[-1])]
        layers[stage.low - bounds[0] : stage.high - bounds[0]] = modules
        if tied:
            layers[0] = layers[-1] = _TiedEmbeddingSpec(model.get_input_embeddings())
        with contextlib.redirect_stdout(io.StringIO()):  # PipelineModule prints its layers
            super().__init__(layers, num_stages=len(bounds) - 1, dynamic_shape=True)
        self._layer_specs: list[Any] = []  # release the layers of other stages
        # Move the buffers that belong to no layer. As a submodule, the model would give each parameter a second name.
        self.__dict__["transformer"] = model.to(get_accelerator().device_name(self.local_rank))
        self.stage_forward = stage_forward

    def _partition_layers(self, method: str = "uniform") -> None:
        self.parts = self._bounds
        self._set_bounds(self._bounds[self.stage_id], self._bounds[self.stage_id + 1])

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        """Run this stage on the next micro-batch, and return its hidden states or, on the last stage, its loss."""
        return self.stage_forward(inputs)


class PipelineClusterEngine(ClusterEngine):
    """The back end of a rank that runs one stage of a pipeline inside its cluster."""

    def __init__(
        self,
        engine: Any,
        model: Any,
        local_experts: LocalExperts | None,
        matrices: Mapping[str, MatrixLayout] | None,
        outline: str,
    ) -> None:
        self.outline = outline
        super().__init__(engine, model, local_experts, matrices)
        pipelined: PipelinedModel = engine.module
        self._stage_forward = pipelined.stage_forward
        self._started = Timestamp()
        self._busy: list[tuple[Timestamp, Timestamp]] = []
        """Start and end time of each forward and backward pass in the current step."""
        self._backward_passes = 0
        if EMBEDDING in pipelined.tied_modules and not self._stage_forward.stage.is_first:
            weight = trained_weight(model.get_input_embeddings())
            self.mirrored = frozenset(name for name, tensor in model.named_parameters() if tensor is weight)
        methods = engine._INSTRUCTION_MAP
        engine._INSTRUCTION_MAP = {
            **methods,
            **{kind: _within(lambda: self.clock.waiting(local=True), methods[kind]) for kind in _STAGE_WAITS},
            ForwardPass: _within(
                lambda: self.clock.phases.phase(Phase.FORWARD), self._timed(methods[ForwardPass])
            ),
            BackwardPass: _within(self.backward_pass, self._timed(self._counted(methods[BackwardPass]))),
            ReduceGrads: _within(lambda: self.clock.phases.phase(Phase.REDUCE), methods[ReduceGrads]),
            OptimizerStep: lambda _: None,  # `step` runs it after the commit vote
        }

    def _timed(self, execute: Callable[..., None]) -> Callable[..., None]:
        def timed(engine: Any, **options: Any) -> None:
            began = Timestamp(self.device)
            execute(engine, **options)
            self._busy.append((began, Timestamp(self.device)))

        return timed

    def _counted(self, backward: Callable[..., None]) -> Callable[..., None]:
        def counted(engine: Any, **options: Any) -> None:
            self._backward_passes += 1
            self.is_in_last_backward = self._backward_passes == self.accumulation
            backward(engine, **options)
            self.is_in_last_backward = False

        return counted

    def run(
        self, batches: Sequence[Batch], expected_tokens: float, criteria: Sequence[Criterion] = ()
    ) -> tuple[float, float]:
        self.module.train()
        self._started = Timestamp(self.device)
        self._busy = []
        self._backward_passes = 0
        with self.accumulators.attached():
            sums = self._execute(self._schedule(), batches, expected_tokens, criteria)
        busy_s = sum(began.seconds_to(ended) for began, ended in self._busy)
        self.times = StageTimes(busy_s, self._started.seconds_to(self._busy[-1][1]))
        return sums

    def _schedule(self) -> Any:
        return self.deepspeed._train_schedule()

    @torch.no_grad()
    def evaluate(self, batches: Sequence[Batch], criteria: Sequence[Criterion] = ()) -> tuple[float, float]:
        self.module.eval()
        return self._execute(self.deepspeed._inference_schedule(len(batches)), batches, 1.0, criteria)

    def _execute(
        self, schedule: Any, batches: Sequence[Batch], expected_tokens: float, criteria: Sequence[Criterion]
    ) -> tuple[float, float]:
        engine = self.deepspeed
        engine.module.train(self.module.training)
        batches = [batch.to(self.device) for batch in batches]
        self._stage_forward.work = work = MicroBatches(batches, expected_tokens, self.accumulation, criteria)
        engine.set_dataiterator(iter([(batch.input_ids, batch.labels) for batch in batches]))
        engine.total_loss, engine._compute_loss = None, True
        engine._exec_schedule(schedule)
        self._stage_forward.work = None
        loss, self.router_losses = work.router_sums.read_with(work.cross_entropy)
        return work.tokens, loss

    def step(self) -> None:
        self.deepspeed._exec_optimizer_step()

    def destroy(self) -> None:
        super().destroy()
        # A later call of `deepspeed.initialize` by the user would otherwise inherit this pipeline's groups.
        groups.mpu = None


def _within(
    context: Callable[[], contextlib.AbstractContextManager[None]], execute: Callable[..., None]
) -> Callable[..., None]:
    """Return an instruction of DeepSpeed's schedule that runs `execute` inside `context()`."""

    def instruction(engine: Any, **options: Any) -> None:
        with context():
            execute(engine, **options)

    return instruction


class PrunedStage:
    """One pipeline stage, made by removing all other stages' layers from `model` in place.

    `number` is the stage's index within the cluster. The stage keeps the layers `bounds[number]:bounds[number + 1]`.
    """

    def __init__(self, model: Any, bounds: Sequence[int], number: int) -> None:
        self._model = model
        self._bounds = bounds
        layers = pipeline_layers(model)
        self.stage = StageRange(bounds[number], bounds[number + 1], len(layers))
        self._tied = is_tied(model) and bounds[-1] - bounds[0] == len(layers)
        self._modules = [piece.module for piece in layers[self.stage.low : self.stage.high]]
        self.outline = "; ".join(
            f"stage {stage} runs {layers[low].name}"
            + (f" to {layers[high - 1].name}" if high > low + 1 else "")
            for stage, (low, high) in enumerate(itertools.pairwise(bounds))
        )
        """Human-readable description of which stage runs which layers."""
        prune_to_stage(model, self.stage)

    def pipelined(self, stage_forward: StageForward) -> PipelinedModel:
        """Build this stage's `PipelineModule` for `deepspeed.initialize`. Collective over the cluster.

        Call it after the model's experts have been split across clusters.
        """
        return PipelinedModel(self._model, self._modules, stage_forward, self._bounds, tied=self._tied)
