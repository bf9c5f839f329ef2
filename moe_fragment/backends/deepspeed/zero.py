"""What a DeepSpeed ZeRO optimizer holds on this rank, as runs of canonical parameters.

Three optimizers, three layouts: ZeRO-1 and ZeRO-2 flatten each parameter group and give every rank one slice of it; the
bf16 variant of ZeRO-1 does the same with an fp32 gradient buffer; ZeRO-3 slices every parameter by itself.
`ZeroShards` says for each of them which elements of which parameter lie where in the rank's flat fp32 buffers, and
gives access to gradients (after the boundary's backward, before `engine.step`), master weights and moments. No
collective is involved, but for matrices that Muon turns (`turning.py`); the reference it is tested against is
`deepspeed.utils.safe_get_full_grad`. With optimizer offload, all these buffers are in host memory.

A stacked expert parameter counts as one canonical parameter per expert, named `<parameter>#<global expert id>`. Experts
that are spread over the cluster's ranks are in last flat buffers of their own, which DeepSpeed does not know of. A
rank of a pipeline sees its stage's parameters; of what two stages hold (a tied embedding) the first stage's counts.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

import torch

from moe_fragment.backends.deepspeed.local_experts import LocalExperts
from moe_fragment.models.fragment import Fragmented
from moe_fragment.optim.distributed_muon import MatrixShard, Turning
from moe_fragment.optim.muon_parameters import Matrices
from moe_fragment.sync.sharded_state import MOMENTS, Gather, Shard, ShardedState, expert_name
from moe_fragment.sync.sharded_state import is_expert as is_expert


class ZeroShards(ShardedState):
    """View of a DeepSpeed engine's optimizer; see the module docstring.

    Args:
        engine: from `build_engine`, ZeRO stage 1, 2 or 3.
        fragmented: tells trunk from experts.
        gather: collects one object per rank of the cluster.
        equal_copies: whether what several clusters hold stays equal to the bit by itself.

    Raises:
        ValueError: a trainable parameter is in no optimizer group (it would never be trained).
        ConfigError: an offloaded optimizer beside experts that are spread, whose buffers stay on the accelerator.
    """

    engine: Any

    def __init__(
        self,
        engine: Any,
        fragmented: Fragmented,
        gather: Gather,
        *,
        equal_copies: bool = False,
    ) -> None:
        super().__init__(engine)
        self._local = engine.local_experts
        self.zero = engine.deepspeed.optimizer
        self._fragmented = fragmented
        self._names = {id(parameter): name for name, parameter in engine.module.named_parameters()}
        self._kind = _kind_of(engine.deepspeed)
        self._offloads = bool(engine.deepspeed.zero_cpu_offload())
        assert not (self._offloads and self._local), (
            "recipes refuse spread experts beside an offloaded optimizer"
        )
        self.num_zero_flats = len(self._zero_masters())
        self.optimizer = "adamw" if engine.matrices is None else "muon"
        self._turned: set[int] = set()
        """Flat buffers of matrices that Muon moves."""
        seen: set[int] = set()
        for flat, (parameter, offset, size, position) in self._layout():
            seen.add(id(parameter))
            name = self._names[id(parameter)]
            self._note_turned(name, flat)
            shards = self.mirrors if name in engine.mirrored else self.shards
            shards += self._register(Shard(name, offset, size, flat, position), full_shape(parameter).numel())
        if self._local is not None:
            self._add_local(self._local)
        missing = [
            name
            for name, parameter in engine.module.named_parameters()
            if parameter.requires_grad and id(parameter) not in seen
        ]
        if missing:
            raise ValueError(
                f"{missing[0]} is trainable but in no optimizer group; it would never be updated"
            )
        everywhere = {name: size for sizes in gather(self.canonical_sizes) for name, size in sizes.items()}
        self.canonical_sizes = dict(sorted(everywhere.items()))
        self._turned_anywhere: set[str] = set()
        """Parameters that Muon moves, on whatever rank of the cluster."""
        self._turning = (
            None if engine.matrices is None else self._turning_of(engine.matrices, gather, equal_copies)
        )

    def _turning_of(self, matrices: Mapping[str, Matrices], gather: Gather, equal_copies: bool) -> Turning:
        self._turned_anywhere |= {name for names in gather([*matrices]) for name in names}
        by_name = {
            name: matrices[parameter]
            for name in self.canonical_sizes
            if (parameter := name.partition("#")[0]) in matrices
        }
        return Turning(
            [MatrixShard(**vars(shard)) for shard in self.shards if shard.name in by_name],
            by_name,
            self.zero.dp_process_group if self._kind == "zero3" else self.zero.real_dp_process_group[0],
            gather,
            next(self.engine.module.parameters()).dtype,
            [name for name in by_name if equal_copies and self._is_copied(name)],
        )

    def _is_copied(self, name: str) -> bool:
        """Whether another cluster has it too."""
        parameter, _, expert = name.partition("#")
        everybody = self._fragmented.placement.clusters
        return len(self._fragmented.holders(parameter, int(expert)) if expert else everybody) > 1

    def _turn(self, flats: list[torch.Tensor], turning: Turning) -> None:
        for flat in sorted(self._turned):
            self._optimizer(flat).add_momentum(self._state_key(flat), flats[flat])
        # Ranks hand each other matrices by the accelerators' collectives, also of gradients that are offloaded.
        here = [
            (flat if at in self._turned else flat[:0]).to(self.engine.device) for at, flat in enumerate(flats)
        ]
        turning.turn(here)
        for at in self._turned:
            if here[at] is not flats[at]:
                flats[at].copy_(here[at])

    def _layout(self) -> Iterator[tuple[int, tuple[Any, int, int, int]]]:
        """(flat index, (parameter, offset in parameter, elements held, position in flat buffer))."""
        zero = self.zero
        if self._kind == "zero3":
            for flat, group in enumerate(zero.fp16_groups):
                position = 0
                for parameter in group:
                    held = parameter.partition_numel()
                    offset = min(held * zero._get_param_partition_rank(parameter), parameter.ds_numel)
                    size = min(held, parameter.ds_numel - offset)
                    yield flat, (parameter, offset, size, position)
                    position += held
            return
        groups = zero.bf16_groups if self._kind == "bf16" else zero.round_robin_bit16_groups
        for flat, group in enumerate(groups):
            rank = torch.distributed.get_rank(zero.real_dp_process_group[flat])
            held = self._zero_masters()[flat].numel()
            low, high = rank * held, (rank + 1) * held
            starts = _starts(group) if self._kind == "bf16" else zero.round_robin_bit16_offsets[flat]
            for parameter, start in zip(group, starts, strict=True):
                first, last = max(low, start), min(high, start + parameter.numel())
                size = max(0, last - first)
                yield flat, (parameter, first - start if size else 0, size, first - low if size else 0)

    def _note_turned(self, name: str, flat: int) -> None:
        if name in (self.engine.matrices or {}):
            self._turned.add(flat)

    def _add_local(self, local: LocalExperts) -> None:
        placement, cluster = self._fragmented.placement, self._fragmented.cluster
        for name, layer, parameter in self._fragmented.stacked():
            if parameter.requires_grad:
                for expert in placement.experts_of(layer.index, cluster):
                    self.canonical_sizes[expert_name(name, expert)] = parameter.shape[1:].numel()
        for name, experts, size, buffer, start in local.layout():
            flat = self.num_zero_flats + buffer
            self._note_turned(name, flat)
            for slot, expert in enumerate(experts):
                self.shards.append(Shard(expert_name(name, expert), 0, size, flat, start + slot * size))

    def masters(self) -> list[torch.Tensor]:
        """Flat fp32 master weights of this rank."""
        return [*self._zero_masters(), *(self._local.masters if self._local is not None else [])]

    def _zero_masters(self) -> list[torch.Tensor]:
        held: list[torch.Tensor] = {
            "flat": lambda: self.zero.single_partition_of_fp32_groups,
            "bf16": lambda: self.zero.fp32_groups_flat_partition,
            "zero3": lambda: self.zero.fp32_partitioned_groups_flat,
        }[self._kind]()
        return held

    def gradient(self, flat: int) -> torch.Tensor:
        """One of `gradients`."""
        if self._local is not None and flat >= self.num_zero_flats:
            return self._local.gradients[flat - self.num_zero_flats]
        master = self._zero_masters()[flat]
        if self._offloads:
            if self.engine.device.type != "cpu":  # DeepSpeed does not wait for its copies to the host
                torch.accelerator.synchronize(self.engine.device)
            assert master.grad is not None
            return master.grad
        if self._kind == "bf16":
            held: torch.Tensor = self.zero.fp32_groups_gradient_flat_partition[flat]
            return held
        gradient = torch.cat(
            [part.reshape(-1).to(master.dtype) for part in self.zero.averaged_gradients[flat]]
        )
        if gradient.numel() != master.numel():
            raise RuntimeError(f"gradient buffer {flat} has {gradient.numel()} elements of {master.numel()}")
        return gradient

    def _zero_gradients(self) -> list[torch.Tensor]:
        return [self.gradient(flat) for flat in range(self.num_zero_flats)]

    def set_gradients(self, flats: list[torch.Tensor]) -> None:
        """Give the optimizers these flat gradients for their next step; with Muon collective in the cluster."""
        if self._turning is not None:
            self._turn(flats, self._turning)
        if self._local is not None:
            flats, own = flats[: self.num_zero_flats], flats[self.num_zero_flats :]
            for held, flat in zip(self._local.gradients, own, strict=True):
                if held is not flat:
                    held.copy_(flat)
        if self._kind == "bf16" or self._offloads:
            for held, flat in zip(self._zero_gradients(), flats, strict=True):
                if held is not flat:
                    held.copy_(flat)
            return
        for index, flat in enumerate(flats):
            self.zero.averaged_gradients[index] = [flat]

    def discard_step(self) -> None:
        """Forget the gradients of all micro-batches since the last step, as if they had not been run."""
        engine = self.engine.deepspeed
        self.zero.zero_grad()
        if self._local is not None:
            self._local.forget()
        if self._kind == "bf16":
            self.zero.clear_hp_grads()
        else:
            for index in range(self.num_zero_flats):
                self.zero.averaged_gradients[index] = None
        if self._kind == "flat":
            for index in range(self.num_zero_flats):
                self.zero.all_grad_tensors[index] = None
            if self._offloads:
                # Otherwise the next step would add to the host's accumulators, and inherit the overflow flag.
                self.zero.micro_step_id = -1
                self.zero.reset_cpu_buffers()
        self._clear_offloaded()
        engine.micro_steps -= engine.micro_steps % self.engine.accumulation

    def _clear_offloaded(self) -> None:
        """A parameter without a gradient in the next step would otherwise keep that of this one."""
        if self._offloads:
            for gradient in self._zero_gradients():
                gradient.zero_()

    def weight_tensors(self) -> dict[str, torch.Tensor]:
        # ZeRO-3 keeps a rank's partition in an attribute of the parameter.
        return {name: getattr(held, "ds_tensor", held) for name, held in super().weight_tensors().items()}

    @property
    def learning_rate(self) -> float:
        return float(self.zero.optimizer.param_groups[0]["lr"])

    def set_learning_rate(self, rate: float) -> None:
        """Sets the learning rate of the next step, on all groups."""
        for optimizer in (self.zero.optimizer, *([self._local.optimizer] if self._local is not None else [])):
            for group in optimizer.param_groups:
                group["lr"] = rate

    def step(self) -> None:
        """Update all weights by the gradients that are set."""
        self.before_step()
        self.engine.step()
        self._clear_offloaded()
        if self._local is not None:
            self._local.step()

    def is_turned(self, name: str) -> bool:
        """Whether a canonical parameter moves by all of its gradient at once, and not element by element."""
        return name.partition("#")[0] in self._turned_anywhere

    def moment_kinds(self, flat: int) -> tuple[str, ...]:
        """Which of `MOMENTS` the optimizer keeps of one buffer."""
        return MOMENTS[:1] if flat in self._turned else MOMENTS

    def moments(self, flat: int) -> Mapping[str, torch.Tensor]:
        """Flat moments and step count of one buffer; empty before the first step."""
        found: Mapping[str, torch.Tensor] = self._optimizer(flat).state.get(self._state_key(flat), {})
        return found

    def set_moments(self, flat: int, moments: Mapping[str, torch.Tensor]) -> None:
        """Replace the optimizer's state of one buffer."""
        self._optimizer(flat).state[self._state_key(flat)] = dict(moments)

    def _optimizer(self, flat: int) -> Any:
        return (
            self._local.optimizer
            if self._local is not None and flat >= self.num_zero_flats
            else self.zero.optimizer
        )

    def _state_key(self, flat: int) -> torch.Tensor:
        return self.masters()[flat]

    @torch.no_grad()
    def publish_masters(self) -> None:
        """Make the model's (working precision) parameters follow the master weights; collective in the cluster."""
        self.after_publish()
        if self._local is not None:
            self._local.publish()
        if self._kind != "zero3":
            self.zero.update_lp_params()
            return
        for index in range(self.num_zero_flats):
            self.zero._reassign_or_swap_out_partitioned_parameters(index)
        if self.zero.persistent_parameters:  # those that are not partitioned between steps: small ones
            self.zero.persistent_parameters[0].partition(self.zero.persistent_parameters)
            self.zero.persistent_parameters[0].all_gather(self.zero.persistent_parameters)


def _kind_of(engine: Any) -> str:
    stage = engine.zero_optimization_stage()
    if stage == 3:
        return "zero3"
    if stage not in (1, 2):
        raise ValueError(f"ZeRO stage {stage} is not supported here, use 1, 2 or 3")
    return "bf16" if hasattr(engine.optimizer, "fp32_groups_gradient_flat_partition") else "flat"


def full_shape(parameter: torch.Tensor) -> torch.Size:
    """Return a parameter's unsharded shape, even if ZeRO-3 has partitioned the parameter."""
    return getattr(parameter, "ds_shape", parameter.shape)


def _starts(group: list[torch.Tensor]) -> list[int]:
    starts, at = [], 0
    for parameter in group:
        starts.append(at)
        at += parameter.numel()
    return starts
