"""Refuses the arguments, callbacks and Trainer subclasses that would not train correctly across clusters.

A subclass is judged by what it does: the methods that it overrides, the order of its samples, and whether it generates.
Every check raises `ConfigError`.
"""

from __future__ import annotations

import inspect
from collections.abc import Sized
from itertools import pairwise
from typing import Any

from torch.utils.data import DataLoader, IterableDataset
from transformers import Trainer

from moe_fragment.data.loader import SeekableLoader
from moe_fragment.models.packing import LEAKS
from moe_fragment.schema import ConfigError
from moe_fragment.settings.fleet import FleetConfig

_UNSUPPORTED = {
    "deepspeed": "move it to the `deepspeed` section of the fleet's configuration",
    "parallelism_config": "select ZeRO or expert parallelism in the fleet's configuration",
    "fp16": "clusters do not share a loss scale, so use bf16",
    "torch_compile_mode": "the fleet compiles regions of each layer in the default mode, so set only torch_compile",
    "auto_find_batch_size": "set per_device_train_batch_size, which must be equal on all clusters",
    "load_best_model_at_end": (
        "the best checkpoint may be divided among the clusters or be only in the bucket, so turn this off, and run "
        "`moe-fragment export RUN --step best` after training"
    ),
    "push_to_hub": "every cluster would push, so upload the model after training",
    "ignore_data_skip": "the fleet always resumes from its saved data position",
    "restore_callback_states_from_checkpoint": "fleet checkpoints do not include callback states",
    "use_vllm": "its weights and sampling seeds do not follow the fleet, so generate with transformers",
    "use_adaptive_entropy": "each cluster would adapt its own coefficient, so set a fixed entropy_coef",
}
"""Training arguments that must be off, each with the reason or the alternative."""
_BATCH_STATISTICS = {
    "scale_rewards": ("group", "none"),
    "multi_objective_aggregation": ("sum_then_normalize",),
    "normalize_advantages": (False,),
    "top_entropy_quantile": (1.0,),
}
"""Arguments of TRL, each with the values that need no statistic of the whole generation batch."""
_BYPASSED_METHODS = ("get_batch_samples", "_run_epoch", "_clip_grad_norm")
_SCHEDULING_SETTINGS = (
    "cross_cluster_pipeline",
    "experts.interleave",
    "experts.overlap_forward_backward",
    "train.overlap",
)
_INSPECTED_BATCHES = 32


def check_class(trainer_class: type, mixin: type) -> None:
    """Check that a Trainer class does not depend on a part of the training loop that `mixin` replaces."""
    classes = trainer_class.__mro__
    for owner in classes[: classes.index(Trainer)]:
        if owner is mixin:
            continue
        methods = vars(owner)
        conflicts = [name for name in _BYPASSED_METHODS if name in methods]
        loop = methods.get("_inner_training_loop")
        # An override that calls the inherited method only wraps the loop.
        if loop is not None and "_inner_training_loop" not in inspect.unwrap(loop).__code__.co_names:
            conflicts.append("_inner_training_loop")
        if conflicts:
            raise ConfigError(
                f"{owner.__name__} overrides Trainer.{conflicts[0]}, but the fleet replaces that part of the training "
                "loop; move the logic to the data collator or compute_loss, or write a loop with FleetManager"
            )


def check_arguments(args: Any) -> None:
    """Check the training arguments, before a model is loaded."""
    for name, advice in _UNSUPPORTED.items():
        if getattr(args, name, None):
            raise ConfigError(f"TrainingArguments.{name} is not supported across clusters; {advice}")
    if (backend := getattr(args, "torch_compile_backend", None)) not in (None, "inductor"):
        raise ConfigError(
            f"torch_compile_backend={backend!r} is not supported across clusters; use 'inductor'"
        )
    for name, supported in _BATCH_STATISTICS.items():
        value = getattr(args, name, supported[0])
        if value not in supported:
            raise ConfigError(
                f"{name}={value!r} needs statistics of the whole batch, but each cluster sees only its own "
                f"completions; set {name}={supported[0]!r}"
            )


def check_layout(config: FleetConfig) -> None:
    """Check that the fleet's configuration lets each rank run the whole model on its own micro-batches, in order."""
    clusters = config.fleet().names
    conflicts = [name for name in config.engine_settings if name.startswith(_SCHEDULING_SETTINGS)]
    if any(config.stages_of(name) > 1 for name in clusters):
        conflicts.append("pipeline parallelism")
    if any(config.tensor_parallel_size(name) > 1 for name in clusters):
        conflicts.append("tensor parallelism")
    if conflicts:
        raise ConfigError(
            f"{conflicts[0]} does not work with the Trainer, which runs each rank's forward and backward passes "
            "itself; use ZeRO and expert parallelism, or write a loop with step.forward_backward(loss_fn)"
        )


