"""Writes the inputs of a row, and derives each side's recipe and prediction. Worker processes run these functions."""

from __future__ import annotations

import tempfile
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from benchmarks.gpu.flops import flops_per_token
from benchmarks.gpu.rows import LAYERS, Machine, Settings, Side
from benchmarks.models.random_checkpoint import published_config, save_random_checkpoint
from benchmarks.train import sides, workloads
from moe_fragment import Recipe
from moe_fragment.planning.catalogue import accelerators
from moe_fragment.settings.data import DataConfig

_PROCESS_BYTES = 2e9
"""A CUDA context with its libraries."""
_FRAGMENTATION = 1.1
_TOKENIZER_SIZE = 32768
_TINY_WIDTH = 64
_TINY_SEQUENCE_LENGTH = 16
_TINY_MEMORY_BYTES = 9e9
_TINY_DEPTHS = {"7b": 2, "60b": 6, "qwen": 2, "gpt-oss": 2}


class UnsupportedError(ValueError):
    """A peer cannot train the row's model."""


@dataclass(frozen=True, kw_only=True)
class Job:
    """A side that is ready to start."""

    side: Side
    recipe: Recipe
    """The recipe of the timed steps."""
    real_micro_batches: int
    """The micro-batches in a step of `init`'s recipe."""
    flops_per_token: float
    predicted_tokens_per_s: float
    """The planner's prediction for this package, per GPU and with steps of the real length."""
    predicted_memory_bytes: float
    """The same for the peak memory of a rank."""
    needed_bytes: float
    """A generous estimate of the memory that all ranks need."""


def find_machine(_worker: None, is_tiny: bool) -> Machine | None:
    """Describe the first GPU, or the CPU for tiny models. Return None if there is no GPU."""
    import torch

    from moe_fragment.starter.hardware import find_hardware

    software = f"torch {torch.__version__}"
    if is_tiny:
        description = f"CPU with tiny models, {software}"
        return Machine(
            description=description, accelerator="cpu", memory_bytes=_TINY_MEMORY_BYTES, peak_flops=None
        )
    if not torch.cuda.is_available():
        return None
    accelerator = find_hardware(None, ()).topology.clusters[0].accelerator
    listed = accelerators().get(accelerator)
    return Machine(
        description=f"{torch.cuda.get_device_name(0)}, {software}",
        accelerator=accelerator,
        memory_bytes=torch.cuda.mem_get_info(0)[0],
        peak_flops=None if listed is None else listed.dense_flops("bf16"),
    )


def prepare_row(
    _worker: None, row_sides: list[Side], settings: Settings, machine: Machine
) -> list[Job | Exception]:
    """Return the job of each side of one row, or the reason why it has none."""
    row = row_sides[0].row
    workloads.write_recipe(settings.inputs, row)
    if row in workloads.PUBLISHED:
        _write_checkpoint(row, settings)
    jobs: list[Job | Exception] = []
    for side in row_sides:
        try:
            jobs.append(_plan(side, settings, machine))
        except UnsupportedError as error:
            jobs.append(error)
        except Exception as error:  # An invalid override or a broken peer must not stop the other sides.
            jobs.append(RuntimeError(f"{type(error).__name__}: {error}"))
    return jobs


def _checkpoint_path(row: str, settings: Settings) -> Path:
    return settings.inputs / f"{row}-{'tiny' if settings.is_tiny else 'slice'}"


def _write_checkpoint(row: str, settings: Settings) -> None:
    from moe_fragment.data.tokenizer import byte_tokenizer
    from moe_fragment.data.tokenizer_training import train_tokenizer

    directory = _checkpoint_path(row, settings)
    if directory.exists():
        return
    config = published_config(workloads.PUBLISHED[row])
    if settings.is_tiny:
        fields = config | _tiny_fields(row, config) | {"vocab_size": workloads.BYTE_VOCABULARY}
        save_random_checkpoint(fields, byte_tokenizer(), directory)
    else:
        text = DataConfig(domains={"train": {"source": "corpus", "files": str(settings.inputs / "text")}})
        fields = config | {"num_hidden_layers": LAYERS[row]}
        save_random_checkpoint(fields, train_tokenizer(text, _TOKENIZER_SIZE), directory)


