"""The interface between the fleet's training step and the framework that trains the model inside one cluster."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass
from typing import Any

import torch
from torch.distributed.tensor import DTensor

from moe_fragment.backends.reference import ReferenceModel
from moe_fragment.data.batch import Batch
from moe_fragment.fabric import FleetError, WaitClock
from moe_fragment.models.fragmented import Fragmented
from moe_fragment.models.loss import Criterion, Losses, micro_batch_losses
from moe_fragment.models.loss.terms import RouterLossSums
from moe_fragment.observe.step_time import Phase
from moe_fragment.schema import ConfigError
from moe_fragment.sync.sharded_state import Gather, ShardedState, expert_name
from moe_fragment.sync.sharded_state import Shared as Shared


class BrokenChainError(FleetError):
    """Raised on all remaining clusters when a cluster of a cross-cluster pipeline is lost."""


@dataclass
class StageTimes:
    """Timings of one pipeline rank in one step, in seconds.

    `busy_s` is the time spent in forward and backward passes. `until_s` is the elapsed time from the start of the step
    until this rank finishes its last backward pass.
    """

    busy_s: float = 0.0
    """Time spent in forward and backward passes, including their waits for other clusters."""
    until_s: float = 0.0
    """Time from the start of the step's first micro-batch, on any stage, to the end of this rank's last backward."""


class Backend(ABC):
    """Runs forward and backward passes on one rank, and reduces gradients inside the cluster.

    Attributes:
        wrapped: the module to call for a forward pass, such as a DeepSpeed engine or a DDP wrapper.
        module: the transformers model inside `wrapped`. It excludes experts that only other clusters hold. With
            pipeline parallelism, it is only this rank's stage.
        accumulation: number of micro-batches per optimizer step.
        width: number of ranks over which gradients are averaged, including tensor-parallel ranks.
        clock: times the passes. `StepExecutor` replaces it with the fabric's.
        after_backward: called in the training thread after each micro-batch's backward pass.
    """

    interleave = 1
    """Number of interleaved chunks into which `run` splits each micro-batch."""
    needs_gradient_order = False
    """Whether all ranks must produce the gradients of a layer in the same order, because they are reduced in it."""
    outline: str | None = None
    """Human-readable description of which pipeline stage runs which layers; None without a pipeline."""
    times: StageTimes | None = None
    """Pipeline timings of the last `run`; None without a pipeline."""
    router_losses: tuple[float, float] = (0.0, 0.0)
    """This rank's sum of each of the `ROUTER_TERMS` in the last `run`."""
    shared: Shared | None = None
    """The trunk parameters that several clusters of a cross-cluster pipeline hold; None without such a pipeline."""
    max_grad_norm: float | None = None
    """Gradient clipping threshold taken over from the user's DeepSpeed engine. The caller must apply it."""
    lr_scheduler: Any = None
    """Learning rate scheduler taken over from the user's DeepSpeed engine. The caller must step it."""
    reference: ReferenceModel
    """The model as it was before training. `FleetManager.prepare` records it."""

    def __init__(
        self, wrapped: Any, module: Any, device: torch.device, accumulation: int, width: int
    ) -> None:
        self.wrapped, self.module, self.device = wrapped, module, device
        self.accumulation, self.width = accumulation, width
        self.fragmented: Fragmented = module.fragmented
        self.clock = WaitClock()
        self.after_backward: Callable[[], None] = lambda: None

    @contextmanager
    def backward_pass(self) -> Iterator[None]:
        """Return the context in which to run the backward pass of one micro-batch."""
        with self.clock.phases.phase(Phase.BACKWARD):
            yield
        self.after_backward()

    @abstractmethod
    def backward(self, loss: torch.Tensor, *, last: bool) -> None:
        """Run the backward pass of one micro-batch, and accumulate its gradients.

        `loss` is divided by the number of micro-batches per step. Set `last` for the step's final micro-batch, which
        also averages the gradients over the data-parallel ranks.
        """

    @abstractmethod
    def sharded_state(self, gather: Gather, *, equal_copies: bool = False) -> ShardedState:
        """Return an object that gives access to this rank's shards of the weights and optimizer state.

        Call this once, on all ranks of the cluster.

        Args:
            gather: all-gathers a Python object over the cluster.
            equal_copies: whether optimizer steps must be bit-identical on all clusters. Set it if the clusters sync
                only gradients, because their weights would otherwise drift apart.
        """

    def run(
        self, batches: Sequence[Batch], expected_tokens: float, criteria: Sequence[Criterion] = ()
    ) -> tuple[float, float]:
        """Run forward and backward on a step's micro-batches.

        The gradients are divided by `expected_tokens`, an estimate of the fleet's tokens per step. The optimizer step
        corrects this scale once the exact count is known. `criteria` holds a loss for each micro-batch, to use in place
        of cross-entropy.

        Collective over the cluster. Returns this rank's number of target tokens and their summed cross-entropy (nats).
        """
        tokens, cross_entropy = 0, torch.zeros((), dtype=torch.float64, device=self.device)
        # Undo the division by `accumulation`. The average over ranks is undone only after the reduction: a factor that
        # differs between clusters would scale the gradients that dispatched tokens bring to remote experts.
        factor = self.accumulation / expected_tokens
        router_sums = RouterLossSums()
        self.wrapped.train()

        def forward(index: int) -> Losses:
            with self.fragmented.micro_batch(index, counted=not batches[index].filler):
                return micro_batch_losses(
                    self.wrapped,
                    batches[index].to(self.device),
                    interleave=self.interleave,
                    criterion=criteria[index] if criteria else None,
                )

        def backward(index: int, losses: Losses) -> None:
            nonlocal tokens
            with self.backward_pass():
                self.backward(losses.total * factor, last=index + 1 == len(batches))
            tokens += losses.tokens
            cross_entropy.add_(losses.cross_entropy.double())
            for router_loss in losses.router_losses:
                router_sums.add(router_loss)

        self._run_passes(len(batches), forward, backward)
        loss, self.router_losses = router_sums.read_with(cross_entropy)
        return tokens, loss

    def _run_passes(
        self, count: int, forward: Callable[[int], Losses], backward: Callable[..., None]
    ) -> None:
        for index in range(count):
            with self.clock.phases.phase(Phase.FORWARD):
                losses = forward(index)
            backward(index, losses)
            del losses  # before the next forward pass allocates

    @torch.no_grad()
    def evaluate(self, batches: Sequence[Batch], criteria: Sequence[Criterion] = ()) -> tuple[float, float]:
        """Return the number of target tokens in `batches` and their summed cross-entropy (nats), in eval mode."""
        tokens = 0
        cross_entropy = torch.zeros((), dtype=torch.float64, device=self.device)
        self.wrapped.eval()
        for index, batch in enumerate(batches):
            with self.clock.phases.phase(Phase.FORWARD), self.fragmented.micro_batch(index, counted=False):
                losses = micro_batch_losses(
                    self.wrapped,
                    batch.to(self.device),
                    auxiliary=False,
                    criterion=criteria[index] if criteria else None,
                )
            tokens += losses.tokens
            cross_entropy += losses.cross_entropy
        return tokens, float(cross_entropy)

    def log_probs(self, batches: Sequence[Batch]) -> list[torch.Tensor]:
        """Return the log-probabilities of each batch's labels, in eval mode and without gradients.

        The result is empty on all stages of a pipeline but the last.
        """
        results = []

        def record(log_probs_BS: torch.Tensor) -> torch.Tensor:
            results.append(log_probs_BS)
            return log_probs_BS.sum()

        self.evaluate(batches, [Criterion(record)] * len(batches))
        return results

    def record_reference(self, *, copies_weights: bool, continues_adapter: bool = False) -> None:
        """Make the current model the `reference`. Only new adapters can be undone without `copies_weights`."""
        self.reference = ReferenceModel(
            self.module,
            copies_weights=copies_weights,
            continues_adapter=continues_adapter,
            reshard=self._reshard,
            local_shard=self._local_shard,
        )

    def has_trained_adapter(self) -> bool:
        """Return whether this rank's part of a trainable LoRA adapter already changes the model's outputs."""
        return any(
            self._local_shard(parameter).any()
            for name, parameter in self.module.named_parameters()
            if parameter.requires_grad and "lora_B" in name
        )

    def _local_shard(self, tensor: torch.Tensor) -> torch.Tensor:
        """Return the part of a parameter or buffer that this rank stores."""
        return tensor.to_local() if isinstance(tensor, DTensor) else tensor

    def _reshard(self) -> None:  # noqa: B027
        """Free the weights that were gathered from their shards, so that the next pass gathers them again."""

    @property
    def reports_loss(self) -> bool:
        """Whether this rank's losses count in the cluster's sums. A tensor-parallel group reports them only once."""
        group = self.fragmented.tensor_parallel
        return group is None or group.rank == 0

    def direct_calls(self) -> AbstractContextManager[None]:
        """Return the context in which a script calls the model itself. Collective over the cluster.

        Raises:
            ConfigError: this rank holds only a pipeline stage.
        """
        if self.outline is not None or self.shared is not None:
            raise ConfigError(
                "a script cannot call a pipeline stage itself; use step.forward_backward(loss_fn) and LossEvaluator"
            )
        return nullcontext()

    def parameter_shapes(self) -> dict[str, list[int]]:
        """Return the unsharded shape of every parameter of `module`, frozen or not, by its name in checkpoints."""
        fragmented = self.fragmented
        shapes = {
            name: list(self._full_shape(parameter))
            for name, parameter in (*self.module.named_parameters(), *fragmented.unsplit.items())
            if fragmented.expert_ids(name) is None
        }
        for name, layer, parameter in fragmented.stacked():
            for expert in fragmented.placement.experts_of(layer.index, fragmented.cluster):
                shapes[expert_name(name, expert)] = list(self._full_shape(parameter)[1:])
        return shapes

    def _full_shape(self, parameter: torch.Tensor) -> torch.Size:
        return parameter.shape

    @abstractmethod
    def destroy(self) -> None:
        """Release the back end's hooks, threads and buffers."""
