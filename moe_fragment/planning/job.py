"""Defines the workload to plan for: model, batch size, precision and limits."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any, ClassVar, Literal, Self

from pydantic import Field, field_validator, model_validator

from moe_fragment._attribute_alias import Alias
from moe_fragment.planning.catalogue.models import Shape
from moe_fragment.schema import Count, FieldError, Positive, Section, Share
from moe_fragment.settings.activation_checkpointing import ValidLevel
from moe_fragment.settings.dispatch_quantization import (
    DISPATCH_FORMATS,
    QUANTIZATION_NAMES,
    DispatchQuantization,
    RowFormats,
    RowLevel,
)
from moe_fragment.settings.fleet_sections import DEFAULT_BACKUP_FRACTION
from moe_fragment.settings.model import ExpertQuantization
from moe_fragment.settings.replica_formats import BLOCK_FORMATS, ReplicaQuantization
from moe_fragment.settings.sections import OptimizerName
from moe_fragment.settings.spelling import FIELDS, to_legacy
from moe_fragment.wire_formats.blocks import ScaledFormat, WeightFormat


class Job(Section):
    """A training workload, independent of the hardware and the parallelism that run it.

    As in a recipe, a renamed field is declared under its released name. Input and attributes accept both names.
    """

    model: Shape
    """A catalogue name, a transformers configuration or a `ModelShape`."""
    sequence_length: Count
    mean_length: Count | None = None
    """Mean tokens per sequence, if examples are shorter than `sequence_length`. It determines time and traffic."""
    max_length: Count | None = None
    """Tokens of the longest example, if it is shorter than `sequence_length`. It determines memory."""
    packed_length: Count | None = None
    """Mean tokens per example, if a sequence holds several that attend only to themselves. It determines time."""
    batch: Count
    """Global batch size in sequences."""
    tokens: Positive | None = None
    """Total training tokens, used to estimate the duration and cost of the run."""
    budget_usd: Positive | None = None
    """Maximum cost of accelerators and traffic, including extra tokens to match synchronous training's loss."""
    deadline_s: Positive | None = None
    """Maximum run time, including interruptions and the extra tokens needed to match synchronous training's loss."""
    dtype: Literal["bf16", "fp16", "fp32"] = "bf16"
    """Compute dtype of weights and activations. Master weights and Adam moments are fp32."""
    fp8: bool = False
    """Whether decoder matmuls use FP8 where the hardware has it. Prediction only: `launch` does not support FP8."""
    optimizer: OptimizerName = "adamw"
    activation_checkpointing: ValidLevel = True
    """The level of activation checkpointing for candidates that leave `recompute` unset."""
    eager_attention: bool = False
    """Whether attention stores its score matrices instead of using a fused kernel. A traced shape may imply it."""
    compile: bool = False
    """Whether the run is compiled (`model.compile`)."""
    is_native: bool = False
    """Whether the model is a FragmentMoe, whose layers are compiled in blocks."""
    has_adapters: bool = False
    """Whether the model has LoRA adapters. This only affects the host's time."""
    rows: RowLevel = "exact"
    """Quantization of tokens that are sent to other clusters (`experts.dispatch_quantization`)."""
    link_bytes: Positive | None = None
    """Limit on dispatch and combine bytes per link and step (`experts.traffic_budget`)."""
    link_share: Share | None = None
    """Limit on dispatch and combine traffic as a fraction of link capacity. A byte limit takes precedence."""
    shared_bytes: tuple[tuple[float, ...], ...] | None = None
    """`traffic_budget_fraction` in bytes per step, by source and target cluster. Set by `with_byte_budget`."""
    ahead: bool = False
    """Whether plans overlap forward and backward passes where possible (`experts.overlap_forward_backward`)."""
    defer: int = Field(default=0, ge=0)
    """Layers whose expert weight gradients are delayed, in plans that support it (`experts.delay_wgrad`)."""
    early: bool = False
    """Whether plans overlap the gradient all-reduce with backward where possible (`sync.overlap_grad_reduce`)."""
    groups: tuple[Count, Count] = (1, 1)
    """The model's (`n_group`, `topk_group`) for group-limited routing."""
    checkpoint_every: Count | None = None
    """Checkpoint interval in steps. A restart repeats half of it on average."""
    checkpoint_interval_s: float | None = Field(default=None, ge=0, allow_inf_nan=False)
    """Training time between checkpoints. Without this and `checkpoint_every`, each plan chooses its interval."""
    best_checkpoint_every: Count | None = None
    """Steps between evaluations, if the run saves its best step. This only affects the traffic of checkpoints."""
    backup_bandwidth_fraction: float = Field(default=DEFAULT_BACKUP_FRACTION, ge=0, le=1)
    """The part of a link that expert backups may use (`fabric.backup_bandwidth_fraction`); 0 without backups."""
    saves_periodically: bool = True
    """Whether the run saves checkpoints before its end. This only affects host memory and their traffic."""
    reduce_bucket_size: Count | None = None
    """Gradient elements that ZeRO reduces at a time, if not the default. This only affects memory."""
    is_pretrained: bool = False
    """Whether training starts from pretrained weights, which masking harms far more than new ones."""
    expert_quantization: ExpertQuantization | None = None
    """Format of frozen experts (`model.expert_quantization`). With None, plans quantize only if nothing else fits."""
    published_format: ScaledFormat | None = None
    """Format of the experts in a quantized checkpoint, which `expert_quantization: native` keeps."""
    replica_quantization: ReplicaQuantization = "int8"
    """Format of frozen replicas (`experts.replica_quantization`)."""
    replica_refresh_every: Count | None = None
    """Steps between two updates of a frozen replica (`experts.replica_refresh_every`)."""
    on_cluster_loss: Literal["replicas", "wait", "mask"] = "replicas"
    """What the remaining clusters do about a lost cluster's experts (`experts.on_cluster_loss`)."""
    expert_source: Literal["checkpoint", "backup", "none"] = "backup"
    """Where they find its trained experts: in its `checkpoint` on a shared file system, or in a partner's `backup`."""
    min_clusters: Count = 1
    """Minimum number of clusters that training needs to continue after a failure (`fabric.min_clusters`)."""
    uses_pairs: bool = False
    """Whether the batch size counts preference pairs. `dpo` implies this."""
    dpo: Literal["lora", "full"] | None = None
    """Compare pairs with a reference model. `lora` disables the adapters, and `full` copies the trainable weights."""

    traffic_budget: ClassVar[Alias] = Alias("link_bytes")
    traffic_budget_fraction: ClassVar[Alias] = Alias("link_share")
    overlap_forward_backward: ClassVar[Alias] = Alias("ahead")
    delay_wgrad: ClassVar[Alias] = Alias("defer")
    overlap_grad_reduce: ClassVar[Alias] = Alias("early")

    @property
    def dispatch_quantization(self) -> DispatchQuantization:
        """The quantization of tokens that are sent to other clusters."""
        return QUANTIZATION_NAMES[self.rows]

    @property
    def dispatch_formats(self) -> RowFormats:
        """The wire formats that `dispatch_quantization` selects."""
        return DISPATCH_FORMATS[self.dispatch_quantization]

    @property
    def expert_format(self) -> WeightFormat | None:
        """The format of the frozen experts in memory, or None if they are not quantized."""
        if self.expert_quantization == "native":
            return self.published_format
        return BLOCK_FORMATS.get(self.expert_quantization or "none")

    @property
    def attention_length(self) -> int:
        """The mean number of tokens that attend to each other."""
        return min(self.mean_length or self.sequence_length, self.sequence_length)

    @property
    def tokens_per_sequence(self) -> int:
        """The mean number of tokens per sequence of `batch`, in which a preference pair counts as one."""
        return self.attention_length * (2 if self.uses_pairs or self.dpo else 1)

    def at_max_length(self) -> Job:
        """Return the job in a step whose sequences all have the greatest length."""
        return self if self.mean_length is None else self.model_copy(update={"mean_length": self.max_length})

    @property
    def tokens_per_step(self) -> int:
        """The global batch size in tokens."""
        return self.tokens_per_sequence * self.batch

    @property
    def steps(self) -> float:
        """The length of the run in optimizer steps, which is infinite without `tokens`."""
        return (self.tokens or math.inf) / self.tokens_per_step

    def excess(self, useful_tokens_per_s: float, usd_per_hour: float | None) -> float:
        """Return the factor by which a run at this speed and price would exceed the job's limits.

        The factor is the larger of `duration / deadline` and `cost / budget`. It is 1 if the run meets both limits.
        """
        seconds = (self.tokens or 0.0) / useful_tokens_per_s
        usd = seconds / 3600 * (usd_per_hour or 0.0)
        return max(1.0, seconds / (self.deadline_s or math.inf), usd / (self.budget_usd or math.inf))

    @classmethod
    def documented_name(cls, key: str) -> str:
        """Return the name that recipes use for the field `key`."""
        return FIELDS.get(f"experts.{key}") or FIELDS.get(f"sync.{key}", key)

    @classmethod
    def normalize(cls, data: Mapping[str, Any]) -> dict[str, Any]:
        """Return a copy of `data` with renamed fields and values as they are declared."""
        return super().normalize(_to_declared(data))

    def model_copy(self, *, update: Mapping[str, Any] | None = None, deep: bool = False) -> Self:
        """Copy the job without validation. `update` may use either name of a renamed field."""
        return super().model_copy(update=_to_declared(update or {}), deep=deep)

    @field_validator("rows", mode="before")
    @classmethod
    def _check_quantization(cls, value: object) -> object:
        if str(value) not in QUANTIZATION_NAMES:
            raise ValueError(
                "expected a quantization format for activations sent to remote experts "
                f"({', '.join(QUANTIZATION_NAMES.values())}), got {value!r}"
            )
        return value

    @model_validator(mode="after")
    def _check(self) -> Job:
        if self.tokens is not None and self.tokens < self.tokens_per_step:
            raise FieldError(
                "tokens",
                f"expected at least {self.tokens_per_step}, the number of tokens in one training step, "
                f"got {self.tokens:.15g}",
            )
        if self.tokens is None and (self.budget_usd or self.deadline_s):
            raise FieldError(
                "tokens", "required with a budget or deadline; give the number of training tokens"
            )
        if self.fp8 and self.dtype == "fp32":
            raise FieldError("fp8", "cannot be combined with dtype fp32; use bf16 or fp16")
        if self.expert_quantization == "native" and self.published_format is None:
            raise FieldError("expert_quantization", "`native` needs a quantized checkpoint; use int8 or int4")
        if self.expert_format is not None and not self.model.frozen_expert_weights:
            raise FieldError(
                "expert_quantization", "quantized experts cannot be trained; use LoRA, or freeze all experts"
            )
        return self


def _to_declared(fields: Mapping[str, Any]) -> dict[str, Any]:
    return to_legacy(to_legacy(fields, "experts."), "sync.")
