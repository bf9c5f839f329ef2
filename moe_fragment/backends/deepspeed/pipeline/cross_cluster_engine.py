"""A cluster's part of a chain, under ZeRO or as a pipeline of its own.

All stages of all clusters run 1F1B: as many forwards as stages follow, then a forward and a backward in turn. A link
counts as some stages more (`planning.chain`), so that the gradient of a micro-batch is back when its backward is due.

How it does not deadlock: nobody waits to send, and no stage has fewer micro-batches between forward and backward than
the one after it. So when a stage waits for a gradient, all forwards that the next one needs to make it have left.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import torch
from deepspeed.runtime.pipe.schedule import BackwardPass, RecvGrad, SendActivation, TrainSchedule

from moe_fragment.backends.deepspeed.engine import ClusterEngine
from moe_fragment.backends.deepspeed.local_experts import LocalExperts
from moe_fragment.backends.deepspeed.pipeline.cross_cluster_transfer import Ends
from moe_fragment.backends.deepspeed.pipeline.engine import PipelineClusterEngine
from moe_fragment.backends.deepspeed.pipeline.stage_forward import MicroBatches, StagePass
from moe_fragment.data.batch import Batch
from moe_fragment.optim.muon_parameters import Matrices


class ChainedEngine(ClusterEngine):
    """Under ZeRO; see `ClusterEngine`.

    Args:
        stage: is the forward of the model.
    """

    def __init__(
        self,
        engine: Any,
        model: Any,
        local_experts: LocalExperts | None,
        matrices: Mapping[str, Matrices] | None,
        stage: StagePass,
    ) -> None:
        super().__init__(engine, model, local_experts, matrices)
        assert stage.ends is not None
        self._stage, self._ends = stage, stage.ends

    def run(self, batches: Sequence[Batch], expected_tokens: float) -> tuple[float, float]:
        self.deepspeed.train()
        work, losses = self._begin(batches, expected_tokens), deque[torch.Tensor]()
        with self._ends.open(batches, training=True):
            for index in range(len(batches)):
                while work.begun < min(len(batches), index + 1 + self._ends.behind):
                    losses.append(self.deepspeed(work.batches[work.begun].input_ids))
                self.backward(losses.popleft(), last=index + 1 == len(batches))
        return work.tokens, float(work.cross_entropy)

    @torch.no_grad()
    def evaluate(self, batches: Sequence[Batch]) -> tuple[float, float]:
        self.deepspeed.eval()
        work = self._begin(batches, 1.0)
        with self._ends.open(batches, training=False):
            for batch in work.batches:
                self.deepspeed(batch.input_ids)
        return work.tokens, float(work.cross_entropy)

    def _begin(self, batches: Sequence[Batch], expected_tokens: float) -> MicroBatches:
        there = [batch.to(self.device) for batch in batches]
        self._stage.work = work = MicroBatches(there, expected_tokens, self.accumulation)
        return work


class _Schedule(TrainSchedule):
    """DeepSpeed's for a pipeline that goes on `behind` stages further than the cluster's own `stages`."""

    def __init__(self, micro_batches: int, stages: int, stage_id: int, behind: int) -> None:
        super().__init__(micro_batches, stages + behind, stage_id)
        self._elsewhere = (SendActivation, RecvGrad) if stage_id == stages - 1 else ()
        """What the ends of the cluster see to."""

    def steps(self) -> Iterator[list[Any]]:
        for commands in super().steps():
            yield [command for command in commands if not isinstance(command, self._elsewhere)]


class ChainedPipelineEngine(PipelineClusterEngine):
    """As a pipeline; see `PipelineClusterEngine`."""

    def __init__(self, engine: Any, *others: Any) -> None:
        super().__init__(engine, *others)
        ends: Ends = engine.module.stage_pass.ends
        self._ends = ends
        backward = engine._INSTRUCTION_MAP[BackwardPass]

        def of_its_own_loss(engine: Any, buffer_id: int) -> None:
            """DeepSpeed takes that of the newest forward for a last stage."""
            engine.loss = engine.pipe_buffers["outputs"][buffer_id]
            backward(engine, buffer_id=buffer_id)

        engine._INSTRUCTION_MAP[BackwardPass] = of_its_own_loss

    def _schedule(self) -> Any:
        engine = self.deepspeed
        return _Schedule(engine.micro_batches, engine.num_stages, engine.stage_id, self._ends.behind)

    def _execute(
        self, schedule: Any, batches: Sequence[Batch], expected_tokens: float
    ) -> tuple[float, float]:
        with self._ends.open(batches, training=self.module.training):
            return super()._execute(schedule, batches, expected_tokens)
