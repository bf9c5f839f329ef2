"""The back end that runs micro-batches and optimizer steps through a DeepSpeed engine."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

import torch

from moe_fragment.backends.base import Backend
from moe_fragment.backends.deepspeed.accumulators import Accumulators
from moe_fragment.backends.deepspeed.gradient_buffers import replace_gradient_handling
from moe_fragment.backends.deepspeed.gradient_copies import skip_gradient_norm
from moe_fragment.backends.deepspeed.local_experts import LocalExperts
from moe_fragment.backends.deepspeed.parameters import full_shape, local_partition
from moe_fragment.backends.deepspeed.zero import ZeroShards
from moe_fragment.experts.cross_cluster import YIELDS_PER_LAYER
from moe_fragment.experts.forward_backward_overlap import ForwardBackwardOverlap
from moe_fragment.models.loss import Losses
from moe_fragment.observe.step_time import Phase
from moe_fragment.optim.muon_parameters import MatrixLayout
from moe_fragment.optim.state_layout import StateLayout
from moe_fragment.schema import ConfigError
from moe_fragment.sync.sharded_state import Gather, ShardedState

if TYPE_CHECKING:
    from moe_fragment.backends.deepspeed.tensor_parallel.weights import SplitWeights


class ClusterEngine(Backend):
    """Trains this cluster's part of a model, or one pipeline stage of it, with DeepSpeed.

    Args:
        engine: the engine returned by `deepspeed.initialize`.
        local_experts: this rank's experts under expert parallelism. DeepSpeed does not manage them.
        matrices: the matrix layout that the Muon optimizer uses for each parameter, by name. None for other optimizers.
        interleave: number of chunks per micro-batch. One chunk computes while another waits for remote experts.
        overlap_forward: whether to run the next forward pass while a backward pass waits for other clusters.
    """

    mirrored: frozenset[str] = frozenset()
    """Names of the parameters on this rank that another pipeline stage owns (a tied embedding)."""
    split_weights: SplitWeights | None = None
    """The trainable parameters that tensor parallelism splits. DeepSpeed does not manage them."""
    is_in_last_backward = False
    """Whether the backward pass of the step's last micro-batch is running."""

    def __init__(
        self,
        engine: Any,
        model: Any,
        local_experts: LocalExperts | None,
        matrices: Mapping[str, MatrixLayout] | None,
        *,
        interleave: int = 1,
        overlap_forward: bool = False,
    ) -> None:
        accumulation = engine.gradient_accumulation_steps()
        super().__init__(engine, model, torch.device(engine.device), accumulation, engine.dp_world_size)
        self.gradients = replace_gradient_handling(engine)
        """The gradients of the parameters that DeepSpeed manages; None if DeepSpeed accumulates them itself."""
        self.needs_gradient_order = self.gradients is None and self.width > 1
        self.accumulators = Accumulators()
        for holder in (self.gradients, local_experts):
            if holder is not None:
                self.accumulators.add(holder.accumulators)
        skip_gradient_norm(engine)
        disable_timer_waits(engine)
        self.deepspeed = engine
        self.local_experts = local_experts
        self.interleave = interleave
        self._forward_overlap: ForwardBackwardOverlap[Losses] | None = None
        if overlap_forward:
            for layer in self.fragmented.layers:
                layer.module.dispatcher.local_last = interleave > 1
            pauses = YIELDS_PER_LAYER * interleave * len(self.fragmented.layers)
            self._forward_overlap = ForwardBackwardOverlap(
                self.device,
                lead=interleave // 2,
                pauses=pauses,
                forward_turn=lambda: self.clock.phases.phase(Phase.FORWARD),
            )
        self.matrices = matrices
        self.optimizer_name = "adamw" if matrices is None else "muon"
        self.state_layouts: Sequence[StateLayout] = ()
        """The state layout of each parameter group of a user's optimizer; empty for the built-in optimizers."""

    def sharded_state(self, gather: Gather, *, equal_copies: bool = False) -> ShardedState:
        return ZeroShards(self, gather, equal_copies=equal_copies)

    def _local_shard(self, tensor: torch.Tensor) -> torch.Tensor:
        return local_partition(tensor)

    def _full_shape(self, parameter: torch.Tensor) -> torch.Size:
        return full_shape(parameter)

    def _reshard(self) -> None:
        if self.deepspeed.zero_optimization_stage() == 3:
            self.deepspeed.optimizer.empty_partition_cache()
            self.deepspeed.optimizer.invalidate_secondary_tensor()

    def _run_passes(
        self, count: int, forward: Callable[[int], Losses], backward: Callable[..., None]
    ) -> None:
        # With local routing a forward never yields, so overlapping would only double the activation memory.
        if self._forward_overlap is not None and not self.fragmented.routes_locally:
            self._forward_overlap.run([partial(forward, index) for index in range(count)], backward)
        else:
            super()._run_passes(count, forward, backward)

    def backward(self, loss: torch.Tensor, *, last: bool) -> None:
        if hasattr(self.deepspeed.optimizer, "clear_backward_seen_flag"):
            # ZeRO expects a forward between two backward passes, which overlapped schedules do not always have.
            self.deepspeed.optimizer.clear_backward_seen_flag()
        self.is_in_last_backward = last
        with self.accumulators.attached():
            self.deepspeed.backward(loss)
        self.is_in_last_backward = False
        if not last:
            self.deepspeed.step()

    def step(self) -> None:
        """Run DeepSpeed's optimizer step with the current gradients."""
        self.deepspeed.step()

    def destroy(self) -> None:
        if self._forward_overlap is not None:
            self._forward_overlap.close()
        self.accumulators.release()
        self.deepspeed.destroy()


def disable_timer_waits(engine: Any) -> None:
    """Stop DeepSpeed's throughput timer from waiting for the device twice per micro-batch, unless it is configured."""
    if "timers" not in engine._config._param_dict:
        engine.tput_timer.config.synchronized = False


def require_zero_1_or_2(backend: object, field: str) -> ClusterEngine:
    """Check that `backend` uses DeepSpeed ZeRO stage 1 or 2, and return it.

    Otherwise raise a `ConfigError`. The message names `field`, the setting that needs one of these stages.
    """
    if not isinstance(backend, ClusterEngine) or backend.deepspeed.zero_optimization_stage() not in (1, 2):
        raise ConfigError(
            f"{field}: requires DeepSpeed ZeRO stage 1 or 2. Set zero_optimization.stage to 1 or 2 in the "
            f"DeepSpeed configuration, or remove {field}."
        )
    return backend
