"""Data order and buffers for trainers that generate their training data, such as TRL's `GRPOTrainer`.

Such a trainer works in rounds. It generates completions for a batch of prompts, buffers them, and trains on slices of
the buffer for several micro-batches. Its sampler repeats the prompts for each of those micro-batches, so dividing the
sampler's output would give all clusters the same prompts.

Here, each cluster gets its own prompts in every round, and generates all completions of a prompt itself. The round
depends only on the step, so that retries, resumes and rejoining clusters agree on it.
"""

from __future__ import annotations

import copy
import hashlib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from typing import Any

from torch.utils.data import DataLoader
from transformers import set_seed

from moe_fragment.data.loader import SeekableLoader
from moe_fragment.integrations.checks import check_local_generation, generates
from moe_fragment.integrations.patching import replaced
from moe_fragment.models.peft_support import unwrap_peft
from moe_fragment.runtime.rank import RankInfo
from moe_fragment.schema import ConfigError

_SAMPLER_FIELDS = ("batch_size", "mini_repeat_count", "repeat_count")
_WORKER_OPTIONS = ("num_workers", "prefetch_factor", "worker_init_fn", "multiprocessing_context")


def works_in_rounds(trainer: Any, loader: Any) -> bool:
    """Return whether a trainer repeats prompts and buffers completions in the way that `Rollouts` reproduces."""
    sampler: Any = getattr(loader, "sampler", None)
    return (
        all(hasattr(sampler, name) for name in _SAMPLER_FIELDS)
        and hasattr(trainer, "_step")
        and hasattr(trainer, "_buffered_inputs")
        and sampler.batch_size * sampler.mini_repeat_count == loader.batch_size * trainer.args.world_size
    )


class Rollouts:
    """Supplies one rank's prompts as a `BatchSource`, and keeps the trainer's buffer at the fleet's step.

    Args:
        trainer: a trainer for which `works_in_rounds` holds.
        loader: the trainer's unsharded data loader.
        shard: whether the clusters divide one dataset.

    Attributes:
        round_length: number of micro-batches in a round.
        steps_per_epoch: number of optimizer steps in one pass over the prompts.
    """

    def __init__(self, trainer: Any, loader: Any, rank: RankInfo, *, seed: int, shard: bool) -> None:
        self._trainer = trainer
        self._accumulation: int = trainer.args.gradient_accumulation_steps
        self._cluster_sizes = list(rank.sizes)
        self.round_length: int = loader.sampler.repeat_count
        ranks = sum(rank.sizes) if shard else rank.sizes[rank.cluster_index]
        position = rank.rank + (sum(rank.sizes[: rank.cluster_index]) if shard else 0)
        self._own_rows = (position * loader.batch_size, (position + 1) * loader.batch_size)
        self._rows: int = ranks * loader.batch_size
        unrepeated = _without_repeats(loader, self._rows)
        self._loader = SeekableLoader(unrepeated, shares=[1], cluster=0, seed=seed, shard=False)
        self.steps_per_epoch = len(unrepeated) // ranks * self.round_length / self._accumulation
        self.fingerprint = self._loader.fingerprint
        self.split: dict[str, Any] = {"rows_per_round": self._rows if shard else None}
        self._micro_step = 0
        self._row_offset = 0

    def seek(self, step: int) -> None:
        """Move to the start of a step. After a jump to another round, the trainer generates new completions."""
        trainer = self._trainer
        self._micro_step = step * self._accumulation
        buffered_round = (trainer._step - 1) // self.round_length
        if buffered_round != self._micro_step // self.round_length:
            trainer._buffered_inputs = None
        trainer._step = self._micro_step

    def read(self, start: int, count: int, ranges: Sequence[tuple[int, int]]) -> list[Any]:
        """Return this rank's prompts for each micro-batch of the step that was passed to `seek`."""
        batches = []
        for micro_step in range(self._micro_step, self._micro_step + len(ranges)):
            first_row = self._row_offset + micro_step // self.round_length * self._rows
            batches += self._loader.read(first_row, self._rows, [self._own_rows])
        return batches

    def continue_after(self, changes: Sequence[Mapping[str, Any]]) -> None:
        """Account for the rounds that had another size, before clusters were added or removed."""
        self._row_offset = 0
        first_round = 0
        for change in changes:
            end_round = change["step"] * self._accumulation // self.round_length
            rows = change["data_split"].get("rows_per_round") or self._rows
            self._row_offset += (end_round - first_round) * (rows - self._rows)
            first_round = end_round

    def state_dict(self) -> dict[str, Any]:
        """Return the completions of an unfinished round. They cannot be generated again, as the policy has changed."""
        trainer = self._trainer
        buffer = trainer._buffered_inputs if trainer._step % self.round_length else None
        return {"layout": self._layout(), "micro_step": trainer._step, "buffer": buffer}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the completions, unless the prompts are now divided in another way."""
        if state["layout"] == self._layout():
            self._trainer._step = state["micro_step"]
            self._trainer._buffered_inputs = self._trainer._prepare_input(state["buffer"])

    def _layout(self) -> list[int]:
        return [self._rows, self.round_length, self._accumulation, *self._cluster_sizes]

    def close(self) -> None:
        """Stop the data loader's workers."""
        self._loader.close()


def _without_repeats(loader: Any, rows: int) -> DataLoader[Any]:
    """Return a loader that yields each round once. A round has `rows` completions over all ranks."""
    sampler = copy.copy(loader.sampler)
    sampler.batch_size = rows // sampler.mini_repeat_count
    sampler.repeat_count = 1
    if not len(sampler):
        raise ConfigError(
            f"the fleet generates for {sampler.batch_size} prompts at a time, but the dataset has only "
            f"{len(loader.dataset)}; add prompts, or lower per_device_train_batch_size"
        )
    options = {name: getattr(loader, name) for name in _WORKER_OPTIONS}
    return DataLoader(
        loader.dataset, loader.batch_size, sampler=sampler, collate_fn=loader.collate_fn, **options
    )


@contextmanager
def independent_sampling(trainer: Any, step: int) -> Iterator[None]:
    """Give each rank of the fleet its own random numbers for the text that it generates in this step.

    TRL seeds by the rank within a cluster, so all clusters would draw the same numbers. The generators are left alone
    if the trainer generates nothing.
    """
    model = unwrap_peft(trainer.model)
    rank = trainer.fleet.rank
    key = f"{trainer.args.seed} {rank.cluster} {rank.rank} {step}"
    seed = int.from_bytes(hashlib.sha256(key.encode()).digest()[:4])
    is_seeded = generates(trainer)
    if is_seeded:
        set_seed(seed)
    original: Any = getattr(model, "generate", None)

    def generate(*args: Any, **kwargs: Any) -> Any:
        nonlocal is_seeded
        if not is_seeded:
            check_local_generation(trainer)
            set_seed(seed)
            is_seeded = True
        return original(*args, **kwargs)

    with nullcontext() if original is None else replaced(model, "generate", generate):
        yield
