"""A cluster's ranks as a pipeline: DeepSpeed's engine runs the stages, the fleet decides when they step.

DeepSpeed's schedule (1F1B) does everything up to the reduced gradients; its optimizer step is taken out of it and left
to whoever has the fleet's verdict.

Where tokens travel, all clusters run the same stages and as many micro-batches, so that the same layers of all
clusters exchange tokens in the same order; another order would be a deadlock (1F1B waits forward and backward).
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
from deepspeed.runtime.pipe.schedule import BackwardPass, ForwardPass, OptimizerStep
from deepspeed.utils import groups
from torch import nn

from moe_fragment.backends.base import StageTimes
from moe_fragment.backends.deepspeed.engine import ClusterEngine
from moe_fragment.backends.deepspeed.local_experts import LocalExperts
from moe_fragment.backends.deepspeed.pipeline.stage_forward import MicroBatches, StagePass
from moe_fragment.backends.deepspeed.pipeline.stages import EMBEDDING, StageRange, cut, is_tied, pieces
from moe_fragment.data.batch import Batch
from moe_fragment.fabric.transfer import Moment
from moe_fragment.optim.muon_parameters import Matrices


class _Tied(TiedLayerSpec):
    """The embedding, which is there already."""

    def __init__(self, embedding: nn.Module) -> None:
        super().__init__(EMBEDDING, nn.Embedding)
        self._embedding = embedding

    def build(self, log: bool = False) -> nn.Module:
        return self._embedding


class PipelinedModel(PipelineModule):
    """A stage of a model, for DeepSpeed's pipeline engine.

    Its layers are the pieces of the model, with placeholders for those of other stages; its forward is the stage's own.

    Args:
        model: of which `cut` has left the stage, fragmented.
        own: modules of the stage's pieces.
        stage_pass: its forward.
        bounds: of all stages of this cluster.
        tied: whether it has head and embedding, and these are one parameter.
    """

    def __init__(
        self,
        model: Any,
        own: Sequence[nn.Module],
        stage_pass: StagePass,
        bounds: Sequence[int],
        *,
        tied: bool,
    ) -> None:
        self._bounds, stage = [bound - bounds[0] for bound in bounds], stage_pass.stage
        layers: list[Any] = [nn.Identity() for _ in range(self._bounds[-1])]
        layers[stage.low - bounds[0] : stage.high - bounds[0]] = own
        if tied:
            layers[0] = layers[-1] = _Tied(model.base_model.embed_tokens)
        with contextlib.redirect_stdout(io.StringIO()):  # it prints its layers
            super().__init__(layers, num_stages=len(bounds) - 1, dynamic_shape=True)
        self._layer_specs: list[Any] = []  # or they would keep what other stages have
        # Not as a submodule, which would give every parameter a second name. It has buffers that no piece has.
        self.__dict__["transformer"] = model.to(get_accelerator().device_name(self.local_rank))
        self.stage_pass = stage_pass

    def _partition_layers(self, method: str = "uniform") -> None:
        self.parts = self._bounds
        self._set_bounds(self._bounds[self.stage_id], self._bounds[self.stage_id + 1])

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        """See `StagePass`."""
        return self.stage_pass(inputs)


class PipelineClusterEngine(ClusterEngine):
    """The engine of a rank of a pipeline; see `ClusterEngine`."""

    def __init__(
        self,
        engine: Any,
        model: Any,
        local_experts: LocalExperts | None,
        matrices: Mapping[str, Matrices] | None,
        outline: str,
    ) -> None:
        self.outline = outline
        super().__init__(engine, model, local_experts, matrices)
        pipelined: PipelinedModel = engine.module
        self._stage_pass = pipelined.stage_pass
        self._started = Moment()
        self._busy: list[tuple[Moment, Moment]] = []
        """Beginning and end of each forward and backward of the step."""
        if EMBEDDING in pipelined.tied_modules and not self._stage_pass.stage.is_first:
            weight = model.get_input_embeddings().weight
            self.mirrored = frozenset(name for name, held in model.named_parameters() if held is weight)
        methods = engine._INSTRUCTION_MAP
        engine._INSTRUCTION_MAP = {
            **methods,
            ForwardPass: self._timed(methods[ForwardPass]),
            BackwardPass: self._timed(methods[BackwardPass]),
            OptimizerStep: lambda _: None,  # it is `step` that takes it
        }

    def _timed(self, execute: Callable[..., None]) -> Callable[..., None]:
        def timed(engine: Any, **options: Any) -> None:
            began = Moment(self.device)
            execute(engine, **options)
            self._busy.append((began, Moment(self.device)))

        return timed

    def run(self, batches: Sequence[Batch], expected_tokens: float) -> tuple[float, float]:
        self.module.train()
        self._started, self._busy = Moment(self.device), []
        sums = self._execute(self._schedule(), batches, expected_tokens)
        busy_s = sum(began.seconds_to(ended) for began, ended in self._busy)
        self.times = StageTimes(busy_s, self._started.seconds_to(self._busy[-1][1]))
        return sums

    def _schedule(self) -> Any:
        return self.deepspeed._train_schedule()

    @torch.no_grad()
    def evaluate(self, batches: Sequence[Batch]) -> tuple[float, float]:
        self.module.eval()
        return self._execute(self.deepspeed._inference_schedule(len(batches)), batches, 1.0)

    def _execute(
        self, schedule: Any, batches: Sequence[Batch], expected_tokens: float
    ) -> tuple[float, float]:
        engine = self.deepspeed
        engine.module.train(self.module.training)
        batches = [batch.to(self.device) for batch in batches]
        self._stage_pass.work = work = MicroBatches(batches, expected_tokens, self.accumulation)
        engine.set_dataiterator(iter([(batch.input_ids, batch.labels) for batch in batches]))
        engine.total_loss, engine._compute_loss = None, True
        engine._exec_schedule(schedule)
        self._stage_pass.work = None
        return work.tokens, float(work.cross_entropy)

    def step(self) -> None:
        self.deepspeed._exec_optimizer_step()

    def destroy(self) -> None:
        super().destroy()
        groups.mpu = None  # DeepSpeed would take the next engine of this process for a part of this pipeline


class StagePart:
    """A model cut down to one stage, not wrapped yet.

    Args:
        model: whole; it is cut in place.
        bounds: of all stages of this cluster; in a chain they are not all there are.
        number: of the stage.
    """

    def __init__(self, model: Any, bounds: Sequence[int], number: int) -> None:
        self._model = model
        self._bounds = bounds
        row = pieces(model)
        self.stage = StageRange(bounds[number], bounds[number + 1], len(row))
        self._tied = is_tied(model) and bounds[-1] - bounds[0] == len(row)
        self._own = [piece.module for piece in row[self.stage.low : self.stage.high]]
        self.outline = "; ".join(
            f"stage {stage} runs {row[low].name}" + (f" to {row[high - 1].name}" if high > low + 1 else "")
            for stage, (low, high) in enumerate(itertools.pairwise(bounds))
        )
        """Who runs what, for people."""
        cut(model, self.stage)

    def pipelined(self, stage_pass: StagePass) -> PipelinedModel:
        """What `deepspeed.initialize` takes, after the model was fragmented; collective over the cluster."""
        return PipelinedModel(self._model, self._own, stage_pass, self._bounds, tied=self._tied)