def check_training(trainer: Any, *, shard_data: bool) -> None:
    """Check a constructed trainer at the start of `train`."""
    args = trainer.args
    if trainer.model_init is not None:
        raise ConfigError("model_init is not supported across clusters; pass the model itself")
    if args.save_strategy == "best":
        raise ConfigError(
            "save_strategy='best' is not supported, because metrics differ between clusters; set it to 'no'. The fleet "
            "keeps the best step itself, and `moe-fragment export RUN --step best` writes it"
        )
    if args.lr_scheduler_type == "greedy":
        raise ConfigError(
            "lr_scheduler_type='greedy' is not supported, because metrics differ between clusters; choose a schedule "
            "that does not depend on a metric"
        )
    if args.world_size != trainer.fleet.world.size:
        raise ConfigError(
            f"the Trainer sees {args.world_size} processes, but the cluster has {trainer.fleet.world.size}; call "
            "FleetManager.from_env() before creating TrainingArguments, and set use_cpu=True on a CPU cluster"
        )
    if not shard_data and args.max_steps <= 0:
        raise ConfigError(
            "with shard_data=False, epochs can differ in length between clusters, but all clusters must take the "
            "same number of steps; set max_steps in TrainingArguments"
        )
    if getattr(args, "sync_ref_model", False) and not trainer.model.fragmented.placement.is_fully_replicated:
        raise ConfigError(
            "sync_ref_model copies the whole model, but this cluster holds only some experts; turn it off, or set "
            "placement.policy: replicated"
        )
    check_padding_free(trainer)
    if generates(trainer):
        check_local_generation(trainer)


def check_padding_free(trainer: Any) -> None:
    """Check that the examples which TRL concatenates into one row do not influence each other."""
    if not getattr(trainer, "padding_free", False):
        return
    model_type = trainer.model.config.get_text_config(decoder=True).model_type
    if model_type in LEAKS:
        raise ConfigError(
            f"examples in one row would influence each other in a {model_type} model: {LEAKS[model_type]}; set "
            "packing=False and padding_free=False"
        )


def generates(trainer: Any) -> bool:
    """Return whether a trainer is set up to generate its training data, as TRL's online trainers are."""
    return hasattr(trainer, "generation_config") and hasattr(trainer.args, "temperature")


def check_local_generation(trainer: Any) -> None:
    """Check that a forward pass needs no other cluster, which would cost a round trip per layer and token."""
    experts = trainer.fleet.config.experts
    if trainer.fleet.config.mode.uses_remote_experts:
        raise ConfigError(
            f"{type(trainer).__name__} generates text during training, which does not work with experts.exchange: "
            f"{experts.exchange}, where each forward pass needs all clusters; set placement.policy: replicated and "
            "experts.exchange: local, or keep the experts pinned and set experts.exchange: replicas"
        )


def check_rounds(trainer: Any, round_length: int) -> None:
    """Check that all ranks of the fleet generate equally many completions, equally often. Collective over the fleet."""
    fleet = trainer.fleet
    if fleet.config.train.shares is not None or fleet.config.train.keep_global_batch_size:
        raise ConfigError(
            f"{type(trainer).__name__} sets the batch size of each rank itself; remove train.shares and "
            "train.keep_global_batch_size from the fleet's configuration"
        )
    lengths = fleet.fabric.gather("generation interval", round_length, kept=True)
    if len(set(lengths)) > 1:
        raise ConfigError(
            f"the clusters would generate at different intervals ({lengths} micro-batches); set "
            "steps_per_generation instead of generation_batch_size, which counts the completions of one cluster"
        )


def check_sampling(trainer: Any, loader: Any) -> None:
    """Check that the fleet can divide the loader's samples among its ranks. Collective over the cluster."""
    name = type(trainer).__name__
    if not isinstance(loader, DataLoader):
        raise ConfigError(
            f"{name}.get_train_dataloader must return a DataLoader, got {type(loader).__name__}"
        )
    is_stream = isinstance(loader.dataset, IterableDataset)
    if hasattr(trainer, "_buffered_inputs"):
        advice = (
            "use a Dataset instead of an IterableDataset" if is_stream else "write a loop with FleetManager"
        )
        raise ConfigError(
            f"{name} buffers batches in an order that the fleet cannot divide among clusters; {advice}"
        )
    if is_stream or loader.batch_size is None or not isinstance(loader.dataset, Sized):
        return
    batches = _first_batches(loader, loader.batch_size * trainer.args.world_size)
    if any(other != batches for other in trainer.fleet.fabric.cluster_gather(batches)):
        raise ConfigError(
            f"the sampler of {name} yields different samples on each rank, but the fleet divides one common order "
            "among its ranks; use a sampler over the whole dataset"
        )
    repeats = sum(first == second for first, second in pairwise(batches))
    if repeats > 1 and 2 * repeats >= len(batches) - 1 and not getattr(loader.sampler, "replacement", False):
        raise ConfigError(
            f"the sampler of {name} repeats whole batches, so clusters would train on the same samples; use a "
            "sampler that yields each batch once"
        )


class _Indices:
    """A stand-in for a dataset that returns the index of each sample."""

    def __init__(self, size: int) -> None:
        self._size = size

    def __len__(self) -> int:
        return self._size

    def __getitem__(self, index: Any) -> Any:
        return index.item() if hasattr(index, "item") else index


def _first_batches(loader: Any, size: int) -> list[list[Any]]:
    """Return the dataset indices of the first batches of `size` samples, without loading any sample."""
    dataset: Any = _Indices(len(loader.dataset))
    indices = DataLoader(dataset, size, sampler=loader.sampler, collate_fn=list)
    source = SeekableLoader(indices, shares=[1], cluster=0, seed=0, shard=False)
    count = min(_INSPECTED_BATCHES, len(loader.sampler) // size)
    return source.read(0, count * size, [(index * size, (index + 1) * size) for index in range(count)])