def _tiny_fields(row: str, config: dict[str, Any]) -> dict[str, int]:
    widths = workloads.narrow_widths(config, _TINY_WIDTH, multiple=32)  # The size of an int4 block.
    return widths | {"num_hidden_layers": _TINY_DEPTHS[row]}


def _model_overrides(side: Side, original: Recipe, settings: Settings) -> list[str]:
    if side.row in workloads.PUBLISHED:
        return [f"model.pretrained={_checkpoint_path(side.row, settings)}"]
    fields = {"num_experts": workloads.experts_per_rank(original) * side.clusters}
    if side.row in LAYERS:
        fields["num_hidden_layers"] = LAYERS[side.row]
    if not settings.is_tiny:
        return workloads.config_overrides(fields)
    fields |= _tiny_fields(side.row, original.model.config) | {
        "max_position_embeddings": _TINY_SEQUENCE_LENGTH
    }
    return [*workloads.config_overrides(fields), "data.tokenizer=bytes"]


def _recipes(side: Side, settings: Settings, machine: Machine) -> tuple[Recipe, Recipe]:
    """Return a side's recipe with steps of the real length, and with the shorter ones that are timed."""
    path = workloads.write_recipe(settings.inputs, side.row)
    original = Recipe.load(path)
    out = Path(tempfile.mkdtemp(dir=settings.runs))
    rows = workloads.micro_batch_rows(original)
    overrides = [
        *workloads.local_overrides(settings.inputs, out, (1,) * side.clusters, machine.accelerator),
        *_model_overrides(side, original, settings),
        *workloads.batch_overrides(rows, original.train.gradient_accumulation_steps, side.clusters),
        *side.overrides,
    ]
    if settings.is_tiny:
        overrides += [workloads.BF16, f"data.sequence_length={_TINY_SEQUENCE_LENGTH}", "model.compile=false"]
    overrides += side.user_overrides
    real = Recipe.load(path, overrides)
    micro_batches = min(settings.micro_batches, real.train.gradient_accumulation_steps)
    overrides += workloads.batch_overrides(workloads.micro_batch_rows(real), micro_batches, side.clusters)
    if side.is_peer:
        overrides += workloads.PEER_OVERRIDES
    return real, Recipe.load(path, overrides)


def _plan(side: Side, settings: Settings, machine: Machine) -> Job:
    from moe_fragment.train.model_builder import configuration_of
    from moe_fragment.train.preflight.planner_inputs import fleet_from_recipe, job_from_recipe
    from moe_fragment.train.preflight.review import predict_recipe

    real, timed = _recipes(side, settings, machine)
    config = configuration_of(real)
    if side.name in sides.PRETRAINING_PEERS:
        peer = sides.peer_module(side.name)
        try:
            peer.check_config(config)
        except ValueError as error:
            raise UnsupportedError(str(error)) from None
    workload = job_from_recipe(real)
    prediction = predict_recipe(real, workload, fleet_from_recipe(real, workload)[0]).prediction
    memory_bytes = max(memory.total for memory in prediction.memory)
    tensor_bytes = _peer_bytes(side, timed, config, memory_bytes) if side.is_peer else memory_bytes
    return Job(
        side=side,
        recipe=timed,
        real_micro_batches=real.train.gradient_accumulation_steps,
        flops_per_token=flops_per_token(
            config, real.data.sequence_length, is_frozen=real.model.is_partly_frozen
        ),
        predicted_tokens_per_s=workload.tokens_per_step / prediction.step_s / side.clusters,
        predicted_memory_bytes=memory_bytes,
        needed_bytes=side.clusters * (_FRAGMENTATION * tensor_bytes + _PROCESS_BYTES),
    )


def _peer_bytes(side: Side, recipe: Recipe, config: Any, own_bytes: float) -> float:
    """Estimate a peer's peak memory from `own_bytes`, which this package needs."""
    length = recipe.data.sequence_length
    tokens = workloads.micro_batch_rows(recipe) * length
    logits = 12 * tokens * config.vocab_size
    if side.name in sides.PRETRAINING_PEERS:
        return own_bytes + logits
    adapted = 2 * own_bytes  # peft keeps a copy of each expert with its adapter added, and more activations.
    if side.name == "peft-liger":
        return adapted
    has_eager_attention = config.model_type == "gpt_oss"
    scores = 6 * tokens * length * config.num_attention_heads * config.num_hidden_layers
    return adapted + logits + (scores if has_eager_attention else 0)
