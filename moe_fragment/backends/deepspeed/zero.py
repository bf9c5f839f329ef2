"""`ShardedState` for DeepSpeed's ZeRO optimizers.

ZeRO-1 and ZeRO-2 flatten each parameter group and give every rank one slice. ZeRO-3 partitions each parameter
separately. With optimizer offload, all buffers are in host memory. The gradients are in the engine's `GradientBuffers`
if it has any, and otherwise in DeepSpeed's own buffers. Reading them needs no collective.

Expert-parallel experts and tensor-parallel weights live in extra buffers after DeepSpeed's. A pipeline rank sees only
the parameters of its stage, and the first stage owns a tied embedding.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import torch

from moe_fragment.backends.deepspeed.flat_layout import (
    Piece,
    master_shards,
    parameter_pieces,
    parameter_starts,
)
from moe_fragment.backends.deepspeed.gradient_copies import join_gradients
from moe_fragment.backends.deepspeed.local_experts import LocalExperts
from moe_fragment.backends.deepspeed.parameters import full_shape
from moe_fragment.optim.adamw import AdamW
from moe_fragment.optim.distributed_muon import DistributedMuon, MatrixShard
from moe_fragment.optim.muon_parameters import MatrixLayout
from moe_fragment.optim.state_layout import ADAM_LAYOUT, MUON_LAYOUT, StateLayout
from moe_fragment.sync.sharded_state import Gather, Shard, ShardedState, expert_name, is_expert


class ZeroShards(ShardedState):
    """A view of the flat buffers that a `ClusterEngine` keeps on this rank under ZeRO stage 1, 2 or 3."""

    engine: Any

    def __init__(self, engine: Any, gather: Gather, *, equal_copies: bool = False) -> None:
        super().__init__(engine)
        local, split = engine.local_experts, engine.split_weights
        self._extras = [extra for extra in (local, split) if extra is not None]
        """The holders of the parameters that ZeRO does not manage, each with its own buffers and optimizer."""
        self._extra_gradients: list[torch.Tensor] = [
            held for extra in self._extras for held in extra.gradients
        ]
        self.zero = engine.deepspeed.optimizer
        self._fragmented = engine.fragmented
        self._names = {id(parameter): name for name, parameter in engine.module.named_parameters()}
        self._is_zero3 = _stage_of(engine.deepspeed) == 3
        self._offloads = bool(engine.deepspeed.zero_cpu_offload())
        assert not (self._offloads and local), "offload excludes expert parallelism"
        self._num_groups = len(self._zero_masters())
        """The number of buffers, from index 0, that belong to DeepSpeed."""
        self.num_zero_flats = self._num_groups if engine.gradients is None else 0
        self.optimizer = engine.optimizer_name
        self._muon_flats: set[int] = set()
        """Indices of the buffers whose parameters Muon updates."""
        seen: set[int] = set()
        for flat, (parameter, offset, size, position) in self._layout():
            seen.add(id(parameter))
            name = self._names[id(parameter)]
            self._mark_muon(name, flat)
            shards = self.mirrors if name in engine.mirrored else self.shards
            shards += self._register(Shard(name, offset, size, flat, position), full_shape(parameter).numel())
        if local is not None:
            self._add_local(local)
        if split is not None:
            for shard in split.layout(len(self.masters()) - len(split.masters)):
                self._mark_muon(shard.name, shard.flat)
                self.shards += self._register(shard, self._fragmented.unsplit[shard.name].numel())
        missing = [
            name
            for name, parameter in engine.module.named_parameters()
            if parameter.requires_grad and id(parameter) not in seen
        ]
        if missing:
            raise ValueError(
                f"parameter {missing[0]} is trainable but in no optimizer group. Add it to the optimizer, or set "
                "requires_grad=False."
            )
        all_sizes = {name: size for sizes in gather(self.canonical_sizes) for name, size in sizes.items()}
        self.canonical_sizes = dict(sorted(all_sizes.items()))
        self._muon_names: set[str] = set()
        """Names of the parameters that Muon updates on any rank of the cluster."""
        self._muon = (
            None if engine.matrices is None else self._build_muon(engine.matrices, gather, equal_copies)
        )
        self._allow_fused_adamw(equal_copies)

    def _allow_fused_adamw(self, equal_copies: bool) -> None:
        """Enable fused AdamW for the buffers that need not stay bit-identical to a copy on another rank.

        Other clusters hold such copies if `equal_copies` is set. Two pipeline stages may also share a tied embedding.
        """
        is_pipeline = self.engine.outline is not None
        exact = {
            shard.flat
            for shard in (*self.shards, *self.mirrors)
            if (equal_copies and self._is_replicated(shard.name))
            or (is_pipeline and not is_expert(shard.name))
        }
        for flat, master in enumerate(self.masters()):
            if flat not in exact and isinstance(optimizer := self._optimizer(flat), AdamW):
                optimizer.allow_fused(master)

    def _build_muon(
        self, matrices: Mapping[str, MatrixLayout], gather: Gather, equal_copies: bool
    ) -> DistributedMuon:
        self._muon_names |= {name for names in gather([*matrices]) for name in names}
        by_name = {
            name: matrices[parameter]
            for name in self.canonical_sizes
            if (parameter := name.partition("#")[0]) in matrices
        }
        return DistributedMuon(
            [MatrixShard(**vars(shard)) for shard in self.shards if shard.name in by_name],
            by_name,
            self.zero.dp_process_group if self._is_zero3 else self.zero.real_dp_process_group[0],
            gather,
            self.engine.device,
            torch.bfloat16 if self.engine.deepspeed.bfloat16_enabled() else torch.float32,
            [name for name in by_name if equal_copies and self._is_replicated(name)],
        )

    def _is_replicated(self, name: str) -> bool:
        """Return whether more than one cluster holds the named parameter."""
        parameter, _, expert = name.partition("#")
        clusters = self._fragmented.placement.clusters
        return len(self._fragmented.holders(parameter, int(expert)) if expert else clusters) > 1

    def _orthogonalize(self, flats: list[torch.Tensor], muon: DistributedMuon) -> None:
        for flat in sorted(self._muon_flats):
            self._optimizer(flat).add_momentum(self.masters()[flat], flats[flat])
        # The all-to-all runs on the accelerator, even if the gradients are offloaded.
        on_device = [
            (flat if index in self._muon_flats else flat[:0]).to(self.engine.device)
            for index, flat in enumerate(flats)
        ]
        muon.orthogonalize(on_device)
        for index in self._muon_flats:
            if on_device[index] is not flats[index]:
                flats[index].copy_(on_device[index])

    def _layout(self) -> Iterator[tuple[int, tuple[Any, int, int, int]]]:
        """Yield the location of each parameter slice that this rank holds in ZeRO's flat buffers.

        Each item is (buffer index, (parameter, offset in the parameter, element count, position in the buffer)).
        """
        zero = self.zero
        if self._is_zero3:
            for flat, group in enumerate(zero.fp16_groups):
                position = 0
                for parameter in group:
                    held = parameter.partition_numel()
                    offset = min(held * zero._get_param_partition_rank(parameter), parameter.ds_numel)
                    size = min(held, parameter.ds_numel - offset)
                    yield flat, (parameter, offset, size, position)
                    position += held
            return
        rank = zero.real_dp_process_group[0].rank()
        pieces = parameter_pieces(zero)
        for parameter, flat, _ in parameter_starts(zero):
            owned = (piece for piece in pieces[parameter] if piece.owner == rank)
            piece = next(owned, Piece(flat, rank, position=0, size=0, offset=0))
            yield flat, (parameter, piece.offset, piece.size, piece.position)

    def _mark_muon(self, name: str, flat: int) -> None:
        if name in (self.engine.matrices or {}):
            self._muon_flats.add(flat)

    def _add_local(self, local: LocalExperts) -> None:
        placement, cluster = self._fragmented.placement, self._fragmented.cluster
        for name, layer, parameter in self._fragmented.stacked():
            if parameter.requires_grad:
                for expert in placement.experts_of(layer.index, cluster):
                    self.canonical_sizes[expert_name(name, expert)] = parameter.shape[1:].numel()
        for name, experts, size, buffer, start in local.layout():
            flat = self._num_groups + buffer
            self._mark_muon(name, flat)
            for slot, expert in enumerate(experts):
                self.shards.append(Shard(expert_name(name, expert), 0, size, flat, start + slot * size))

    def masters(self) -> list[torch.Tensor]:
        return [*self._zero_masters(), *(master for extra in self._extras for master in extra.masters)]

    def _zero_masters(self) -> list[torch.Tensor]:
        return self.zero.fp32_partitioned_groups_flat if self._is_zero3 else master_shards(self.zero)

    def gradient(self, flat: int) -> torch.Tensor:
        if flat >= self._num_groups:
            return self._extra_gradients[flat - self._num_groups]
        if self.engine.gradients is not None:
            shard: torch.Tensor = self.engine.gradients.shards[flat]
            return shard
        master = self._zero_masters()[flat]
        if self._offloads:
            if self.engine.device.type != "cpu":  # DeepSpeed does not wait for its copies to the host
                torch.accelerator.synchronize(self.engine.device)
            assert master.grad is not None
            return master.grad
        gradient = join_gradients(self.zero.averaged_gradients[flat], master.dtype)
        if gradient.numel() != master.numel():
            raise RuntimeError(
                f"ZeRO's gradients and master weights differ in size: buffer number {flat} has "
                f"{gradient.numel()} gradient elements, but {master.numel()} weights"
            )
        return gradient

    def _zero_gradients(self) -> list[torch.Tensor]:
        return [self.gradient(flat) for flat in range(self._num_groups)]

    def set_gradients(self, flats: list[torch.Tensor]) -> None:
        if self._muon is not None:
            self._orthogonalize(flats, self._muon)
        flats, extra_flats = flats[: self._num_groups], flats[self._num_groups :]
        for held, flat in zip(self._extra_gradients, extra_flats, strict=True):
            if held is not flat:
                held.copy_(flat)
        if self.engine.gradients is not None or self._offloads:
            for held, flat in zip(self._zero_gradients(), flats, strict=True):
                if held is not flat:
                    held.copy_(flat)
            return
        for index, flat in enumerate(flats):
            self.zero.averaged_gradients[index] = [flat]
            if not self._is_zero3:  # ZeRO would keep the replaced gradients until its step
                self.zero.all_grad_tensors[index] = None

    def discard_step(self) -> None:
        engine = self.engine.deepspeed
        self.engine.accumulators.detach()
        self.zero.zero_grad()
        for extra in self._extras:
            extra.zero_grad()
        if self.engine.gradients is None:
            self._discard_zero_gradients()
        engine.micro_steps -= engine.micro_steps % self.engine.accumulation

    def _discard_zero_gradients(self) -> None:
        for index in range(self._num_groups):
            self.zero.averaged_gradients[index] = None
            if not self._is_zero3:
                self.zero.all_grad_tensors[index] = None
        if self._offloads and not self._is_zero3:
            # Otherwise the next step would add to the host's accumulators, and inherit the overflow flag.
            self.zero.micro_step_id = -1
            self.zero._offload_accumulated_param_ids.clear()
            self.zero._offload_partition_only_param_ids.clear()
            self.zero._offload_unpublished_param_ids.clear()
            self.zero.reset_cpu_buffers()
        self._clear_gradients()

    def _clear_gradients(self) -> None:
        """Zero the buffers that ZeRO reuses, or a parameter that is unused in the next step would keep its gradient."""
        if self._offloads:
            for gradient in self._zero_gradients():
                gradient.zero_()
        elif self._is_zero3:
            self.zero.grad_partitions_flat_buffer.zero_()

    def weight_tensors(self) -> dict[str, torch.Tensor]:
        tensors = super().weight_tensors()
        if self.engine.local_experts is not None:  # These experts are hidden from DeepSpeed.
            tensors.update((name, stack) for name, _, stack in self._fragmented.stacked())
        if self.engine.split_weights is not None:
            tensors.update(self.engine.split_weights.parameters)
        # ZeRO-3 keeps a rank's partition in an attribute of the parameter.
        return {name: getattr(held, "ds_tensor", held) for name, held in tensors.items()}

    @property
    def learning_rate(self) -> float:
        return float(self.zero.optimizer.param_groups[0]["lr"])

    @property
    def largest_learning_rate(self) -> float:
        return max(float(group["lr"]) for group in self.zero.optimizer.param_groups)

    def set_learning_rate(self, rate: float) -> None:
        for optimizer in (self.zero.optimizer, *(extra.optimizer for extra in self._extras)):
            for group in optimizer.param_groups:
                group["lr"] = rate

    def step(self) -> None:
        self.before_step()
        self.engine.step()
        self._clear_gradients()
        for extra in self._extras:
            for master, gradient in zip(extra.masters, extra.gradients, strict=True):
                master.grad = gradient
            extra.optimizer.step()
            for master in extra.masters:
                master.grad = None
            extra.zero_grad()
            extra.publish()

    def is_orthogonalized(self, name: str) -> bool:
        return name.partition("#")[0] in self._muon_names

    def _state_layout(self, flat: int) -> StateLayout:
        layouts: Sequence[StateLayout] = self.engine.state_layouts
        if layouts:
            group: int = self.zero.sub_group_to_group_id[flat] if self._is_zero3 else flat
            return layouts[group]
        return MUON_LAYOUT if flat in self._muon_flats else ADAM_LAYOUT

    def moment_kinds(self, flat: int) -> tuple[str, ...]:
        return tuple(self._state_layout(flat).keys)

    def moments(self, flat: int) -> Mapping[str, torch.Tensor]:
        return self._state_layout(flat).to_moments(self._optimizer(flat).state.get(self.masters()[flat], {}))

    def set_moments(self, flat: int, moments: Mapping[str, torch.Tensor]) -> None:
        master = self.masters()[flat]
        self._optimizer(flat).state[master] = self._state_layout(flat).to_state(moments, master)

    def _optimizer(self, flat: int) -> Any:
        if flat < self._num_groups:
            return self.zero.optimizer
        return [extra.optimizer for extra in self._extras for _ in extra.masters][flat - self._num_groups]

    @torch.no_grad()
    def publish_masters(self) -> None:
        self.after_publish()
        for extra in self._extras:
            extra.publish()
        if not self._is_zero3:
            self.zero.update_lp_params()
            return
        for index in range(self._num_groups):
            self.zero._reassign_or_swap_out_partitioned_parameters(index)
        if self.zero.persistent_parameters:  # small parameters stay gathered between steps
            self.zero.persistent_parameters[0].partition(self.zero.persistent_parameters)
        self.zero.invalidate_secondary_tensor()  # with `zero_hpz_partition_size`, a copy of the old weights
        if self.zero.persistent_parameters:
            self.zero.persistent_parameters[0].all_gather(self.zero.persistent_parameters)


def _stage_of(engine: Any) -> int:
    stage: int = engine.zero_optimization_stage()
    if stage not in (1, 2, 3):
        raise ValueError(
            f"ZeRO stage {stage} has no sharded state, which this back end requires. Use stage 1, 2 or 3."
        )
    return stage
