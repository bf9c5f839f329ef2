"""DeepSpeed engines that run one cluster's part of a pipeline that spans clusters.

A cluster runs its layers either as a single pipeline stage that uses ZeRO, or as several pipeline stages.

Every stage follows the 1F1B schedule. It runs one warm-up forward pass per later stage, then alternates forward and
backward passes. Stages before a link between clusters run extra warm-up passes, which gives gradients time to cross the
link. See `planning.pipeline_partition`.

This cannot deadlock: sends never block, and no stage has fewer micro-batches in flight than the next stage. So when a
stage waits for a gradient, it has already sent every activation that the next stage needs to produce that gradient.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import torch
from deepspeed.runtime.pipe.schedule import BackwardPass, RecvGrad, SendActivation, TrainSchedule

from moe_fragment.backends.deepspeed.engine import ClusterEngine
from moe_fragment.backends.deepspeed.local_experts import LocalExperts
from moe_fragment.backends.deepspeed.pipeline.cross_cluster_transfer import ClusterBoundary
from moe_fragment.backends.deepspeed.pipeline.engine import PipelineClusterEngine
from moe_fragment.backends.deepspeed.pipeline.stage_forward import MicroBatches, StageForward
from moe_fragment.data.batch import Batch
from moe_fragment.models.loss import Criterion
from moe_fragment.observe.step_time import Phase
from moe_fragment.optim.muon_parameters import MatrixLayout


class CrossClusterEngine(ClusterEngine):
    """Runs this cluster's layers of a cross-cluster pipeline as a single data-parallel stage under ZeRO."""

    def __init__(
        self,
        engine: Any,
        model: Any,
        local_experts: LocalExperts | None,
        matrices: Mapping[str, MatrixLayout] | None,
        stage: StageForward,
    ) -> None:
        super().__init__(engine, model, local_experts, matrices)
        assert stage.boundary is not None
        self._stage, self._boundary = stage, stage.boundary

    def run(
        self, batches: Sequence[Batch], expected_tokens: float, criteria: Sequence[Criterion] = ()
    ) -> tuple[float, float]:
        self.deepspeed.train()
        work = self._begin(batches, expected_tokens, criteria)
        losses = deque[torch.Tensor]()
        with self._boundary.open(batches, training=True):
            for index in range(len(batches)):
                while work.num_started < min(len(batches), index + 1 + self._boundary.behind):
                    with self.clock.phases.phase(Phase.FORWARD):
                        losses.append(self.deepspeed(work.batches[work.num_started].input_ids))
                with self.backward_pass():
                    self.backward(losses.popleft(), last=index + 1 == len(batches))
        loss, self.router_losses = work.router_sums.read_with(work.cross_entropy)
        return work.tokens, loss

    @torch.no_grad()
    def evaluate(self, batches: Sequence[Batch], criteria: Sequence[Criterion] = ()) -> tuple[float, float]:
        self.deepspeed.eval()
        work = self._begin(batches, 1.0, criteria)
        with self._boundary.open(batches, training=False), self.clock.phases.phase(Phase.FORWARD):
            for batch in work.batches:
                self.deepspeed(batch.input_ids)
        return work.tokens, float(work.cross_entropy)

    def _begin(
        self, batches: Sequence[Batch], expected_tokens: float, criteria: Sequence[Criterion]
    ) -> MicroBatches:
        on_device = [batch.to(self.device) for batch in batches]
        self._stage.work = work = MicroBatches(on_device, expected_tokens, self.accumulation, criteria)
        return work


class _Schedule(TrainSchedule):
    """DeepSpeed's 1F1B schedule for one cluster's part of a pipeline.

    `behind` is the number of extra warm-up forward passes per stage. These passes keep the cluster busy until the next
    cluster returns the first gradient.
    """

    def __init__(self, micro_batches: int, stages: int, stage_id: int, behind: int) -> None:
        super().__init__(micro_batches, stages + behind, stage_id)
        self._skipped = (SendActivation, RecvGrad) if stage_id == stages - 1 else ()
        """Instructions to skip, because `ClusterBoundary` performs these transfers."""

    def steps(self) -> Iterator[list[Any]]:
        for commands in super().steps():
            yield [command for command in commands if not isinstance(command, self._skipped)]


class CrossClusterPipelineEngine(PipelineClusterEngine):
    """Runs this cluster's layers of a cross-cluster pipeline as several local pipeline stages."""

    def __init__(self, engine: Any, *arguments: Any) -> None:
        super().__init__(engine, *arguments)
        boundary: ClusterBoundary = engine.module.stage_forward.boundary
        self._boundary = boundary
        backward = engine._INSTRUCTION_MAP[BackwardPass]

        def backward_buffered_loss(engine: Any, buffer_id: int) -> None:
            """Run the backward pass for the micro-batch in pipeline buffer `buffer_id`.

            DeepSpeed's last stage always backpropagates the most recent loss. Here, that loss may belong to a later
            micro-batch, so the buffer's loss is put back first.
            """
            engine.loss = engine.pipe_buffers["outputs"][buffer_id]
            backward(engine, buffer_id=buffer_id)

        engine._INSTRUCTION_MAP[BackwardPass] = backward_buffered_loss

    def _schedule(self) -> Any:
        engine = self.deepspeed
        return _Schedule(engine.micro_batches, engine.num_stages, engine.stage_id, self._boundary.behind)

    def _execute(
        self, schedule: Any, batches: Sequence[Batch], expected_tokens: float, criteria: Sequence[Criterion]
    ) -> tuple[float, float]:
        with self._boundary.open(batches, training=self.module.training):
            return super()._execute(schedule, batches, expected_tokens, criteria)
